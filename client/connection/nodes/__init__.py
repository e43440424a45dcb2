"""What a client knows about the nodes: which gets the next request, which has gone silent, and which is a stranger.

Start with `node_choice.py`, whose records `discovery.py` keeps.
`cluster_watch.py` connects the modules to each other, and to the transport.
"""
