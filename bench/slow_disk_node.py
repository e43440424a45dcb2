"""Runs `raftq node` with delayed syncs: each waits for the seconds in the file `<data folder>.sync-seconds`."""

import os
import runpy
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path


def delay_file(data: Path) -> Path:
    return data.with_suffix(".sync-seconds")


def _delayed(sync: Callable[[int], None], file: Path, descriptor: int) -> None:
    with suppress(FileNotFoundError):
        time.sleep(float(file.read_text() or 0))
    sync(descriptor)


if __name__ == "__main__":
    [folder] = [Path(argument.removeprefix("--data=")) for argument in sys.argv if argument.startswith("--data=")]
    for name in ("fsync", "fdatasync"):
        setattr(os, name, partial(_delayed, getattr(os, name), delay_file(folder)))
    runpy.run_module("raftq.cli", run_name="__main__")
