"""Entry point for `python -m raftq.cli`, which does the same as the `raftq` command."""

from raftq.cli.main import main

main()
