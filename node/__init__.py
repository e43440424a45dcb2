"""One node process: its settings, startup checks, credentials, logging and exit codes.

Start with `main.py`, which runs the process, and `lifecycle.py`, which assembles storage, replica and HTTP API.
`settings/` and `credentials/` are what it starts with. `offline/` has the operations on the data folders of stopped
nodes, and `local/` runs the node processes of `raftq up`.
"""
