"""`EnqueueSingles` gives the replies, and writes the tables, of one `Enqueue` for each request."""

import pytest

from raftq.queues.commands import (
    DefineQueue,
    Enqueue,
    EnqueuePart,
    EnqueueSingles,
    PurgeQueue,
    QueueSettings,
    RequestKey,
)
from raftq.queues.replies import Refused
from tests.queues.conftest import QUEUE, Driver, blob

KEEP_MS = 1_000


def started(**settings: int) -> Driver:
    driver = Driver()
    driver.do(DefineQueue(QUEUE, QueueSettings(**settings)))
    return driver


def single(request_id: str, keep_ms: int = KEEP_MS, dedup_id: str | None = None) -> Enqueue:
    part = EnqueuePart(0, None, blob(b"1"), dedup_ids=None if dedup_id is None else [dedup_id])
    return Enqueue(QUEUE, [part], RequestKey(request_id, keep_ms) if request_id else None)


def singles(ids: list[str], keep_ms: int = KEEP_MS, dedup_ids: list[str | None] | None = None) -> EnqueueSingles:
    return EnqueueSingles(QUEUE, EnqueuePart(0, None, blob(*[b"1"] * len(ids)), dedup_ids=dedup_ids), ids, keep_ms)


@pytest.mark.sweep
@pytest.mark.parametrize("earlier_keep_ms", [KEEP_MS, 900_000])
@pytest.mark.parametrize("keep_ms", [KEEP_MS, 900_000])
@pytest.mark.parametrize("has_dedup_ids", [False, True])
def test_replies_and_tables_equal_those_of_separate_commands(
    earlier_keep_ms: int, keep_ms: int, has_dedup_ids: bool
) -> None:
    ids = [f"r{number}" if number % 10 else "" for number in range(90)]  # these fill several shared records
    dedup_ids = [f"d{number % 50}" if has_dedup_ids else None for number in range(90)]
    together, alone, earlier = started(), started(), single("earlier", earlier_keep_ms)
    _, reply = together.together(earlier, singles(ids, keep_ms, dedup_ids if has_dedup_ids else None))
    _, *replies = alone.together(earlier, *map(single, ids, [keep_ms] * 90, dedup_ids, strict=False))
    assert reply.replies == replies
    assert together.txn.values == alone.txn.values
    assert together.do(single(ids[-1])).repeated


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize("keep_ms", [KEEP_MS, 900_000])
def test_a_retry_is_refused_until_its_reply_expires(keep_ms: int, restarts: bool) -> None:
    driver = started()
    driver.do(single("a", keep_ms))
    if restarts:
        driver.restart()
    driver.wall_ms += keep_ms - 1
    assert isinstance(driver.do(singles(["b", "a"])), Refused)
    driver.wall_ms += 1
    assert [reply.repeated for reply in driver.do(singles(["b", "a"])).replies] == [False, False]
    assert driver.info().ready == 3


@pytest.mark.parametrize("ids", [["a", "a"], ["a", "b", "c"]], ids=["one id twice", "too many messages"])
def test_a_refusal_stores_no_message_and_no_reply(ids: list[str]) -> None:
    driver = started(max_messages=2)
    assert isinstance(driver.do(singles(ids)), Refused)
    assert driver.info().ready == 0
    assert not driver.do(single("a")).repeated


def test_a_coalesced_request_is_recognized_in_a_queue_that_was_purged() -> None:
    driver = started()
    driver.do(single("earlier"))
    driver.do(PurgeQueue(QUEUE))
    driver.do(singles(["a", "b"]))
    assert driver.do(single("a")).repeated
