"""How messages ended: what a queue keeps, how long, and how the first id finds it."""

from typing import Any

import pytest

from raftq.queues import versions
from raftq.queues.commands import (
    TOO_EARLY,
    Ack,
    AckWithResults,
    CancelMessage,
    DefineQueue,
    DefineQueueWithOptions,
    DeleteMessage,
    DeleteQueue,
    Enqueue,
    EnqueuePart,
    Expire,
    ExtendAndReport,
    Lease,
    ManageMessages,
    Nack,
    NackWithReason,
    PurgeQueue,
    QueueSettings,
    Redrive,
    Reject,
    Release,
    RequestKey,
    Slots,
    Transact,
)
from raftq.queues.features.queue_options import OPTIONS_TABLE
from raftq.queues.features.results import JOB, OUTCOME
from raftq.queues.replies import Cancelled, Extended, Leased, QueueDefinedWithOptions, Refused, Settled
from raftq.queues.views.view import MessageOutcome
from raftq.replication.commands import Incarnate, SetVersion
from tests.queues.conftest import QUEUE, Driver, blob

DISCARDS_FAILURES = pytest.mark.machine_version(versions.IMPLICIT_DEAD_LETTERS - 1)
DEAD = "default/dead"
KEEP_MS = 60_000


@pytest.fixture
def driver(driver: Driver) -> Driver:
    set_up(driver)
    return driver


def set_up(driver: Driver, settings: QueueSettings = QueueSettings(), **options: int | None) -> Any:  # noqa: B008
    return driver.do(DefineQueueWithOptions(QUEUE, settings, options=options or {"result_ms": KEEP_MS}))


def end(driver: Driver, number: int, priority: int = 0, queue: int = 1) -> MessageOutcome | None:
    return driver.machine.view().outcome((queue, priority, number))


def ack(driver: Driver, results: list[bytes], count: int = 1_000) -> None:
    leased = driver.lease(count)
    slots = list(range(len(results)))
    assert driver.settle(leased, *slots, kind=AckWithResults, results=[results]) == [0] * len(results)


def test_a_queue_keeps_the_results_of_its_messages_for_its_time(driver: Driver) -> None:
    driver.enqueue(b"a", b"b", b"c", b"d")
    ack(driver, [b"1", b"", b'"three"'])
    ended_ms = driver.wall_ms
    driver.restart()
    assert end(driver, 1) == MessageOutcome("acked", ended_ms, b"1", "", None, None)
    assert [one and one.result for one in (end(driver, 2), end(driver, 3), end(driver, 4))] == [b"", b'"three"', None]
    driver.wall_ms += KEEP_MS
    driver.do(Expire())
    assert end(driver, 1) is None
    assert not driver.keys(OUTCOME)


def test_messages_that_are_acked_together_share_a_record_unless_their_results_are_large(driver: Driver) -> None:
    driver.enqueue(*[b"a"] * 1000)
    leased = driver.lease(500)
    driver.settle(leased, *range(500))
    assert len(driver.keys(OUTCOME)) == 1
    ack(driver, [b"%d" % at + b"0" * 1500 for at in range(500)])
    assert len(driver.keys(OUTCOME)) == 251
    assert [end(driver, at).result[:3] for at in (501, 502, 503, 1000)] == [b"000", b"100", b"200", b"499"]  # type: ignore[union-attr]
    assert end(driver, 500) == MessageOutcome("acked", driver.wall_ms, b"", "", None, None)


@pytest.mark.parametrize("way", ["settle", "transaction", "unordered"])
def test_each_way_to_ack_keeps_the_end(driver: Driver, way: str) -> None:
    driver.enqueue(b"a", b"b", b"c")
    if way == "settle":
        driver.lease(settle=True)
        expected = [b"", b"", b""]
    else:
        leased = driver.lease()
        named = [Slots(leased.lease_id, [2]), Slots(leased.lease_id, [1, 0])]
        command = AckWithResults(QUEUE, leased.queue_number, named, results=[[b"3"], [b"2", b"1"]])
        driver.do(Transact("default", [command]) if way == "transaction" else command)
        expected = [b"1", b"2", b"3"]
    assert [one and (one.state, one.result) for one in (end(driver, 1), end(driver, 2), end(driver, 3))] == [
        ("acked", text) for text in expected
    ]


