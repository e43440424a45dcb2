"""Commands that raftq adds to `manage.py`: `raftq_worker` runs the tasks of the project."""
