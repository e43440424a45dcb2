"""The commands that create, change, redrive, move and delete queues. Start with `commands.py`."""