def test_a_queue_without_the_option_keeps_nothing(driver: Driver) -> None:
    assert set_up(driver, result_ms=None) == QueueDefinedWithOptions(
        1, created=False, settings=QueueSettings(), options={}
    )
    driver.enqueue(b"a", b"b")
    ack(driver, [b"1"], 1)
    driver.settle(driver.lease(), 0, kind=Reject)
    assert not driver.keys(OUTCOME)
    assert not driver.machine.take_completed()


def test_options_stay_when_only_settings_change_and_go_with_the_queue(driver: Driver) -> None:
    driver.do(DefineQueue(QUEUE, QueueSettings(lease_ms=5)))
    driver.do(PurgeQueue(QUEUE))
    assert driver.info().options == {"result_ms": KEEP_MS}
    driver.do(DeleteQueue(QUEUE))
    assert not driver.keys(OPTIONS_TABLE)
    driver.enqueue(b"a")
    assert driver.info().options == {}


def test_a_queue_that_is_created_if_it_is_missing_keeps_its_options_if_it_is_there(driver: Driver) -> None:
    create = DefineQueueWithOptions(QUEUE, QueueSettings(), only=[], options={"result_ms": 5_000})
    assert driver.do(create).options == {"result_ms": KEEP_MS}
    driver.do(DeleteQueue(QUEUE))
    assert driver.do(create).options == {"result_ms": 5_000}
    driver.do(DefineQueueWithOptions(QUEUE, QueueSettings(), create=False, only=[], options={"result_ms": 6_000}))
    assert driver.info().options == {"result_ms": 6_000}


@pytest.mark.parametrize("options", [{"result_ms": 999}, {"result_ms": 1 << 40}, {"unheard_of": 1}])
def test_an_option_beyond_its_limits_is_refused(driver: Driver, options: dict[str, int]) -> None:
    reply = set_up(driver, QueueSettings(lease_ms=7), **options)
    assert isinstance(reply, Refused)
    assert driver.info().settings == QueueSettings()


def test_the_partitions_of_a_queue_keep_their_ends(driver: Driver) -> None:
    key = "default/many"
    driver.do(DefineQueueWithOptions(key, QueueSettings(), partitions=3, options={"result_ms": KEEP_MS}))
    driver.do(Enqueue(key, [EnqueuePart(0, None, blob(b"a"))]))
    leased = driver.do(Lease(key, 1))
    driver.do(AckWithResults(key, leased.queue_number, [Slots(leased.lease_id, [0])], results=[[b"7"]]))
    found = end(driver, 1, queue=leased.queue_number)
    assert found is not None
    assert found.result == b"7"
    driver.do(DeleteQueue(key))
    assert driver.keys(OPTIONS_TABLE) == [OPTIONS_TABLE + QUEUE.encode()]


def test_the_first_id_says_why_the_message_is_dead_and_finds_it_after_each_redrive(driver: Driver) -> None:
    set_up(driver, QueueSettings(dead_letter_queue=DEAD, max_failures=1))
    driver.enqueue(b"a", b"b")
    leased = driver.lease()
    driver.settle(leased, 0, 1, kind=NackWithReason, reason="no answer")
    for number in (1, 2):
        assert end(driver, number) == MessageOutcome(
            "dead", driver.wall_ms, b"", "max_failures", "no answer", (DEAD, 0, number)
        )
    driver.do(ManageMessages(DEAD, "redrive", [(driver.info(DEAD).number, 0, 1)]))
    driver.do(Redrive(DEAD))
    driver.do(Expire())
    assert [one and (one.state, one.position) for one in (end(driver, 1), end(driver, 2))] == [
        ("moved", (QUEUE, 0, 3)),
        ("moved", (QUEUE, 0, 4)),
    ]
    driver.settle(driver.lease(1), 0, kind=Reject, reason="bad")
    found = end(driver, 1)
    assert found is not None
    assert (found.state, found.reason, found.position) == ("dead", "rejected: bad", (DEAD, 0, 3))
    driver.do(Redrive(DEAD))
    driver.wall_ms += 9
    driver.do(Expire())
    ack(driver, [b'"b"', b'"a"'])
    assert end(driver, 1) == MessageOutcome("acked", driver.wall_ms, b'"a"', "", None, None)
    assert end(driver, 2) == MessageOutcome("acked", driver.wall_ms, b'"b"', "", None, None)
    assert not driver.keys(JOB)


