"""Counts the bytecodes of the Python client and worker, with a new process for each load."""

import json
import os
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from raftq.bench.connection import BenchmarkError
from raftq.bench.cost.baseline import Results
from raftq.bench.cost.client_loads import ClientLoad
from raftq.testing import Server

PROGRAM: Final = Path(__file__).with_name("client_process.py")
DEADLINE_SECONDS: Final = 600


def count_clients(loads: Sequence[ClientLoad], source: Path | None, *, by_function: bool) -> Results:
    """Return the bytecodes per unit of each load, with the raftq of the checkout `source`, or else of this one."""
    if sys.platform != "linux":
        raise BenchmarkError("make cost runs only on Linux")

    results: Results = {}
    with Server(seconds=DEADLINE_SECONDS) as server:
        for load in loads:
            counts = _count(load, source, server.url)
            results[load.name] = {load.role: counts if by_function else {"total": sum(counts.values())}}
            server.clear()
    return results


def _count(load: ClientLoad, source: Path | None, url: str) -> dict[str, float]:
    environ = {name: value for name, value in os.environ.items() if not name.startswith("RAFTQ_")}
    environ |= {"RAFTQ_URL": url, "PYTHONHASHSEED": "0"}
    if source is not None:
        environ["PYTHONPATH"] = str(source.resolve() / "src")

    command = [sys.executable, "-P", str(PROGRAM), load.name]
    try:
        printed = subprocess.check_output(command, env=environ, timeout=DEADLINE_SECONDS)
    except subprocess.SubprocessError as error:
        raise BenchmarkError(f"the load {load.name!r} has failed: {error}") from None
    counts: dict[str, float] = json.loads(printed)
    return counts
