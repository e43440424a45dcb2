"""`raftq` commands against a node in this process (`tests.client.fake_nodes`)."""

import asyncio
import os
import socket
import sys
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any, NamedTuple
from unittest import mock

import msgspec
import pytest
import structlog
from click.testing import CliRunner

from raftq.cli.main import run
from raftq.common.node_process import RAFTQ
from raftq.node.exit_codes import Fatal
from tests.client.fake_nodes import Node, running, without_delays


@pytest.fixture(autouse=True)
def no_lookup_of_fake_hosts(monkeypatch: pytest.MonkeyPatch) -> None:
    """Fake nodes advertise the host `x`. glibc's lookup can crash while another thread replaces the environment."""

    def lookup(host: Any, *arguments: Any, real: Any = socket.getaddrinfo, **options: Any) -> Any:
        if host == "x":
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return real(host, *arguments, **options)

    monkeypatch.setattr(socket, "getaddrinfo", lookup)


class Ended(NamedTuple):
    code: int
    out: str
    error: str

    @property
    def json(self) -> Any:
        return msgspec.json.decode(self.out)


class Raftq:
    """Runs commands in `folder`, with the node as RAFTQ_URL."""

    def __init__(self, node: Node, folder: Path) -> None:
        self.node, self.folder = node, folder
        terminal = {"TERM", "NO_COLOR", "FORCE_COLOR", "CLICOLOR", "CLICOLOR_FORCE"}
        self.environment = {name: value for name, value in os.environ.items() if name not in terminal}
        self.environment["RAFTQ_URL"] = node.url

    async def __call__(self, *arguments: str, stdin: bytes = b"") -> Ended:
        """Run a command in a thread of this process: a new process needs a second for its imports."""
        return await asyncio.to_thread(self._run, arguments, stdin)

    def _run(self, arguments: tuple[str, ...], stdin: bytes = b"") -> Ended:
        before = Path.cwd()
        with (
            mock.patch.dict(os.environ, self.environment, clear=True),
            mock.patch(
                "raftq.cli.messages.file_transfer._stop_on_signal", lambda moving, _stop: moving
            ),  # signals need the main thread
            mock.patch(
                "raftq.client.connection.request_retries.SLOW_SECONDS", 25.0
            ),  # a busy machine causes no warnings
            mock.patch("raftq.cli.monitoring.unserved_queues.SEARCH_SECONDS", 25.0),
            CliRunner().isolation(stdin) as (out, error, _),
        ):
            os.chdir(self.folder)
            try:
                code = run(list(arguments))
            except Fatal as fatal:
                code = fatal.code
                sys.stderr.write(f"raftq: {fatal}\n")  # as `main` does
            except SystemExit as ended:
                code = int(ended.code or 0)
            finally:
                os.chdir(before)
                sys.stdout.flush()
                sys.stderr.flush()
            return Ended(code, out.getvalue().decode(), error.getvalue().decode())

    async def process(self, *arguments: str) -> Ended:
        """Run a command that needs a process of its own."""
        process = await self.start(*arguments)
        out, error = await process.communicate()
        assert process.returncode is not None
        return Ended(process.returncode, out.decode(), without_delays(error.decode()))

    async def start(self, *arguments: str) -> asyncio.subprocess.Process:
        pipe = asyncio.subprocess.PIPE
        command = [*RAFTQ, *arguments]
        return await asyncio.create_subprocess_exec(
            *command, stdout=pipe, stderr=pipe, env=self.environment, cwd=self.folder
        )


@pytest.fixture
async def node() -> AsyncIterator[Node]:
    with structlog.testing.capture_logs():  # else the node would log to the stdout of a command in this process
        async with running() as node:
            yield node


@pytest.fixture
def raftq(node: Node, tmp_path: Path) -> Raftq:
    return Raftq(node, tmp_path)