def test_the_end_is_kept_while_the_dead_letter_lives(driver: Driver) -> None:
    set_up(driver, QueueSettings(dead_letter_queue=DEAD, max_failures=1))
    driver.enqueue(b"a")
    driver.settle(driver.lease(), 0, kind=Nack)
    for _ in range(3):
        driver.wall_ms += KEEP_MS
        driver.do(Expire())
    assert end(driver, 1) is not None
    driver.do(DeleteMessage(DEAD, driver.info(DEAD).number, 0, 1))
    driver.wall_ms += KEEP_MS
    driver.do(Expire())
    assert end(driver, 1) is None


def test_a_purge_of_the_dead_letters_leaves_the_reason(driver: Driver) -> None:
    set_up(driver, QueueSettings(dead_letter_queue=DEAD, max_failures=1))
    driver.enqueue(b"a")
    driver.settle(driver.lease(), 0, kind=Nack)
    driver.do(PurgeQueue(DEAD))
    found = end(driver, 1)
    assert found is not None
    assert (found.state, found.position) == ("dead", None)


def test_a_redriven_message_that_was_purged_has_no_end(driver: Driver) -> None:
    driver.do(DefineQueue("default/other", QueueSettings()))
    set_up(driver, QueueSettings(dead_letter_queue=DEAD, max_failures=1))
    driver.enqueue(b"a")
    driver.settle(driver.lease(), 0, kind=Nack)
    driver.do(Redrive(DEAD, "default/other"))
    driver.do(Expire())
    found = end(driver, 1)
    assert found is not None
    assert found.position == ("default/other", 0, 1)
    driver.do(PurgeQueue("default/other"))
    assert end(driver, 1) is None


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("way", "reason"),
    [
        pytest.param("failures", "max_failures", marks=DISCARDS_FAILURES),
        ("retention", "retention"),
        ("delete", "deleted"),
        ("manage", "deleted"),
        ("cancel", "cancelled"),
        ("replace", "replaced"),
        ("replace leased", "replaced"),
    ],
)
def test_a_message_without_a_dead_letter_says_why_it_is_gone(driver: Driver, way: str, reason: str) -> None:
    driver.do(Enqueue(QUEUE, [EnqueuePart(0, 0, blob(b"a"), replace_keys=["k"])]))
    if way == "failures":
        set_up(driver, QueueSettings(max_failures=1))
        driver.settle(driver.lease(), 0, kind=Nack)
    elif way == "retention":
        set_up(driver, QueueSettings(retention_ms=1))
        driver.wall_ms += 9
        driver.do(Expire())
    elif way == "delete":
        driver.do(DeleteMessage(QUEUE, 1, 0, 1))
    elif way == "manage":
        driver.do(ManageMessages(QUEUE, "delete", [(1, 0, 1)]))
    elif way == "cancel":
        assert driver.do(CancelMessage(QUEUE, 1, 0, 1)) == Cancelled(leased=False)
    else:
        leased = driver.lease() if way == "replace leased" else None
        driver.do(Enqueue(QUEUE, [EnqueuePart(0, 0, blob(b"b"), replace_keys=["k"])]))
        if leased is not None:
            driver.settle(leased, 0, kind=Release)
    assert end(driver, 1) == MessageOutcome("dead", driver.wall_ms, b"", reason, None, None)


