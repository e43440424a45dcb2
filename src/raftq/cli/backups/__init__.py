"""The commands `raftq backup`, `restore` and `recover`. Start with `commands.py`."""
