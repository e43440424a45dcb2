"""Simulates a killed process by raising `Crash` at a chosen crash point.

Crash points are the steps that the code reports (`reached`), the system calls that change the disk, and the instants
before and after each request to a node. If the crash point is a write, half of the data is written. After a `Crash`,
the code under test closes its files, as the OS would, but cannot change the disk: every later call raises again.
"""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from raftq.client.client import AsyncClient
from raftq.client.connection.http.transport import AiohttpTransport, Exchange, Response
from raftq.client.files import output_file, sidecar
from raftq.common import fsync
from tests.client.fake_nodes import IMPATIENT


class Crash(BaseException):
    """The process was killed."""


class Crasher:
    """Raises Crash at the `at`-th place, counted from 1. None: never. `count` is the number of places so far."""

    def __init__(self, at: int | None = None) -> None:
        self.at, self.count = at, 0

    def reached(self, _step: str) -> None:
        self.pass_through()

    def pass_through(self) -> None:
        self.count += 1
        if self.at is not None and self.count >= self.at:
            raise Crash

    def client(self, url: str) -> AsyncClient:
        return AsyncClient(url, patience=IMPATIENT, transport=_CrashingTransport(self))

    @contextmanager
    def on_disk(self, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
        """Also count the system calls of the code under test."""
        with monkeypatch.context() as patch:
            for module in (sidecar, output_file, fsync):
                patch.setattr(module, "os", _Calls(self))
            rename = Path.rename
            patch.setattr(Path, "rename", lambda path, target: self.pass_through() or rename(path, target))
            yield


class _CrashingTransport(AiohttpTransport):
    def __init__(self, crasher: Crasher) -> None:
        super().__init__()
        self._crasher = crasher

    async def send(self, exchange: Exchange) -> Response:
        self._crasher.pass_through()
        answer = await super().send(exchange)
        self._crasher.pass_through()
        return answer


class _Calls:
    def __init__(self, crasher: Crasher) -> None:
        self._crasher = crasher

    def __getattr__(self, name: str) -> Any:
        return getattr(os, name)

    def write(self, fd: int, data: bytes) -> int:
        try:
            self._crasher.pass_through()
        except Crash:
            os.write(fd, data[: len(data) // 2])
            raise
        return os.write(fd, data)

    def fsync(self, fd: int) -> None:
        self._crasher.pass_through()  # no fsync: a killed process loses nothing that it wrote

    def ftruncate(self, fd: int, length: int) -> None:
        self._crasher.pass_through()
        os.ftruncate(fd, length)