@pytest.mark.parametrize("kind", [Nack, Release, Reject, Expire, Incarnate])
def test_a_cancelled_message_never_comes_again_however_its_lease_ends(driver: Driver, kind: Any) -> None:
    set_up(driver, QueueSettings(dead_letter_queue=DEAD, max_failures=1))
    driver.enqueue(b"a", b"b", b"c")
    leased = driver.lease(lease_ms=500)
    assert driver.do(CancelMessage(QUEUE, 1, 0, 2)) == Cancelled(leased=True)
    if kind is Expire:
        driver.lease_ms += 500
        driver.do(Expire())
    elif kind is Incarnate:
        driver.do(Incarnate())
    else:
        driver.settle(leased, 0, 1, 2, kind=kind)
    assert end(driver, 2) == MessageOutcome("dead", driver.wall_ms, b"", "cancelled", None, None)
    left = [driver.info(key) for key in (QUEUE, DEAD)]
    assert sum(info.ready for info in left if info) == 2
    assert driver.info().removed == 1


@pytest.mark.parametrize("removal", ["cancelled", "replaced"])
def test_the_last_error_of_a_message_that_never_comes_again_is_kept(driver: Driver, removal: str) -> None:
    driver.do(Enqueue(QUEUE, [EnqueuePart(0, 0, blob(b"a"), replace_keys=["k"])]))
    leased = driver.lease()
    if removal == "cancelled":
        driver.do(CancelMessage(QUEUE, 1, 0, 1))
    else:
        driver.do(Enqueue(QUEUE, [EnqueuePart(0, 0, blob(b"b"), replace_keys=["k"])]))
    driver.settle(leased, 0, kind=NackWithReason, reason="stopped half way")
    assert end(driver, 1) == MessageOutcome("dead", driver.wall_ms, b"", removal, "stopped half way", None)


def test_a_redriven_message_keeps_its_last_error_when_it_dies_without_work(driver: Driver) -> None:
    set_up(driver, QueueSettings(dead_letter_queue=DEAD, max_failures=1))
    driver.enqueue(b"a")
    driver.settle(driver.lease(), 0, kind=NackWithReason, reason="no answer")
    driver.do(Redrive(DEAD))
    driver.do(Expire())
    driver.do(DeleteMessage(QUEUE, 1, 0, 2))
    assert end(driver, 1) == MessageOutcome("dead", driver.wall_ms, b"", "deleted", "no answer", None)


def test_the_first_id_finds_a_message_that_was_moved_without_being_dead(driver: Driver) -> None:
    driver.do(DefineQueue("default/other", QueueSettings()))
    driver.enqueue(b"a", b"b")
    driver.do(ManageMessages(QUEUE, "redrive", [(1, 0, 2)], "default/other"))
    driver.do(Redrive(QUEUE, "default/other"))
    driver.do(Expire())
    assert [one and one.position for one in (end(driver, 1), end(driver, 2))] == [
        ("default/other", 0, 2),
        ("default/other", 0, 1),
    ]
    leased = driver.do(Lease("default/other", 2))
    named = "default/other", leased.queue_number, [Slots(leased.lease_id, [0, 1])]
    driver.do(AckWithResults(*named, results=[[b"2", b"1"]]))
    assert [one and (one.state, one.result) for one in (end(driver, 1), end(driver, 2))] == [
        ("acked", b"1"),
        ("acked", b"2"),
    ]


@pytest.mark.parametrize("way", ["ack", "delete"])
def test_a_dead_letter_queue_keeps_ends_under_its_own_ids_too(driver: Driver, way: str) -> None:
    set_up(driver, QueueSettings(dead_letter_queue=DEAD, max_failures=1))
    driver.do(DefineQueueWithOptions(DEAD, QueueSettings(), options={"result_ms": KEEP_MS}))
    driver.enqueue(b"a")
    driver.settle(driver.lease(), 0, kind=Nack)
    dead = driver.info(DEAD).number
    driver.do(Lease(DEAD, 1, settle=True) if way == "ack" else DeleteMessage(DEAD, dead, 0, 1))
    found = end(driver, 1)
    assert found is not None
    assert found.state == "dead"
    assert end(driver, 1, queue=dead).state == ("acked" if way == "ack" else "dead")


