"""Mistakes that released programs may contain get one warning. Others get an error that names the cure."""

import asyncio
import logging
from datetime import UTC, datetime, timedelta
from typing import Any
from zoneinfo import ZoneInfo

import pytest

from raftq import Backoff, Client, NewMessage, QueueSettings, Refused, Schedule, Worker
from raftq.client import models
from raftq.client.operations import queues
from raftq.testing import Recorder
from raftq.worker.threads import thread_pool
from tests.support.waiting import until
from tests.worker.helpers import QUEUE


@pytest.fixture
def warned(monkeypatch, caplog):
    for module in models, queues, thread_pool:
        monkeypatch.setattr(module._log, "_warned", set())
    return lambda text: [message for message in caplog.messages if text in message]


async def test_define_if_missing_warns_of_the_settings_that_it_did_not_set(client, warned):
    queue = client.queue("jobs")
    await queue.enqueue(1)
    for _ in range(2):
        state = await queue.define(max_leased_per_group=1, dead_letter_queue="dead", lease_seconds=30, if_missing=True)
    [warning] = warned("if_missing")
    assert "max_leased_per_group is None, not 1; dead_letter_queue is None, not 'dead'. To apply" in warning
    assert state["dead_letter_queue"] is None


async def test_define_if_missing_is_silent_if_the_queue_has_the_settings(client, warned):
    backoff = Backoff(initial_seconds=1 / 3)
    settings = QueueSettings(dead_letter_queue="dead", backoff=backoff, lease_seconds=10 / 3, partitions=2, paused=True)
    for given in settings, settings, {"backoff": backoff, "max_failures": None}, None:
        await client.define_queue("jobs", given, if_missing=True)
    assert warned("if_missing") == []


@pytest.mark.parametrize("wrap", [lambda message: message, lambda message: [message], lambda message: (message,)])
def test_a_new_message_as_a_body_is_refused(wrap):
    worker = Worker()

    @worker.handler("jobs")
    def job(body: Any) -> None: ...

    @worker.handler("deliveries")
    def raw(delivery) -> None: ...

    with Recorder() as recorder, Client() as client:
        for send in client.queue("jobs").enqueue, job.enqueue, job.message, raw.enqueue:
            with pytest.raises(TypeError, match=r"cannot be a body.*enqueue_many"):
                send(wrap(NewMessage(body=7, priority=1)))
        assert not recorder.messages


def test_a_handler_that_declares_new_messages_gets_them():
    worker, got = Worker(), []
    message = NewMessage(body=7, priority=1)

    @worker.handler("jobs")
    def forward(messages: list[NewMessage]) -> None:
        got.extend(messages)

    with Recorder(run=worker):
        forward.enqueue([message])
        forward.enqueue([])
    assert got == [message]


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("options", "count"),
    [
        ({"delay_seconds": 61}, 1),
        ({"eta": timedelta(days=1)}, 1),
        ({"delay_seconds": 59}, 0),
        ({"eta": timedelta(days=-1)}, 0),
        ({"delay_seconds": 61, "wait_for": "paid"}, 0),
        ({}, 0),
    ],
)
async def test_a_message_that_expires_before_it_is_due_is_stored_with_a_warning(client, warned, options, count):
    if "eta" in options:
        options = {"eta": datetime.now(UTC) + options["eta"]}
    for _ in range(2):
        assert (await client.queue("jobs").enqueue(1, expires_seconds=60, **options)).id
    assert len(warned("will never be delivered")) == count


async def test_until_empty_says_that_it_waits_for_delayed_messages(client, warned, caplog):
    caplog.set_level(logging.INFO, "raftq.worker")
    worker = Worker(client)
    worker.handler(QUEUE)(lambda _: None)
    await client.queue(QUEUE).enqueue(1, delay_seconds=7 * 86_400)
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(worker.run(signals=False, until_empty=True))
        await until(lambda: warned("only delayed messages are left (1)"))
        worker.stop()


def test_errors_of_a_handler_and_a_schedule_name_the_cure():
    @Worker().handler(QUEUE, result_seconds=60)
    def send(to: str) -> None: ...

    with pytest.raises(TypeError, match="has no to: pass the body by position"):
        send.enqueue(to="ada")
    with pytest.raises(TypeError, match=r"^result\(\) has no timeout: .* wait_seconds"):
        send.result("1-1", timeout=1)
    with pytest.raises(TypeError, match="write time_zone='Asia/Tokyo'"):
        Schedule(cron="* * * * *", time_zone=ZoneInfo("Asia/Tokyo"), message=send.message("ada"))
    with pytest.raises(TypeError, match=r"write message=send.message\(body\)"):
        Schedule(cron="* * * * *", message=send)


async def test_refusals_name_the_cure(client):
    with pytest.raises(Refused, match="dedup_until: needs a dedup_id"):
        await client.queue("jobs").enqueue(1, dedup_until="done")
    for count in 1001, 2001:
        with pytest.raises(Refused) as refused:
            await client.enqueue("jobs", [NewMessage(body=1)] * count)
        assert "atomic=False" in str(refused.value)


async def test_a_backup_takes_its_path_as_a_string(node, client, tmp_path):
    node.backup_body = b"data"
    await client.backup(str(tmp_path / "backup"))
    assert (tmp_path / "backup").read_bytes() == b"data"
