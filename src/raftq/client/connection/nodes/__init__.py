"""Node discovery and selection, failure detection, and the check that a node belongs to the client's cluster.

Start with `node_choice.py`, whose records `discovery.py` keeps.
`cluster_watch.py` connects the modules to each other, and to the transport.
"""