def test_an_end_is_gone_after_its_time_also_before_its_record_is(driver: Driver) -> None:
    driver.enqueue(b"a", b"b")
    ack(driver, [b"1"])
    driver.wall_ms += KEEP_MS
    driver.enqueue(b"c")
    assert driver.keys(OUTCOME)
    assert end(driver, 1) is None


def test_delayed_messages_do_not_wait_until_ends_are_forgotten(driver: Driver) -> None:
    for _ in range(20):
        driver.enqueue(b"a")
        ack(driver, [b"1"])
    driver.wall_ms += 1
    driver.enqueue(b"later", delay_ms=KEEP_MS)
    driver.wall_ms += KEEP_MS
    assert driver.do(Expire(10)).more
    assert driver.info().ready == 1
    assert len(driver.keys(OUTCOME)) == 15


def test_a_step_forgets_fewer_ends_with_large_results(driver: Driver) -> None:
    driver.enqueue(*[b"a"] * 20)
    ack(driver, [b'"%s"' % (b"r" * 64_000)] * 20)
    driver.wall_ms += KEEP_MS
    driver.do(Expire(100))
    assert 10 < len(driver.keys(OUTCOME)) < 20


@DISCARDS_FAILURES
@pytest.mark.parametrize("kind", [Nack, Reject])
def test_messages_that_die_together_share_a_record(driver: Driver, kind: Any) -> None:
    set_up(driver, QueueSettings(max_failures=1))
    driver.enqueue(*[b"a"] * 1000)
    leased = driver.lease()
    driver.settle(leased, 1, kind=NackWithReason, reason="no answer")
    driver.settle(leased, *[at for at in range(1000) if at != 1], kind=kind)
    assert len(driver.keys(OUTCOME)) == 3
    found = [end(driver, number) for number in (1, 2, 3, 1000)]
    assert [one and one.nack_reason for one in found] == [None, "no answer", None, None]


def test_large_results_need_room_like_messages() -> None:
    named = QUEUE, 1, [Slots(1, list(range(1_000)))]
    small = AckWithResults(*named, results=[[b"12345678"] * 1_000])
    large = AckWithResults(QUEUE, 1, [Slots(1, [0])], results=[[b"1" * 60_000]])
    assert [one.needs_disk_space() for one in (small, large)] == [False, True]
    assert [Transact("default", [one]).needs_disk_space() for one in (small, large)] == [False, True]


@pytest.mark.slow
def test_old_dead_letters_are_rarely_looked_at(driver: Driver) -> None:
    """A short-lived result must not cost a step every minute for each dead letter."""
    set_up(driver, QueueSettings(dead_letter_queue=DEAD, max_failures=1), result_ms=1_000)
    driver.enqueue(b"a")
    driver.settle(driver.lease(), 0, kind=Nack)
    looks = 0
    for _ in range(24 * 60):
        driver.wall_ms += 60_000
        looks += driver.do(Expire()).records_removed
    assert looks <= 12
    assert end(driver, 1) is not None


def test_an_ack_comes_before_a_cancellation(driver: Driver) -> None:
    driver.enqueue(b"a")
    leased = driver.lease()
    driver.do(CancelMessage(QUEUE, 1, 0, 1))
    driver.settle(leased, 0, kind=Ack)
    assert end(driver, 1) == MessageOutcome("acked", driver.wall_ms, b"", "", None, None)
    reply = driver.do(CancelMessage(QUEUE, 1, 0, 1))
    assert isinstance(reply, Refused)
    assert reply.reason == "unknown_message"


