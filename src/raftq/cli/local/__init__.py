"""The commands for a cluster on this machine: `raftq up`, `trial`, `kill` and `start`. Start with `up.py`."""
