"""The first replies to requests, which share records if they are not kept for long."""

from copy import deepcopy

import pytest

from raftq.queues import keys
from raftq.queues.commands import DeleteQueue, Enqueue, EnqueuePart, Expire, PurgeQueue, RequestKey
from raftq.queues.machine import Machine
from raftq.queues.repeated_requests import sdk_request_id
from raftq.queues.reply_cache import decode_shared
from raftq.replication.commands import SetVersion
from tests.queues.conftest import QUEUE, Driver, blob

MINUTE_MS = 60_000
DAY_MS = 24 * 60 * MINUTE_MS


def enqueue(request_id: str, keep_ms: int = 5 * MINUTE_MS) -> Enqueue:
    return Enqueue(QUEUE, [EnqueuePart(0, 0, blob(b"x"))], RequestKey(request_id, keep_ms))


def test_the_requests_of_an_entry_share_a_record(driver: Driver) -> None:
    first, second, again = driver.together(enqueue("a"), enqueue("b"), enqueue("a"))
    assert not first.repeated
    assert again.repeated
    assert len(driver.keys(keys.REQUEST)) == 1
    repeated = driver.do(enqueue("b"))
    assert (repeated.repeated, repeated.queue_numbers) == (True, second.queue_numbers)
    assert driver.machine.view().queue(QUEUE).ready == 2


def test_a_retry_reads_few_other_replies(driver: Driver) -> None:
    """After the loss of a leader, all clients of an entry repeat their requests at once."""
    driver.together(*[enqueue(str(at)) for at in range(100)])
    assert [len(decode_shared(driver.txn.values[key]).replies) for key in driver.keys(keys.REQUEST)] == [32, 32, 32, 4]
    assert all(reply.repeated for reply in driver.together(*[enqueue(str(at)) for at in range(100)]))


def test_requests_are_known_after_a_restart(driver: Driver) -> None:
    driver.together(enqueue("a"), enqueue("long", DAY_MS))
    driver.machine = Machine(driver.txn)
    assert driver.do(enqueue("a")).repeated
    assert driver.do(enqueue("long", DAY_MS)).repeated


@pytest.mark.parametrize("keeps", [(1, 9), (9, 1), (1, 1), (1, DAY_MS // MINUTE_MS), (DAY_MS // MINUTE_MS, 1)])
def test_a_request_that_is_repeated_after_its_expiry_takes_effect_and_is_kept_again(
    driver: Driver, keeps: tuple[int, int]
) -> None:
    before, after = (minutes * MINUTE_MS for minutes in keeps)
    driver.do(enqueue("other", 10 * MINUTE_MS))
    driver.do(enqueue("a", before))
    driver.wall_ms += before - 1
    assert driver.do(enqueue("a", after)).repeated
    driver.wall_ms += 1
    assert not driver.do(enqueue("a", after)).repeated
    driver.wall_ms += after - 1
    assert driver.do(enqueue("a")).repeated


def test_shared_records_are_removed_once_a_second(driver: Driver) -> None:
    driver.wall_ms += 1
    driver.do(enqueue("a", MINUTE_MS))
    driver.wall_ms += 1
    driver.do(enqueue("b", MINUTE_MS))
    due_ms = driver.wall_ms + MINUTE_MS + 998
    assert driver.machine.next_due()[1] == due_ms
    driver.wall_ms = due_ms
    assert driver.do(Expire()).records_removed == 2
    assert driver.keys(keys.REQUEST) == driver.keys(keys.CLEANUP_TIMER) == []


def test_a_purge_keeps_the_first_replies(driver: Driver) -> None:
    driver.do(enqueue("a"))
    driver.do(PurgeQueue(QUEUE))
    assert driver.do(enqueue("a")).repeated


@pytest.mark.machine_version(1)
def test_requests_from_before_the_version_are_known(driver: Driver) -> None:
    driver.do(enqueue("a"))
    driver.do(SetVersion(10))
    assert driver.do(enqueue("a")).repeated
    driver.wall_ms += 5 * MINUTE_MS
    assert not driver.do(enqueue("a")).repeated
    assert driver.do(enqueue("a")).repeated
    assert len(driver.keys(keys.REQUEST)) == 1


@pytest.mark.parametrize("keeps", [(1, 9), (9, 1), (5, 5), (1, 60), (60, 1)])
def test_the_reply_to_the_latest_first_attempt_survives_a_restart(driver: Driver, keeps: tuple[int, int]) -> None:
    *_, latest = (driver.do(enqueue(sdk_request_id("a", "x", 1), minutes * MINUTE_MS)) for minutes in keeps)
    for attempt in 2, 3:
        assert driver.do(enqueue(sdk_request_id("a", "x", attempt))).spans == latest.spans
        driver.restart()


@pytest.mark.parametrize("kind", ["request id", "invocation id", "dedup id"])
def test_a_key_is_remembered_only_together_with_its_message(driver: Driver, kind: str) -> None:
    def send(name: str) -> int:
        command = enqueue(sdk_request_id(name, "x", 0) if kind == "invocation id" else name)
        if kind == "dedup id":
            command.request, command.parts[0].dedup_ids = None, [name]
        driver.do(command)
        return int(driver.info().ready)

    send("before")
    backup = deepcopy(driver.txn)
    send("after")
    driver.txn = backup
    driver.restart()
    assert [send("before"), send("after")] == [1, 2]
    driver.do(DeleteQueue(QUEUE))
    assert [send("before"), send("after")] == [1, 2]
