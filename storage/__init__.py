"""A node's data on disk: the Raft log in segment files, the state machine's tables in LMDB, and snapshot files.

Start with `environment`, which opens a data folder. `log` writes the log, `write_overlay` buffers changes to the tables
until `checkpoint` writes them, and `snapshot` has the snapshot format. DESIGN.md lists all modules.
"""
