"""Serves the archive over HTTP. `routes` reads it, through `reader`, which combines the archive files of all nodes.

`replay` and `undo` enqueue its messages again, in the idempotent steps of `runs`.
"""
