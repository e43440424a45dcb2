"""With `strict_order`, a group stops at a failure, and continues only when the job returns or is skipped."""

from random import Random
from typing import Any

import msgspec
import pytest
from msgspec.structs import replace

from raftq.queues import commands as c
from raftq.queues import message_format, records, versions
from raftq.queues.features.groups import strict_order
from raftq.queues.features.groups.stops import PLACE, STOP, STOPPED_GROUP
from raftq.queues.features.message_ttl import Expires
from raftq.queues.replies import NO_TARGET, Leased, Refused
from raftq.replication.commands import Void
from tests.queues.conftest import QUEUE, Driver

DEAD, OTHER = f"{QUEUE}.dead", "default/other"


def define(driver: Driver, strict: int | None = 1, queue: str = QUEUE, fair: int | None = None, **settings: Any) -> Any:
    options = {"strict_order": strict, "fair": fair}
    return driver.do(c.DefineQueueWithOptions(queue, c.QueueSettings(**settings), options=options))


def part(body: bytes, group: bytes = b"ada", **fields: Any) -> c.EnqueuePart:
    blob = message_format.pack([message_format.pack_message(body, group=group)])
    return replace(c.EnqueuePart(0, None, blob), **fields)


def encoded(option: c.MessageOption) -> msgspec.Raw:
    return msgspec.Raw(records.encode(option))


def send(driver: Driver, *bodies: bytes, group: bytes = b"ada", expires_ms: int | None = None) -> None:
    options = [] if expires_ms is None else [c.AppliedOption(encoded(Expires(expires_ms)))]
    for body in bodies:
        driver.do(c.EnqueueWithOptions(QUEUE, [part(body, group)], options=options))


def fail_next(driver: Driver) -> bytes:
    leased = driver.lease(1)
    [body] = driver.bodies(leased)
    driver.settle(leased, 0, kind=c.Reject)
    return body


def drain(driver: Driver, queue: str = QUEUE) -> list[bytes]:
    bodies = []
    while (leased := driver.do(c.Lease(queue, 9, settle=True))).ranges:
        bodies += driver.bodies(leased)
    return bodies


def positions(driver: Driver, queue: str = DEAD) -> list[tuple[int, int, int]]:
    info = driver.info(queue)
    found = [] if info is None else driver.machine.view().peek(queue, "any", 99)[0]
    return [(info.number, message.priority, message.number) for message in found]


def redrive(driver: Driver, *indexes: int, target: str | None = None) -> None:
    letters = positions(driver)
    driver.do(c.ManageMessages(DEAD, "redrive", [letters[index] for index in indexes or [0]], target))


def edit(driver: Driver, queue: str, body: bytes, group: bytes = b"ada", priority: int = 0) -> Any:
    content = message_format.pack_message(body, group=group)
    return driver.do(c.EditMessage(queue, *positions(driver, queue)[0], QUEUE, content, priority))


def wait(driver: Driver, ms: int) -> None:
    driver.wall_ms += ms
    driver.lease_ms += ms
    driver.do(c.Expire())


@pytest.fixture
def stopped(driver: Driver) -> Driver:
    """The group has stopped at job 1, and the jobs 2 and 3 wait."""
    define(driver)
    send(driver, b"1", b"2", b"3")
    fail_next(driver)
    return driver


@pytest.mark.sweep
@pytest.mark.parametrize("way", ["reject", "nack", "lease expiry", "expiry", "discard"])
def test_each_kind_of_failure_stops_only_its_group(driver: Driver, way: str) -> None:
    define(driver, max_failures=1, dead_letter_queue=None if way == "discard" else DEAD)
    send(driver, b"1", expires_ms=500)
    send(driver, b"2")
    if way in ("reject", "nack"):
        driver.settle(driver.lease(), 0, kind=c.Reject if way == "reject" else c.Nack)
    else:
        if way == "lease expiry":
            driver.lease(lease_ms=100)
        wait(driver, 100 if way == "lease expiry" else 500)
    assert QUEUE not in [effect.queue for effect in driver.effects]

    driver.restart()
    send(driver, b"other", group=b"bob")
    assert drain(driver) == [b"other"]


@pytest.mark.parametrize("limit", [1, 2])
def test_a_limit_alone_continues_after_a_dead_letter(driver: Driver, limit: int) -> None:
    define(driver, None, max_leased_per_group=limit)
    send(driver, b"1", b"2")
    fail_next(driver)
    redrive(driver)
    driver.do(c.Enqueue(QUEUE, [part(b"urgent", priority=9)]))
    assert drain(driver) == [b"urgent", b"2", b"1"]


