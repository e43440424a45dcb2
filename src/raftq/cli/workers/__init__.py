"""The commands that run beside an application: `raftq worker` and `raftq outbox`. Start with `worker.py`."""
