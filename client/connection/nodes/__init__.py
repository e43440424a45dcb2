"""What a client knows about the nodes: which gets the next request, which has gone silent, and which is a stranger.

Start with `discovery.py`. `cluster_watch.py` connects the modules to each other, and to the transport.
"""
