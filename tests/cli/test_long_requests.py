"""A node that works on a large task is not reported as silent. These tests run in virtual time."""

import asyncio
from types import SimpleNamespace

import pytest

from raftq import AsyncClient, NewMessage
from raftq.api.repairs import purge_cache
from raftq.api.routes import batch_cancellation, purge_preview
from raftq.cli.queues import purge_outlook
from raftq.client.connection import request_retries
from raftq.client.connection.request_retries import SLOW_SECONDS
from tests.client.memory_node import URL, MemoryNode
from tests.worker import virtual_time


@pytest.fixture(autouse=True)
def default_patience(monkeypatch):
    monkeypatch.setattr(request_retries, "SLOW_SECONDS", SLOW_SECONDS)


def slow_down(monkeypatch, module, name, seconds):
    function = getattr(module, name)

    async def slowly(*arguments):
        await asyncio.sleep(seconds)
        return await function(*arguments)

    monkeypatch.setattr(module, name, slowly)


@pytest.mark.parametrize(("further_seconds", "warns"), [(0.1, False), (SLOW_SECONDS + 0.5, True)])
def test_the_prompt_of_a_purge_warns_only_if_the_count_is_overdue(monkeypatch, caplog, further_seconds, warns):
    slow_down(monkeypatch, purge_preview, "_count", purge_preview.COUNT_SECONDS_MAX + further_seconds)

    async def play():
        async with AsyncClient(URL, transport=MemoryNode()) as client:
            await client.enqueue("jobs", [NewMessage(body=1)])
            assert await purge_outlook._workflow_sentences(client, "/v1/queues/jobs") == []

    virtual_time.run(play())
    assert ("waiting for the cluster" in caplog.text) == warns


def test_the_cancellation_of_a_large_batch_logs_no_warning(monkeypatch, caplog):
    slow_down(monkeypatch, batch_cancellation, "_cancel_page", 0.3)
    monkeypatch.setattr(batch_cancellation, "PAGE_PARTS", 1)
    monkeypatch.setattr(batch_cancellation, "monotonic", lambda: asyncio.get_running_loop().time())

    async def play():
        async with AsyncClient(URL, transport=MemoryNode()) as client:
            async with client.batch("import") as batch:
                await client.enqueue("jobs", [NewMessage(body=1, batch="import")] * 20)
            assert (await batch.cancel()).cancelled == 20

    virtual_time.run(play())
    assert "waiting for the cluster" not in caplog.text


def test_a_step_of_an_undo_responds_during_a_long_rebuild_before_the_client_warns(monkeypatch):
    slow_down(monkeypatch, purge_cache, "load", 60)
    purge = SimpleNamespace(events=[SimpleNamespace(purge_id=7)])

    async def play():
        cache = purge_cache.PurgeCache()
        now = asyncio.get_running_loop().time
        began = now()
        assert await cache.get(None, purge, (0, 0)) is None
        assert now() - began < SLOW_SECONDS - 0.1
        cache.drop(7)

    virtual_time.run(play())
