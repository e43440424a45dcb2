"""The commands that run a node, and that show and change a cluster. Start with `commands.py`."""
