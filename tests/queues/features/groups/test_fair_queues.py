"""Fair queues: groups take turns, and each keeps its order."""

import random
from collections import Counter
from typing import Any

import msgspec
import pytest

from raftq.queues import message_format, records
from raftq.queues.commands import (
    Ack,
    AppliedOption,
    CancelMessage,
    CreateBatch,
    DefineQueueWithOptions,
    DeleteMessage,
    Enqueue,
    EnqueuePart,
    EnqueueWithOptions,
    Expire,
    InBatch,
    Lease,
    LeaseGroups,
    Nack,
    NackToTail,
    PurgeQueue,
    QueueSettings,
    Redrive,
    Reject,
    Release,
    Slots,
    Transact,
)
from raftq.queues.features.groups.fair_queues import MIGRATION
from raftq.queues.features.groups.fair_rotation import ROTATION, TURNS
from raftq.queues.features.groups.fair_schedule import FAIR_SCHEDULE
from raftq.queues.features.groups.fair_subqueues import SUBQUEUE, SUBQUEUE_ENTRY, TAIL_POSITION
from raftq.queues.records import Backoff
from raftq.replication.commands import SetVersion
from tests.queues.conftest import QUEUE, Driver

FAIR = {"fair": 1}


def set_up(driver: Driver, settings: QueueSettings = QueueSettings(), **options: Any) -> Any:  # noqa: B008
    return driver.do(DefineQueueWithOptions(QUEUE, settings, options=FAIR | options))


def enqueue(driver: Driver, groups: str, priority: int = 0, delay_ms: int | None = None) -> None:
    """Enqueue a message for each letter, with the letter as its group key and in its body. `-` has no group."""
    driver.do(Enqueue(QUEUE, parts(groups, priority, delay_ms)))


def parts(groups: str, priority: int = 0, delay_ms: int | None = None) -> list[EnqueuePart]:
    messages = [message_format.pack_message(one.encode(), group=one.strip("-").encode()) for one in groups]
    return [EnqueuePart(priority, delay_ms, message_format.pack(messages))]


def leased(driver: Driver, count: int = 1_000) -> str:
    return b"".join(driver.bodies(driver.lease(count))).decode()


@pytest.mark.sweep
@pytest.mark.parametrize("limit", [None, 1_000])
@pytest.mark.parametrize("at_once", [1, 3, 1_000])
def test_groups_take_turns_also_within_one_lease(driver: Driver, at_once: int, limit: int | None) -> None:
    set_up(driver, QueueSettings(max_leased_per_group=limit))
    enqueue(driver, "aaaaaa")
    enqueue(driver, "bb-")
    enqueue(driver, "-")
    found = ""
    while more := leased(driver, at_once):
        found += more
        driver.restart()
    assert found == "ab-ab-aaaa"
    assert not any(driver.keys(table) for table in (SUBQUEUE, SUBQUEUE_ENTRY, ROTATION, TURNS, FAIR_SCHEDULE))


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(5))
def test_leases_of_any_size_serve_the_groups_in_the_same_order(driver: Driver, seed: int) -> None:
    """The shortest program with turns says whose message is next."""
    set_up(driver)
    dice, ring, waiting = random.Random(seed), list[str](), Counter[str]()
    for _ in range(40):
        for _ in range(dice.randrange(4)):
            new = "".join(dice.choices("abcdefgh"[: dice.randint(1, 8)], k=dice.randint(1, 40)))
            enqueue(driver, new)
            ring += [group for group in dict.fromkeys(new) if not waiting[group]]
            waiting.update(new)
        count, expected = dice.randint(1, 60), ""
        while ring and len(expected) < count:
            group = ring.pop(0)
            expected += group
            waiting[group] -= 1
            ring += [group] * (waiting[group] > 0)
        assert leased(driver, count) == expected
        if dice.random() < 0.2:
            driver.restart()


def test_a_quiet_group_waits_for_one_turn_of_the_others(driver: Driver) -> None:
    set_up(driver)
    enqueue(driver, "a" * 600)
    assert leased(driver, 10) == "a" * 10
    enqueue(driver, "bbb")
    assert leased(driver, 6) == "ababab"


@pytest.mark.parametrize("restarts", [False, True])
def test_turns_do_not_depend_on_restarts(driver: Driver, restarts: bool) -> None:
    set_up(driver, QueueSettings(max_leased_per_group=1_000))
    enqueue(driver, "----aa")
    assert leased(driver, 1) == "-"
    if restarts:
        driver.restart()
    assert leased(driver, 3) == "a-a"


