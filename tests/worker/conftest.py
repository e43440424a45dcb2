import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from raftq.client.client import AsyncClient
from raftq.client.models import NewMessage
from raftq.worker.worker import Worker
from tests.client.conftest import _forget_warnings, client, node, unhurried
from tests.client.fake_nodes import Node
from tests.worker import modes


class Program:
    """The test's side of the program in `modes.py`."""

    def __init__(self, client: AsyncClient, folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self._client, self._folder, self._monkeypatch = client, folder, monkeypatch

    def worker(self, mode: str, handler: dict[str, Any] | None = None, **options: Any) -> Worker:
        """The handler runs one job at a time unless `handler` says otherwise, and is retried without a delay."""
        handler = {"concurrency": 1, "backoff_seconds": 0, "dead_letter_queue": "dead"} | (handler or {})
        self._monkeypatch.setenv(modes.VARIABLE, json.dumps([mode, options, handler]))
        return modes.build(mode, options, handler, self._client)

    async def enqueue(self, *bodies: Any) -> list[str]:
        enqueued = await self._client.enqueue(modes.QUEUE, [NewMessage(body=body) for body in bodies])
        return [message.id for message in enqueued.messages]

    def turn_on(self, switch: str) -> None:
        (self._folder / switch).touch()

    def turn_off(self, switch: str) -> None:
        (self._folder / switch).unlink()

    def _lines(self) -> list[tuple[int, str]]:
        file = self._folder / "events"
        lines = file.read_text().splitlines() if file.exists() else []
        return [(int(pid), event) for pid, _, event in (line.partition(" ") for line in lines)]

    def events(self) -> list[str]:
        return [event for _, event in self._lines()]

    def pids(self, prefix: str) -> list[int]:
        """Return the process of each event that begins with `prefix`."""
        return [pid for pid, event in self._lines() if event.startswith(prefix)]

    async def counts(self, *names: str) -> list[int]:
        """Return these totals or current numbers of the queue."""
        stats: Any = await self._client.stats(modes.QUEUE)
        return [(stats | stats["totals"])[name] for name in names]

    async def dead(self) -> dict[Any, str]:
        letters = (await self._client.peek("dead")).messages
        return {letter.body: letter.dead_letter.reason for letter in letters if letter.dead_letter}


@pytest.fixture
def program(node: Node, client: AsyncClient, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Program]:
    monkeypatch.chdir(tmp_path)
    program = Program(client, tmp_path, monkeypatch)
    yield program
    program.turn_on("go")  # ends the abandoned threads