@pytest.mark.parametrize("fair", [None, 1])
def test_a_failed_job_keeps_its_place_through_a_retry_and_an_edit(driver: Driver, fair: int | None) -> None:
    define(driver, fair=fair)
    send(driver, b"1", b"2")
    fail_next(driver)
    redrive(driver)
    assert [(effect.queue, effect.ready) for effect in driver.effects] == [(QUEUE, 1)]

    driver.settle(driver.lease(groups=["ada"]), 0, kind=c.Nack, delay_ms=100)
    driver.restart()
    wait(driver, 100)
    assert fail_next(driver) == b"1"

    edit(driver, DEAD, b"1, corrected")
    assert drain(driver) == [b"1, corrected", b"2"]
    assert [driver.keys(table) for table in (STOP, STOPPED_GROUP, PLACE)] == [[], [], []]


@pytest.mark.sweep
@pytest.mark.parametrize("event", ["delete", "purge", "ack", "elsewhere", "other group", "resume", "switch off"])
def test_only_a_return_or_a_skip_removes_a_stop(stopped: Driver, event: str) -> None:
    define(stopped, queue=OTHER)
    {
        "delete": lambda: stopped.do(c.DeleteMessage(DEAD, *positions(stopped)[0])),
        "purge": lambda: stopped.do(c.PurgeQueue(DEAD)),
        "ack": lambda: drain(stopped, DEAD),
        "elsewhere": lambda: redrive(stopped, target=OTHER),
        "other group": lambda: (edit(stopped, DEAD, b"1", group=b"bob"), drain(stopped)),
        "resume": lambda: stopped.do(c.PauseGroup(QUEUE, "ada", "resume")),
        "switch off": lambda: define(stopped, None, max_leased_per_group=2),
    }[event]()
    assert drain(stopped) == []

    stopped.do(c.SkipFailed(QUEUE, "ada"))
    assert [effect.queue for effect in stopped.effects] == [QUEUE]
    assert drain(stopped) == [b"2", b"3"]


def test_a_stop_survives_a_purge_but_not_a_deletion(stopped: Driver) -> None:
    stopped.do(c.PurgeQueue(QUEUE))
    wait(stopped, 1)
    send(stopped, b"4")
    assert drain(stopped) == []

    redrive(stopped)
    assert fail_next(stopped) == b"1"
    stopped.do(c.DeleteQueue(QUEUE))
    define(stopped)
    send(stopped, b"5")
    assert drain(stopped) == [b"5"]


def test_a_skipped_job_returns_at_the_end_and_lifts_no_other_stop(stopped: Driver) -> None:
    stopped.do(c.SkipFailed(QUEUE, "ada"))
    fail_next(stopped)
    redrive(stopped)
    assert drain(stopped) == []
    redrive(stopped)
    assert drain(stopped) == [b"2", b"3", b"1"]


