"""One node process: its settings, startup checks, credentials, logging and exit codes.

Start with `main.py`, which runs the process, and `lifecycle.py`, which assembles storage, replica and HTTP API.
`config.py` defines every setting. The package also has the offline operations on data folders (`restore.py`,
`recovery.py`), and `local_cluster.py`, which runs the node processes of `raftq up`.
"""
