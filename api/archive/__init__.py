"""Serves the archive over HTTP. `routes` reads it, through `reader`, which combines the archive files of all nodes.

`api.repairs` enqueues its messages again.
"""