def test_many_stops_are_skipped_in_steps(stopped: Driver, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(strict_order, "SKIPPED_MAX", 2)
    send(stopped, b"4", b"5", expires_ms=1)
    wait(stopped, 1)
    assert stopped.do(c.SkipFailed(QUEUE, "ada")).has_more
    assert drain(stopped) == []
    assert not stopped.do(c.SkipFailed(QUEUE, "ada")).has_more
    assert drain(stopped) == [b"2", b"3"]


def test_a_cancelled_job_leaves_no_stop_even_if_it_then_fails(driver: Driver) -> None:
    define(driver)
    send(driver, b"1", b"2", b"3")
    leased = driver.lease()
    for position in positions(driver, QUEUE)[:2]:
        driver.do(c.CancelMessage(QUEUE, *position))
    assert drain(driver) == []
    driver.settle(leased, 0, kind=c.Reject)
    assert drain(driver) == [b"3"]


def test_a_lease_of_whole_groups_takes_one_message_of_a_strict_group(driver: Driver) -> None:
    define(driver)
    send(driver, b"1", b"2")
    assert driver.bodies(driver.do(c.LeaseGroups(QUEUE, 9))) == [b"1"]


def ways_to_send(message: c.EnqueuePart) -> list[Any]:
    step = c.FollowUp(QUEUE, message)
    second_step = c.FollowUp(OTHER, part(b"first"), [encoded(c.InBatch(None, [step]))])
    chain = c.AppliedOption(encoded(c.InBatch(None, [second_step])))
    with_steps = [c.EnqueueWithOptions(OTHER, [part(b"0")], options=[chain]), c.CreateBatch("default/b", [step], 9, 9)]
    return [
        c.Enqueue(QUEUE, [part(b"plain"), message]),
        c.Transact("default", [c.Enqueue(QUEUE, [message])]),
        c.Publish("default/topic", [message]),
        c.DefineSchedule("default/s", c.Schedule(None, "UTC", 100, QUEUE, None, message), 1),
        *([] if message.replace_keys else with_steps),
    ]


@pytest.mark.parametrize("fields", [{"priority": 1}, {"delay_ms": 1}, {"replace_keys": ["key"]}], ids=str)
@pytest.mark.parametrize("group", [b"ada", b""])
def test_what_changes_the_order_is_refused_only_in_a_group(driver: Driver, fields: Any, group: bytes) -> None:
    define(driver)
    driver.together(c.DefineTopic("default/topic"), c.Subscribe("default/topic", QUEUE))
    for command in ways_to_send(part(b"1", group, **fields)):
        reply = driver.do(command)
        [outcome] = getattr(reply, "failures", None) or [reply]
        assert ("has strict_order" in getattr(outcome, "detail", "")) == bool(group), command
    assert bool(positions(driver, QUEUE)) == (not group)


def test_a_step_that_was_accepted_earlier_is_still_sent(driver: Driver) -> None:
    chain = c.AppliedOption(encoded(c.InBatch(None, [c.FollowUp(QUEUE, part(b"step", priority=5))])))
    driver.do(c.EnqueueWithOptions(OTHER, [part(b"0")], options=[chain]))
    define(driver)
    drain(driver, OTHER)
    assert drain(driver) == [b"step"]


def test_no_edit_changes_the_order(stopped: Driver) -> None:
    assert edit(stopped, QUEUE, b"2, later").reason == "conflict"
    assert edit(stopped, DEAD, b"1, urgent", priority=1).reason == "invalid"
    redrive(stopped)
    assert drain(stopped) == [b"1", b"2", b"3"]


def test_only_a_retry_can_be_postponed(driver: Driver) -> None:
    define(driver, None, max_leased_per_group=1)
    send(driver, b"retry")
    driver.do(c.Enqueue(QUEUE, [part(b"accepted earlier", delay_ms=100)]))
    driver.settle(driver.lease(), 0, kind=c.Nack, delay_ms=100)
    define(driver)
    replies = [driver.do(c.RescheduleMessage(QUEUE, at, QUEUE, at, 500)) for at in positions(driver, QUEUE)]
    assert [isinstance(reply, Refused) for reply in replies] == [False, True]


@pytest.mark.parametrize("settings", [{"max_leased_per_group": 2}, {"delay_ms": 1}], ids=str)
def test_settings_that_change_the_order_are_refused(driver: Driver, settings: Any) -> None:
    assert "strict_order" in define(driver, **settings).detail
    define(driver)
    assert "strict_order" in driver.do(c.DefineQueue(QUEUE, c.QueueSettings(**settings), only=[*settings])).detail


def test_the_option_waits_for_its_version() -> None:
    assert define(Driver(versions.STRICT_ORDER - 1)).reason == "conflict"


@pytest.mark.parametrize("has_returned", [False, True])
def test_no_job_leaves_the_queue_while_its_group_waits_for_a_failed_job(stopped: Driver, has_returned: bool) -> None:
    define(stopped, queue=OTHER)
    if has_returned:
        redrive(stopped)

    assert "the group ada of jobs" in stopped.do(c.MoveMessages(QUEUE, OTHER)).detail
    assert stopped.do(c.ManageMessages(QUEUE, "redrive", positions(stopped, QUEUE)[:1], OTHER)).results[0] == NO_TARGET
    stopped.do(c.Redrive(QUEUE, OTHER))
    wait(stopped, 1)
    assert positions(stopped, OTHER) == []


@pytest.mark.parametrize(("strict", "duration_ms", "may_move"), [(1, None, False), (1, 500, True), (None, None, True)])
def test_only_an_untimed_pause_in_a_strict_queue_refuses_a_move(
    driver: Driver, strict: int | None, duration_ms: int | None, may_move: bool
) -> None:
    define(driver, strict, max_leased_per_group=1)
    send(driver, b"1")
    driver.do(c.PauseGroup(QUEUE, "ada", "pause", duration_ms))
    assert isinstance(driver.do(c.MoveMessages(QUEUE, OTHER)), Refused) != may_move

    driver.do(c.PauseGroup(QUEUE, "ada", "resume"))
    assert driver.do(c.MoveMessages(QUEUE, OTHER)).done
    if strict is None:  # the pause has moved with the message
        assert drain(driver, OTHER) == []
        driver.do(c.PauseGroup(OTHER, "ada", "resume"))
    assert drain(driver, OTHER) == [b"1"]


@pytest.mark.parametrize("by_ids", [False, True])
@pytest.mark.parametrize("strict", [1, None])
def test_a_redrive_takes_no_job_out_of_a_strict_group(driver: Driver, strict: int | None, by_ids: bool) -> None:
    define(driver, strict, max_leased_per_group=1)
    define(driver, queue=OTHER)
    send(driver, b"1", b"2")
    driver.lease(1)
    send(driver, b"free", group=b"")

    driver.do(
        c.ManageMessages(QUEUE, "redrive", positions(driver, QUEUE), OTHER) if by_ids else c.Redrive(QUEUE, OTHER)
    )
    wait(driver, 1)
    assert drain(driver, OTHER) == ([b"free"] if strict else [b"2", b"free"])


def test_a_dead_letter_returns_from_a_strict_dead_letter_queue(driver: Driver) -> None:
    define(driver, queue=DEAD)
    define(driver, dead_letter_queue=DEAD)
    send(driver, b"1", b"2")
    fail_next(driver)

    redrive(driver)
    assert drain(driver) == [b"1", b"2"]


def test_a_stopped_group_leaves_a_quarantined_queue_paused(stopped: Driver) -> None:
    send(stopped, b"other", group=b"bob")
    stopped.do(c.DefineQueue("default/plain", c.QueueSettings()))
    stopped.do(Void(stopped.index, f"queue {QUEUE}", "KeyError", ""))
    assert "cannot pause a group" in stopped.do(c.MoveMessages(QUEUE, "default/plain")).detail

    assert stopped.do(c.MoveMessages(QUEUE, OTHER)).done
    assert drain(stopped, OTHER) == [b"other"]
    stopped.do(c.PauseGroup(OTHER, "ada", "resume"))
    assert drain(stopped, OTHER) == [b"2", b"3"]


@pytest.mark.sweep
def test_stopped_groups_cause_no_scan_in_the_other_groups(driver: Driver, monkeypatch: pytest.MonkeyPatch) -> None:
    def scans_of_two_jobs() -> int:
        scans = []
        with monkeypatch.context() as patch:
            patch.setattr("tests.queues.conftest.table_audit.check", lambda _: None)
            keys = type(driver.txn).keys
            patch.setattr(type(driver.txn), "keys", lambda *args, **named: scans.append(args) or keys(*args, **named))
            send(driver, b"1", b"2", group=b"bob")
            drain(driver)
        return len(scans)

    define(driver)
    scans_of_two_jobs()  # fills the caches
    before = scans_of_two_jobs()
    for number in range(20):
        send(driver, b"failed", b"behind", group=b"%d" % number)
        fail_next(driver)
    scans_of_two_jobs()
    assert scans_of_two_jobs() <= before


def test_a_job_looks_its_group_up_once_among_the_stopped_groups(
    stopped: Driver, monkeypatch: pytest.MonkeyPatch
) -> None:
    read = []
    get = type(stopped.txn).get
    monkeypatch.setattr("tests.queues.conftest.table_audit.check", lambda _: None)
    monkeypatch.setattr(type(stopped.txn), "get", lambda txn, key: read.append(key) or get(txn, key))

    send(stopped, b"healthy", group=b"bob")

    assert drain(stopped) == [b"healthy"]
    assert sum(key.startswith(STOPPED_GROUP) for key in read) == 1


@pytest.mark.sweep
@pytest.mark.parametrize("seed", range(8))
def test_no_job_starts_before_each_earlier_one_has_succeeded(driver: Driver, seed: int) -> None:
    random = Random(seed)
    define(driver, fair=random.choice([None, 1]), max_failures=2, dead_letter_queue=DEAD)
    unfinished: dict[bytes, list[bytes]] = {b"a": [], b"b": []}

    def work(kind: type, **options: Any) -> Leased:
        leased = driver.do(random.choice([c.Lease, c.LeaseGroups])(QUEUE, 9, 50))
        for slot, body in enumerate(driver.bodies(leased) if leased.ranges else []):
            assert body == unfinished[body[:1]][0]
            if kind is not c.Expire:
                driver.settle(leased, slot, kind=kind, **options)
            if kind is c.Ack:
                unfinished[body[:1]].remove(body)
        return leased

    for number in range(70):
        action = random.choice(["send", "send", "work", "work", "redrive", "wait"])
        if action == "send":
            group = random.choice([*unfinished])
            unfinished[group].append(b"%b%d" % (group, number))
            send(driver, unfinished[group][-1], group=group, expires_ms=random.choice([None, None, 70]))
        elif action == "work":
            kind = random.choice([c.Ack, c.Reject, c.Nack, c.Expire])
            work(kind, **({"delay_ms": 30} if kind is c.Nack else {}))
        elif action == "wait":
            wait(driver, 40)
            driver.restart()
        elif letters := positions(driver):
            redrive(driver, random.randrange(len(letters)))

    for _ in range(sum(map(len, unfinished.values())) + 3):
        wait(driver, 100)
        driver.do(c.ManageMessages(DEAD, "redrive", positions(driver)))
        work(c.Ack)
    assert unfinished == {b"a": [], b"b": []}
