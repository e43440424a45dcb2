"""What the commands share: the connection to the cluster, option types, confirmation, and output.

Start with `connection.py`, through which every command reaches the cluster.
"""
