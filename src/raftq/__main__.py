"""Entry point for `python -m raftq`, which does the same as the `raftq` command."""

from __future__ import annotations

from raftq.cli.main import main

if __name__ == "__main__":
    main()
