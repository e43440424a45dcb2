"""A cluster of node processes on this machine, for `raftq up` and for tests. Start with `local_cluster.py`."""
