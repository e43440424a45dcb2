"""The `raftq` command line, built on click.

Start with `commands.py`, the registry of subcommands, which names the module of each. `main.py` is the entry point and
turns errors into exit codes. Commands reach the cluster through `connection.call_cluster`. The `*_options.py` and
`*_output.py` modules hold the options and the formatting that several commands share.
"""
