"""The commands that show how the queues are doing: `raftq stats`, `top` and `why`. Start with `stats.py`."""
