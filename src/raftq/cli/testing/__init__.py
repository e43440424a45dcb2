"""The commands that test a cluster: `raftq stress`, `chaos` and `simulate`. Start with `stress.py`."""
