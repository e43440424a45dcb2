"""The error for a handler's method that is never awaited."""

import asyncio
import inspect
import logging

import pytest

from raftq import Worker
from tests.worker.helpers import QUEUE


@pytest.fixture
def welcome(client):
    @Worker(client).handler(QUEUE)
    async def welcome(name: str) -> None: ...

    return welcome


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("method", "instead"),
    [
        ("enqueue", "aenqueue"),
        ("aenqueue", "aenqueue"),
        ("enqueue_many", "aenqueue_many"),
        ("aenqueue_many", "aenqueue_many"),
        ("cancel", "acancel"),
        ("acancel", "acancel"),
        ("asignal", "asignal"),
    ],
)
async def test_each_dropped_call_logs_an_error_with_its_name_and_line(welcome, caplog, method, instead):
    assert inspect.iscoroutinefunction(getattr(welcome, method))
    for _ in range(2):
        with pytest.warns(RuntimeWarning, match=f"'welcome.{method}' was never awaited"):
            getattr(welcome, method)("a secret")

    assert [record.levelname for record in caplog.records] == ["ERROR", "ERROR"]
    assert caplog.messages[0].startswith(f"welcome.{method}() at {__file__}:")
    assert caplog.messages[0].endswith(f"write `await welcome.{instead}(...)`")
    assert "secret" not in caplog.text


async def test_a_call_that_is_awaited_in_any_way_logs_nothing(client, welcome, caplog):
    late = welcome.enqueue("late")
    await asyncio.gather(welcome.enqueue("a"), welcome.aenqueue_many(["b"]))
    await asyncio.create_task(welcome.aenqueue("c"))
    await late
    del late
    with pytest.raises(TypeError):
        await welcome.aenqueue(7)
    with pytest.raises(TypeError):
        welcome.aenqueue_many()

    assert (await client.stats(QUEUE))["ready"] == 4
    assert not caplog.records


@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")
async def test_a_logging_handler_that_drops_calls_causes_no_endless_series(welcome, caplog, monkeypatch):
    class Forgetful(logging.Handler):
        def emit(self, record):
            welcome.aenqueue(record.getMessage())

    monkeypatch.setattr(logging.getLogger("raftq.worker"), "handlers", [Forgetful()])
    welcome.aenqueue("ada")

    assert len(caplog.records) == 1