def test_an_extension_reports_progress_and_learns_of_cancelled_messages(driver: Driver) -> None:
    set_up(driver, result_ms=None)
    driver.enqueue(b"a", b"b", b"c")
    leased = driver.lease()
    named = QUEUE, 1, [Slots(leased.lease_id, [2, 1, 7])]
    assert driver.do(ExtendAndReport(*named)) == Extended([bytes([0, 0, 1])], driver.wall_ms + 30_000)
    driver.do(ExtendAndReport(*named, progress=b'{"done":5}'))
    driver.do(CancelMessage(QUEUE, 1, 0, 3))
    reply = driver.do(ExtendAndReport(*named, progress=b""))
    assert reply == Extended([bytes([0, 0, 1])], driver.wall_ms + 30_000, [bytes([1, 0, 0])])
    view = driver.machine.view()
    jobs = [view.job((1, 0, number)) for number in (1, 2, 3)]
    assert [job and (job.progress, job.cancelled) for job in jobs] == [
        None,
        (b'{"done":5}', False),
        (b'{"done":5}', True),
    ]
    driver.settle(leased, 0, 1, 2)
    assert not driver.keys(JOB)


def report(driver: Driver, leased: Leased, *slots: int) -> None:
    driver.do(ExtendAndReport(QUEUE, leased.queue_number, [Slots(leased.lease_id, list(slots))], progress=b"5"))


def progress(driver: Driver, leased: Leased) -> list[bytes | None]:
    return [one and one.progress for one in driver.machine.deliveries(leased)]


@pytest.mark.parametrize("ends", [Nack, Release, Expire, Incarnate])
def test_the_next_attempt_gets_the_progress_however_the_last_one_ended(driver: Driver, ends: type) -> None:
    driver.enqueue(b"a", b"b", b"c", b"d")
    leased = driver.lease(3)
    report(driver, leased, 1)
    if ends in (Nack, Release):
        driver.settle(leased, 0, 1, 2, kind=ends)
    else:
        driver.lease_ms += 30_000
        driver.do(ends())
    driver.restart()
    again = driver.lease(request=RequestKey("again", 60_000))
    assert progress(driver, again) == [b"", b"5", b"", b""]
    driver.settle(again, 0)
    again = driver.lease(request=RequestKey("again", 60_000))
    assert progress(driver, again) == [None, b"5", b"", b""]


@pytest.mark.parametrize("result_ms", [KEEP_MS, None])
@pytest.mark.parametrize(("version", "kept"), [(9, b""), (10, b"5")])
@pytest.mark.machine_version(1)
def test_a_dead_letter_and_its_redrive_keep_the_progress_from_version_10_on(
    driver: Driver, result_ms: int | None, version: int, kept: bytes
) -> None:
    driver.do(SetVersion(version))
    set_up(driver, QueueSettings(dead_letter_queue=DEAD), result_ms=result_ms)
    driver.enqueue(b"a", b"b")
    leased = driver.lease()
    report(driver, leased, 1)
    driver.settle(leased, 0, 1, kind=Reject)
    assert progress(driver, driver.do(Lease(DEAD, 2, 1))) == [b"", kept]
    driver.lease_ms += 1
    driver.do(Expire())
    driver.do(Redrive(DEAD))
    driver.do(Expire())
    assert progress(driver, driver.lease()) == [b"", kept]


def test_the_engine_learns_which_messages_have_ended(driver: Driver) -> None:
    driver.enqueue(b"a", b"b", b"c")
    driver.settle(driver.lease(), 0, 1)
    assert driver.machine.take_completed() == [((1, 0, 1), 2)]
    assert driver.machine.take_completed() == []


@pytest.mark.machine_version(8)
def test_jobs_need_version_9() -> None:
    driver = Driver()
    driver.enqueue(b"a")
    leased = driver.lease()
    named = QUEUE, 1, [Slots(leased.lease_id, [0])]
    for command in (
        DefineQueueWithOptions(QUEUE, QueueSettings(), options={"result_ms": KEEP_MS}),
        ExtendAndReport(*named),
        AckWithResults(*named, results=[[b"1"]]),
        CancelMessage(QUEUE, 1, 0, 1),
    ):
        assert driver.do(command) == Refused("conflict", TOO_EARLY)
    assert isinstance(driver.do(Ack(*named)), Settled)
