"""The `raftq` command line, built on click.

Start with `commands.py`, the registry of subcommands, which names the module of each. `main.py` is the entry point and
turns errors into exit codes. The folders group the commands by what the user does, and `common/` holds what they share.
"""
