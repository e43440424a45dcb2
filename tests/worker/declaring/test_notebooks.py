"""Handlers that an interactive program defines again."""

import sys
from types import ModuleType
from typing import Any

import pytest

from raftq import AsyncClient, Worker
from tests.support.waiting import until
from tests.worker.helpers import at_work

CELL = """
@worker.handler("notes", concurrency={concurrency})
async def note(text: str) -> None:
    seen.append(({version}, text))
"""


@pytest.mark.parametrize("concurrency", [1, 2])
async def test_a_running_worker_calls_the_new_definition_of_a_handler(
    client: AsyncClient, monkeypatch: pytest.MonkeyPatch, concurrency: int
) -> None:
    monkeypatch.setitem(sys.modules, "__main__", ModuleType("__main__"))
    worker, seen = Worker(client), list[Any]()
    notebook: dict[str, Any] = {"__name__": "__main__", "worker": worker, "seen": seen}
    exec(CELL.format(version=1, concurrency=1), notebook)  # noqa: S102 - a notebook runs its cells so
    await notebook["note"].enqueue("first")
    async with at_work(worker):
        await until(lambda: len(seen) == 1)
        exec(CELL.format(version=2, concurrency=concurrency), notebook)  # noqa: S102 - a notebook runs its cells so
        await notebook["note"].enqueue("second")
        await until(lambda: len(seen) == 2)
    assert seen == [(1, "first"), (2, "second")]
