"""Django's management commands of raftq. They are in `commands/`."""