def test_higher_priorities_come_first(driver: Driver) -> None:
    set_up(driver)
    enqueue(driver, "aaab")
    enqueue(driver, "aab", priority=5)
    assert leased(driver) == "abaabaa"


def test_a_returned_message_is_the_first_of_its_group(driver: Driver) -> None:
    set_up(driver)
    enqueue(driver, "aaabb")
    first = driver.lease(1)
    enqueue(driver, "c")
    driver.settle(first, 0, kind=Release)
    again = driver.lease(2)
    assert [one.data[-1:] for one in driver.machine.deliveries(again) if one] == [b"b", b"a"]
    assert [one.number for one in driver.machine.deliveries(driver.lease(1)) if one] == [6]
    assert again.ranges[1].first == 1


def test_a_group_at_its_limit_leaves_the_rotation_until_it_may_continue(driver: Driver) -> None:
    set_up(driver, QueueSettings(max_leased_per_group=1))
    enqueue(driver, "aaabb")
    held = driver.lease()
    assert driver.bodies(held) == [b"a", b"b"]
    assert leased(driver) == ""
    driver.settle(held, 0)
    assert leased(driver) == "a"


def test_delayed_messages_join_their_group(driver: Driver) -> None:
    set_up(driver)
    enqueue(driver, "ab", delay_ms=100)
    enqueue(driver, "aa")
    driver.settle(driver.lease(1), 0, kind=Nack, delay_ms=100)
    driver.wall_ms += 100
    driver.do(Expire())
    assert leased(driver) == "abaa"


def test_a_message_that_failed_returns_to_its_position_in_the_group(driver: Driver) -> None:
    set_up(driver, QueueSettings(backoff=Backoff(100, 2_000, 1_000)))
    enqueue(driver, "-aab-")
    first = driver.lease(2)
    driver.settle(first, 1, kind=Nack)
    assert leased(driver, 1) == "b"
    driver.wall_ms += 100
    driver.do(Expire())
    assert [one.number for one in driver.machine.deliveries(driver.lease()) if one] == [5, 2, 3]


def test_dead_letters_take_turns_after_a_redrive(driver: Driver) -> None:
    set_up(driver, QueueSettings(dead_letter_queue="default/dead"))
    enqueue(driver, "aabb")
    driver.settle(driver.lease(), 0, 1, 2, 3, kind=Reject)
    enqueue(driver, "a")
    driver.do(Redrive("default/dead"))
    driver.do(Expire())
    assert leased(driver) == "ababa"


@pytest.mark.parametrize("limit", [None, 1_000])
def test_messages_of_transactions_and_batches_take_turns(driver: Driver, limit: int | None) -> None:
    set_up(driver, QueueSettings(max_leased_per_group=limit))
    enqueue(driver, "ab")
    held = driver.lease(1)
    driver.do(CreateBatch("default/import", [], open_ms=1_000, keep_ms=1_000))
    driver.do(
        EnqueueWithOptions(
            QUEUE, parts("aac"), options=[AppliedOption(msgspec.Raw(records.encode(InBatch("default/import"))))]
        )
    )
    ack = Ack(QUEUE, held.queue_number, [Slots(held.lease_id, [0])])
    driver.do(Transact("default", [ack, Enqueue(QUEUE, parts("dba"))]))
    assert leased(driver) == "bacdbaa"


def test_a_group_at_its_rate_leaves_the_rotation_until_it_may_continue(driver: Driver) -> None:
    set_up(driver, QueueSettings(max_leased_per_group=9), group_rate=1)
    enqueue(driver, "aabc")
    assert leased(driver, 2) + leased(driver) == "abc"
    driver.lease_ms += 1_000
    driver.do(Expire())
    assert leased(driver) == "a"


@pytest.mark.parametrize("limit", [None, 2])
def test_a_queue_with_messages_becomes_fair_and_plain_again(driver: Driver, limit: int | None) -> None:
    driver.do(DefineQueueWithOptions(QUEUE, QueueSettings(max_leased_per_group=limit)))
    enqueue(driver, "aaaaaabb-")
    held = driver.lease(1)
    set_up(driver, QueueSettings(max_leased_per_group=limit))
    driver.do(Expire(limit=2))
    driver.settle(held, 0, kind=Release)
    while driver.do(Expire(limit=2)).more:
        driver.restart()
    assert not driver.keys(MIGRATION)
    held = driver.lease(4)
    assert sorted(driver.bodies(held)) == [b"-", b"a", b"a", b"b"]
    driver.settle(held, 0, 1, 2, 3, kind=Release)
    driver.do(DefineQueueWithOptions(QUEUE, QueueSettings(max_leased_per_group=limit), options={"fair": None}))
    while driver.do(Expire(limit=2)).more:
        pass
    assert leased(driver) == ("aaaaaabb-" if limit is None else "aabb-")


