"""Chosen messages are deleted, made ready or redriven."""

from typing import Any

import pytest

from raftq.queues import message_format
from raftq.queues.commands import (
    TOO_EARLY,
    DefineQueue,
    Enqueue,
    EnqueuePart,
    ManageMessages,
    QueueSettings,
    Reject,
    RequestKey,
)
from raftq.queues.features import bulk_actions
from raftq.queues.replies import DONE, GONE, LEASED, NO_TARGET, QueueReady, Refused
from tests.queues.conftest import QUEUE, Driver

DEAD = "default/dead"


def manage(driver: Driver, action: Any, *numbers: int, queue: str = QUEUE, **options: Any) -> Any:
    places = [(driver.info(queue).number, 0, number) for number in numbers]
    reply = driver.do(ManageMessages(queue, action, places, **options))
    return reply if isinstance(reply, Refused) else list(reply.results)


def test_chosen_messages_are_deleted_but_not_leased_ones(driver: Driver) -> None:
    driver.enqueue(b"a", b"b", b"c")
    driver.enqueue(b"late", delay_ms=1_000)
    driver.lease(1)
    assert manage(driver, "delete", 1, 2, 4, 5) == [LEASED, DONE, DONE, GONE]
    info = driver.info()
    assert (info.ready, info.leased, info.delayed, info.removed) == (1, 1, 0, 2)
    assert driver.bodies(driver.lease()) == [b"c"]


def test_a_delayed_message_is_made_ready_and_announced(driver: Driver) -> None:
    driver.enqueue(b"a", b"b", b"c", delay_ms=1_000)
    assert manage(driver, "make_ready", 2) == [DONE]
    assert driver.effects == [QueueReady(QUEUE, 1)]
    assert manage(driver, "make_ready", 2) == [DONE], "it is ready already"
    assert driver.bodies(driver.lease()) == [b"b"]
    assert manage(driver, "make_ready", 2) == [LEASED]
    assert driver.info().delayed == 2


def test_chosen_dead_letters_return_to_their_queue(driver: Driver) -> None:
    driver.do(DefineQueue(QUEUE, QueueSettings(dead_letter_queue=DEAD)))
    driver.enqueue(b"a", b"b", b"c")
    driver.settle(driver.lease(), 0, 1, 2, kind=Reject)
    assert manage(driver, "redrive", 1, 3, queue=DEAD) == [DONE, DONE]
    assert driver.effects == [QueueReady(QUEUE, 2)]
    leased = driver.lease()
    assert driver.bodies(leased) == [b"a", b"c"]
    extension = message_format.extension_of(driver.machine.deliveries(leased)[0].data)
    assert (extension.dead, extension.redriven) == (None, 1)
    assert (driver.info(DEAD).ready, driver.info(DEAD).redriven) == (1, 2)


def test_a_message_without_an_origin_needs_a_target(driver: Driver) -> None:
    driver.enqueue(b"a")
    assert manage(driver, "redrive", 1) == [NO_TARGET]
    assert manage(driver, "redrive", 1, target=QUEUE) == Refused("invalid", "to: must be another queue")
    assert manage(driver, "redrive", 1, target=DEAD) == Refused("invalid", "to: there is no queue dead")
    driver.do(DefineQueue(DEAD, QueueSettings()))
    assert manage(driver, "redrive", 1, target=DEAD) == [DONE]
    assert driver.info(DEAD).ready == 1


def test_a_repeated_request_returns_the_first_reply(driver: Driver) -> None:
    driver.enqueue(b"a")
    for _ in range(2):
        assert manage(driver, "delete", 1, request=RequestKey("r", 60_000)) == [DONE]
    assert driver.info().removed == 1


def test_too_many_bytes_are_refused_whole(driver: Driver, monkeypatch: pytest.MonkeyPatch) -> None:
    driver.do(DefineQueue(DEAD, QueueSettings()))
    driver.enqueue(b"x" * 600, b"x" * 600)
    monkeypatch.setattr(bulk_actions.retries, "MOVED_BYTES_MAX", 1_000)
    assert manage(driver, "redrive", 1, 2, target=DEAD).reason == "too_large"
    assert driver.info(DEAD).ready == 0
    assert manage(driver, "redrive", 1, target=DEAD) == [DONE]


@pytest.mark.machine_version(ManageMessages.since - 1)
def test_older_versions_refuse_the_command() -> None:
    driver = Driver()
    driver.do(Enqueue(QUEUE, [EnqueuePart(0, 0, message_format.pack([message_format.pack_message(b"a")]))]))
    assert manage(driver, "delete", 1) == Refused("conflict", TOO_EARLY)
    assert driver.info().ready == 1
