"""The churn of `make chaos NAME=soak`: fails if a node, a worker or a producer grows beyond a known cap.

Three nodes with TLS and tokens, a raftq worker and a Celery worker run in `probe.py`. This process is the producer.
Each part of the run ends with a census. The first part is the warm-up, with which the others are compared.
"""

import argparse
import asyncio
import json
import math
import os
import socket
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple

import aiohttp

from raftq import AsyncClient
from raftq.common import defects
from raftq.common.node_process import last_line
from raftq.node.local.local_credentials import LocalCredentials, ca_file_path
from raftq.storage import digest, snapshot
from tests.chaos.soak import caps, probe
from tests.chaos.soak.workload import Workload
from tests.support.clusters import Layout

#: The pace of a run by minutes, which then needs about a third of a core.
_ROUND_SECONDS = 3.0
#: A figure above its cap gets this long to fall, because connections close and deleted queues vanish in the background.
_SETTLE_SECONDS = 90.0


class Part(NamedTuple):
    """A part of the run ends at this round, or this long after the start of the run."""

    until_round: float = math.inf
    until_seconds: float = math.inf
    #: The minimum duration of a round.
    round_seconds: float = 0.0


class Process:
    """A child process that runs in `probe.py`."""

    def __init__(self, stack: ExitStack, log: Path, command: list[str], environment: dict[str, str]) -> None:
        self._log = log
        self._socket, theirs = socket.socketpair()
        stack.enter_context(self._socket)
        with theirs, log.open("wb") as output:
            self._process = subprocess.Popen(
                [sys.executable, "-m", probe.__name__, str(theirs.fileno()), *command],
                pass_fds=[theirs.fileno()],
                stdout=output,
                stderr=output,
                env=environment,
            )
        stack.callback(self._process.wait)
        stack.callback(self._process.kill)

    def check(self) -> None:
        if (code := self._process.poll()) is not None:
            raise RuntimeError(f"{self._log.stem} has exited with code {code}: {last_line(self._log)}")

    def census(self) -> dict[str, int]:
        self._socket.sendall(b"\n")
        with self._socket.makefile("rb") as responses:
            return json.loads(responses.readline())


class Soak:
    def __init__(self, stack: ExitStack, folder: Path) -> None:
        """Start the nodes."""
        self._stack, self._folder = stack, folder
        self._processes: dict[str, Process] = {}
        self._round_ends: list[float] = []
        self._first: caps.Census = {}
        credentials = LocalCredentials(folder)
        credentials.prepare()
        layout = Layout(folder, secure=True)
        self._urls = layout.urls
        for name in [name for name in os.environ if name.startswith(("RAFTQ_", "AWS_", "CELERY_"))]:
            del os.environ[name]
        for name in self._urls:
            credentials.issue(name)
            flags = [*layout.flags[name], *credentials.flags(name)]
            self._start(name, "raftq.cli", "node", *flags, "--archive-seconds=5m", "--verify-interval-seconds=5m")
        self._token, self._ca = str(credentials.first_token), str(ca_file_path(folder))
        os.environ.update(RAFTQ_URL=",".join(self._urls.values()), RAFTQ_TOKEN=self._token, RAFTQ_CA=self._ca)

    def _start(self, name: str, *command: str) -> None:
        environment = os.environ | caps.CELERY_CAPS
        self._processes[name] = Process(self._stack, self._folder / f"{name}.log", [*command], environment)

    def check_processes(self) -> None:
        for process in self._processes.values():
            process.check()

    async def run(self, parts: Sequence[Part]) -> list[str]:
        """Return the figures that have exceeded their caps."""
        asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(4))
        async with AsyncClient() as client, aiohttp.ClientSession() as http:
            load = Workload(client, http, list(self._urls.values()), self._token, self._ca)
            await load.set_up()
            self._start("worker", "raftq.cli", "worker", "tests.chaos.soak.handlers:worker")
            self._start("celery", "celery", "-A", "tests.chaos.soak.celery_app", "worker", "-P", "threads", "-c", "2")
            await load.run_round()
            await load.drain()
            found, began = [], time.monotonic()
            for number, part in enumerate(parts):
                await load.transfer(caps.NODES[1 + number % 2])
                while len(self._round_ends) < part.until_round and time.monotonic() < began + part.until_seconds:
                    await asyncio.gather(load.run_round(), asyncio.sleep(part.round_seconds))
                    self._round_ends.append(time.monotonic())
                    self.check_processes()
                census, exceeded = await self._judge(load)
                _report(
                    f"after {len(self._round_ends):,} rounds in {time.monotonic() - began:,.0f} s", census, exceeded
                )
                found += exceeded
            return found

    async def _judge(self, load: Workload) -> tuple[caps.Census, list[str]]:
        deadline = time.monotonic() + _SETTLE_SECONDS
        ages = [time.monotonic() - end for end in self._round_ends]
        while True:
            census = await self._census(load)
            self._first = self._first or census
            if not (exceeded := caps.violations(self._first, census, ages)) or time.monotonic() > deadline:
                return census, exceeded
            await asyncio.sleep(1)

    async def _census(self, load: Workload) -> caps.Census:
        await load.drain()
        await load.transfer(caps.NODES[0])  # a leader has other containers than a follower
        census = {name: await asyncio.to_thread(process.census) for name, process in self._processes.items()}
        for name, url in self._urls.items():
            pages = [await load.call("GET", path, url=url) for path in ("/metrics", "/metrics/detailed")]
            census[name][caps.SERIES] = sum(line[:1] != b"#" for page in pages for line in page.splitlines())
        backup, tables = self._folder / "backup", Counter[str]()
        backup.write_bytes(await load.call("GET", "/v1/cluster/snapshot"))
        snapshot.check(backup, lambda chunk: tables.update(caps.table(key[0]) for key, _ in digest.unpack_chunk(chunk)))
        return census | {"producer": probe.census(), "tables": tables}


def _report(title: str, census: caps.Census, exceeded: list[str]) -> None:
    print(f"{title}, with {sum(census['tables'].values()):,} records in the tables:")
    for name, figures in census.items():
        shown = (caps.HEAP, caps.GARBAGE, caps.OBJECTS, caps.DESCRIPTORS, caps.THREADS, caps.SERIES)
        if values := [f"{figure} {figures[figure]:,}" for figure in shown if figure in figures]:
            print(f"  {name:9}{', '.join(values)}")
    print("".join(f"  {line}\n" for line in exceeded), end="", flush=True)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    length = parser.add_mutually_exclusive_group(required=True)
    length.add_argument("--minutes", type=float, help="run for this long, with pauses between rounds")
    length.add_argument("--rounds", type=int, help="run this many rounds at full speed")
    given = parser.parse_args()
    if given.rounds:
        parts = [Part(until_round=given.rounds // 4), Part(until_round=given.rounds)]
    else:
        parts = [
            Part(until_seconds=given.minutes * 15 * quarter, round_seconds=_ROUND_SECONDS) for quarter in (1, 2, 3, 4)
        ]
    with tempfile.TemporaryDirectory(prefix="raftq-soak-") as folder, ExitStack() as stack:
        soak = Soak(stack, Path(folder))
        try:
            found = asyncio.run(soak.run(parts))
        finally:
            soak.check_processes()  # an exit explains a timeout
    print(f"not level: {len(found)} figures were above their caps" if found else "level: nothing exceeded its cap")
    return 1 if found else 0


if __name__ == "__main__":
    with defects.forbid():
        sys.exit(main())