def test_a_message_that_is_put_behind_comes_after_those_that_wait(driver: Driver) -> None:
    set_up(driver)
    enqueue(driver, "-ab-")
    driver.settle(driver.lease(1), 0, kind=NackToTail, delay_ms=0)
    driver.restart()
    enqueue(driver, "-")
    numbers = [one.number for one in driver.machine.deliveries(driver.lease()) if one]
    assert numbers == [2, 3, 4, 1, 6]
    assert not driver.keys(TAIL_POSITION)


def test_messages_are_removed_from_their_subqueues(driver: Driver) -> None:
    set_up(driver)
    enqueue(driver, "aaabbb")
    driver.do(DeleteMessage(QUEUE, 1, 0, 2))
    assert leased(driver, 3) == "aba"
    driver.do(PurgeQueue(QUEUE))
    driver.do(Expire())
    assert not any(driver.keys(table) for table in (SUBQUEUE, SUBQUEUE_ENTRY, ROTATION, TURNS, FAIR_SCHEDULE))


def test_a_group_keeps_its_turn_when_its_first_message_is_deleted(driver: Driver) -> None:
    set_up(driver, QueueSettings(max_leased_per_group=1))
    enqueue(driver, "aabb")
    driver.do(DeleteMessage(QUEUE, 1, 0, 1))
    assert leased(driver) == "ab"


def test_a_message_that_is_gone_can_be_cancelled_while_others_are_in_the_main_list(driver: Driver) -> None:
    set_up(driver)
    enqueue(driver, "a")
    driver.settle(driver.lease(), 0)
    enqueue(driver, "aab")
    driver.do(CancelMessage(QUEUE, driver.info().number, 0, 1))
    driver.restart()
    assert leased(driver) == "aba"


def test_a_lease_of_whole_groups_is_one_turn(driver: Driver) -> None:
    set_up(driver, QueueSettings(max_leased_per_group=1))
    enqueue(driver, "aaabbb")
    reply = driver.do(LeaseGroups(QUEUE, 4))
    assert driver.bodies(reply) == [b"a", b"a", b"a", b"b"]


@pytest.mark.machine_version(9)
def test_older_versions_and_partitioned_queues_cannot_be_fair() -> None:
    driver = Driver()
    assert set_up(driver).reason == "conflict"
    driver.do(SetVersion(10))
    assert driver.do(DefineQueueWithOptions(QUEUE, QueueSettings(), partitions=2, options=FAIR)).reason == "invalid"


@pytest.mark.slow
def test_a_lease_does_not_look_at_the_messages_that_wait(driver: Driver) -> None:
    set_up(driver)
    for first in range(0, 3_000, 1_000):
        messages = [message_format.pack_message(b"1", group=b"%d" % at) for at in range(first, first + 1_000)]
        driver.do(Enqueue(QUEUE, [EnqueuePart(0, None, message_format.pack(messages))]))
    assert [message.number for message in driver.machine.deliveries(driver.lease(2)) if message] == [1, 2]
    assert driver.do(Lease(QUEUE, 1)).ranges[0].first == 3


def test_a_new_rate_does_not_change_whose_turn_it_is(driver: Driver) -> None:
    set_up(driver)
    enqueue(driver, "aaab")
    set_up(driver, rate=100)
    assert leased(driver) == "abaa"


def test_the_size_of_a_lease_is_known_before(driver: Driver) -> None:
    set_up(driver)
    for group, size in ((b"a", 100_000), (b"b", 1_000)):
        for _ in range(20):
            driver.do(
                Enqueue(
                    QUEUE,
                    [
                        EnqueuePart(
                            0, None, message_format.pack([message_format.pack_message(bytes(size), group=group)])
                        )
                    ],
                )
            )
    for _ in range(5):
        expected = driver.machine.view().lookahead(QUEUE).size(0, 8, 1 << 30)
        held = driver.lease(8)
        assert expected == sum(len(one.data) for one in driver.machine.deliveries(held) if one)
