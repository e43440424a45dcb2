"""Batches of messages: what counts as a part, how a part ends, and what follows."""

import pytest

from raftq.queues import message_format
from raftq.queues.commands import (
    Ack,
    AckDroppedResults,
    AckWithResults,
    AppliedOption,
    CancelMessage,
    CloseBatch,
    DefineQueue,
    DeleteMessage,
    DeleteQueue,
    Enqueue,
    EnqueuePart,
    EnqueueWithOptions,
    Expire,
    FollowUp,
    InBatch,
    Lease,
    Nack,
    PurgeQueue,
    QueueSettings,
    Redrive,
    Reject,
    RequestKey,
    Slots,
    Transact,
)
from raftq.queues.features.batches import batch_reads, follow_up_backlog
from raftq.queues.features.batches.batches import BATCH, BATCH_NAME, BATCH_RETENTION_MS, DEAD_PARTS, PART_RESULTS, PARTS
from raftq.queues.features.batches.commands import CHAIN_MAX, THEN_BYTES_MAX
from raftq.queues.features.batches.follow_ups import SendCondition
from raftq.queues.replies import QueueReady, Refused
from tests.queues.conftest import QUEUE, Driver, blob
from tests.queues.features.batches.batches_helpers import (
    HOUR_MS,
    NAME,
    NEXT,
    ack,
    close,
    counts,
    create,
    enqueue,
    later,
    raw,
    sent,
    state,
)


def test_the_last_ack_sends_what_follows(driver: Driver) -> None:
    create(driver, later(b"7"), later(b"8"))
    enqueue(driver, b"1", b"2")
    enqueue(driver, b"3")
    close(driver)
    ack(driver, 2)
    assert sent(driver) == []
    driver.restart()
    ack(driver, 1)
    assert driver.effects == [QueueReady(NEXT, 2)]
    told = {"batch": "import", **counts(acked=3)}
    assert sent(driver) == [(b"7", told), (b"8", told)]
    assert (state(driver).state, state(driver).parts, state(driver).left) == ("done", 3, 0)
    assert not driver.keys(PARTS)


def ack_chains(driver: Driver, *bodies: bytes) -> None:
    """Ack messages that are each followed by one with its result as the body."""
    enqueue(driver, *bodies, option=InBatch(None, [later(takes_result=True)]))
    ack(driver, results=list(bodies))


def test_an_ack_that_ends_many_batches_leaves_the_rest_to_steps_in_order(
    driver: Driver, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(follow_up_backlog, "FOLLOW_UPS_PER_ENTRY_MAX", 2)
    ack_chains(driver, b"1", b"2", b"3", b"4", b"5")
    assert [body for body, _ in sent(driver)] == [b"1", b"2"]
    assert driver.machine.next_due()[1] == driver.wall_ms
    driver.restart()
    ack_chains(driver, b"6")
    assert [body for body, _ in sent(driver)] == [b"1", b"2", b"3"]
    assert driver.do(Expire(2 * follow_up_backlog.FOLLOW_UP_COST)).more
    assert driver.effects == [QueueReady(NEXT, 5)]
    assert not driver.do(Expire()).more
    assert sent(driver) == [(b"%d" % number, counts(acked=1)) for number in range(1, 7)]
    assert not driver.keys(follow_up_backlog.BACKLOG)


def test_the_acks_of_one_entry_share_the_limit(driver: Driver, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(follow_up_backlog, "FOLLOW_UPS_PER_ENTRY_MAX", 2)
    enqueue(driver, b"1", b"2", b"3", option=InBatch(None, [later(b"7")]))
    leased = driver.lease()
    driver.together(*[Ack(QUEUE, leased.queue_number, [Slots(leased.lease_id, [slot])]) for slot in range(3)])
    assert len(sent(driver)) == 2
    driver.do(Expire())
    assert len(sent(driver)) == 3


def test_a_batch_waits_for_a_part_that_is_in_the_backlog(driver: Driver, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(follow_up_backlog, "FOLLOW_UPS_PER_ENTRY_MAX", 1)
    create(driver)
    enqueue(driver, b"1", b"2", option=InBatch(None, [later(b"7", InBatch(NAME))]))
    close(driver)
    ack(driver)
    ack(driver, queue=NEXT)
    assert (state(driver).state, state(driver).left) == ("closed", 1)
    driver.do(Expire())
    ack(driver, queue=NEXT)
    assert (state(driver).state, state(driver).acked) == ("done", 2)


@pytest.mark.machine_version(10)
def test_version_10_has_no_backlog(driver: Driver, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(follow_up_backlog, "FOLLOW_UPS_PER_ENTRY_MAX", 1)
    ack_chains(driver, b"1", b"2", b"3")
    assert len(sent(driver)) == 3


def test_an_open_batch_does_not_end_and_an_empty_one_ends_when_it_is_closed(driver: Driver) -> None:
    create(driver, later())
    enqueue(driver, b"1")
    ack(driver)
    assert sent(driver) == []
    assert close(driver).state == "done"
    assert close(driver).state == "done"
    assert len(sent(driver)) == 1


def test_a_million_parts_are_one_record(driver: Driver) -> None:
    create(driver)
    for _ in range(5):
        enqueue(driver, b"1", b"2", b"3")
    assert len(driver.keys(PARTS)) == 1


def test_other_messages_of_the_queue_are_no_parts(driver: Driver) -> None:
    create(driver, later())
    driver.enqueue(b"0")
    enqueue(driver, b"1", b"2")
    driver.enqueue(b"3", b"4")
    close(driver)
    ack(driver, 2)
    assert state(driver).left == 1
    ack(driver)
    assert sent(driver) == [(b"7", {"batch": "import", **counts(acked=2)})]


@pytest.mark.parametrize("way", ["delete", "cancel", "reject", "purge", "delete queue", "retention"])
def test_a_part_that_is_removed_has_ended(driver: Driver, way: str) -> None:
    create(driver, later())
    enqueue(driver, b"1", b"2")
    close(driver)
    ack(driver, 1)
    number = driver.info().number
    if way == "delete":
        driver.do(DeleteMessage(QUEUE, number, 0, 2))
    elif way == "cancel":
        driver.do(CancelMessage(QUEUE, number, 0, 2))
    elif way == "reject":
        driver.settle(driver.lease(), 0, kind=Reject)
        assert sent(driver) == []
        ack(driver, queue=f"{QUEUE}.dead")
    elif way == "retention":
        driver.do(DefineQueue(QUEUE, QueueSettings(retention_ms=10)))
        driver.wall_ms += 11
        driver.do(Expire())
    else:
        driver.do(PurgeQueue(QUEUE) if way == "purge" else DeleteQueue(QUEUE))
        assert sent(driver) == []
        driver.do(Expire())
    expected = counts(acked=1, cancelled=1) if way == "cancel" else counts(acked=1, lost=1)
    assert sent(driver) == [(b"7", {"batch": "import", **expected})]


def test_a_batch_waits_for_its_dead_letters_and_a_redrive_to_any_queue_continues_it(driver: Driver) -> None:
    dead, other = "default/dead", "default/other"
    driver.do(DefineQueue(QUEUE, QueueSettings(max_failures=1, dead_letter_queue=dead)))
    driver.do(DefineQueue(other, QueueSettings()))
    create(driver, later())
    enqueue(driver, b"1", b"2")
    close(driver)
    driver.settle(driver.lease(), 0, 1, kind=Nack)
    assert (state(driver).left, state(driver).dead) == (2, 2)
    driver.do(Redrive(dead, target=other))
    driver.wall_ms += 1
    driver.do(Expire())
    assert (state(driver).left, state(driver).dead) == (2, 0)
    ack(driver, queue=other)
    assert sent(driver) == [(b"7", {"batch": "import", **counts(acked=2)})]


def test_a_batch_names_the_queues_that_have_its_dead_letters(driver: Driver) -> None:
    for queue in (QUEUE, "default/other"):
        driver.do(DefineQueue(queue, QueueSettings(max_failures=1, dead_letter_queue=f"{queue}.dead")))
    create(driver, later())
    enqueue(driver, b"1", b"2")
    option = [AppliedOption(raw(InBatch(NAME, [later()])))]
    driver.do(EnqueueWithOptions("default/other", [EnqueuePart(0, None, blob(b"3"))], options=option))
    for queue in (QUEUE, "default/other"):
        leased = driver.do(Lease(queue, 1))
        driver.do(Nack(queue, leased.queue_number, [Slots(leased.lease_id, [0])]))
    reads, number = driver.machine.view(), state(driver).number
    assert reads.dead_letter_queues_of_batch(number) == [f"{QUEUE}.dead", "default/other.dead"]
    driver.do(PurgeQueue("default/other.dead"))
    assert reads.dead_letter_queues_of_batch(number) == [f"{QUEUE}.dead"]
    driver.do(Expire())
    ack(driver, queue=f"{QUEUE}.dead")
    assert reads.dead_letter_queues_of_batch(number) == []
    assert not driver.keys(DEAD_PARTS)


def test_a_failed_batch_names_its_dead_letters_until_it_is_forgotten(driver: Driver) -> None:
    driver.do(DefineQueue(QUEUE, QueueSettings(max_failures=1, dead_letter_queue="default/dead")))
    create(driver, later())
    enqueue(driver, b"1")
    driver.settle(driver.lease(), 0, kind=Nack)
    for passed_ms in (HOUR_MS, HOUR_MS, BATCH_RETENTION_MS):
        assert driver.machine.view().dead_letter_queues_of_batch(state(driver).number) == ["default/dead"]
        driver.wall_ms += passed_ms
        driver.do(Expire())
    assert not driver.keys(DEAD_PARTS)
    ack(driver, queue="default/dead")
    assert not driver.keys(DEAD_PARTS)


def test_a_step_after_a_purge_sends_a_limited_number_of_messages(driver: Driver) -> None:
    create(driver)
    enqueue(driver, *[b"1"] * 6, option=InBatch(NAME, [later(b"7", SendCondition("always"))] * 10))
    driver.do(PurgeQueue(QUEUE))
    sent = []
    while driver.do(Expire(20)).more:
        sent.append(driver.info(NEXT).ready)
    assert sent == [20, 40, 60]


def test_batches_that_run_or_have_failed_are_listed_alone(driver: Driver) -> None:
    def undone() -> list[str]:
        found, _ = driver.machine.view().batches(None, unfinished=True)
        return [f"{one.key} {one.state}" for one in found]

    create(driver, later(), open_ms=1)
    create(driver, name="other/b")
    create(driver, name="other/c")
    driver.do(CloseBatch("other/c"))
    assert undone() == ["default/import open", "other/b open"]
    driver.wall_ms += 1
    driver.do(Expire())
    assert undone() == ["default/import failed", "other/b open"]
    driver.wall_ms += BATCH_RETENTION_MS
    driver.do(Expire())
    assert undone() == ["other/b failed"]


def test_a_message_names_the_batch_that_it_is_a_part_of(driver: Driver) -> None:
    create(driver)
    driver.enqueue(b"0")
    enqueue(driver, b"1")
    enqueue(driver, b"2", option=InBatch(NAME, [later()]))
    enqueue(driver, b"3", option=InBatch(then=[later()]))
    view = driver.machine.view()
    places = [(driver.info().number, one.priority, one.number) for one in view.peek(QUEUE, "ready", 100)[0]]
    assert [view.batch_of(place) for place in places] == [None, NAME, NAME, None]


def test_a_message_that_is_acked_at_once_names_no_batch(driver: Driver) -> None:
    create(driver)
    enqueue(driver, b"1", b"2")
    for _ in range(2):
        leased = driver.do(Lease(QUEUE, 1, settle=True))
        assert [one.batch for one in driver.machine.deliveries(leased) if one] == [None]


def test_a_dead_letter_ends_its_part_if_the_batch_says_so(driver: Driver) -> None:
    driver.do(DefineQueue(QUEUE, QueueSettings(max_failures=1, dead_letter_queue="default/dead")))
    create(driver, later(), dead_letter_ends_part=True)
    enqueue(driver, b"1")
    close(driver)
    driver.settle(driver.lease(), 0, kind=Nack)
    assert sent(driver) == [(b"7", {"batch": "import", **counts(lost=1)})]
    ack(driver, queue="default/dead")
    assert state(driver).lost == 1


def test_a_part_can_add_parts_until_the_batch_has_ended(driver: Driver) -> None:
    create(driver, later())
    enqueue(driver, b"1")
    close(driver)
    leased = driver.lease()
    acked = Ack(QUEUE, leased.queue_number, [Slots(leased.lease_id, [0])])
    added = EnqueueWithOptions(QUEUE, [EnqueuePart(0, None, blob(b"2"))], options=[AppliedOption(raw(InBatch(NAME)))])
    driver.do(Transact("default", [acked, added]))
    assert (state(driver).state, state(driver).left) == ("closed", 1)
    ack(driver)
    assert state(driver).state == "done"
    refused = enqueue(driver, b"3")
    assert isinstance(refused, Refused)
    assert refused.reason == "batch_ended"
    assert not driver.info().ready


def test_a_duplicate_is_no_part_and_a_repeated_request_adds_once(driver: Driver) -> None:
    create(driver)
    parts = [EnqueuePart(0, None, blob(b"1", b"2", b"3"), None, ["a", "b", "a"])]
    command = EnqueueWithOptions(QUEUE, parts, RequestKey("r", 60_000), options=[AppliedOption(raw(InBatch(NAME)))])
    assert driver.do(command).repeated is False
    assert driver.do(command).repeated is True
    assert state(driver).parts == 2


@pytest.mark.parametrize("partitions", [None, 2])
def test_a_message_that_its_own_request_replaces_is_no_part(driver: Driver, partitions: int | None) -> None:
    driver.do(DefineQueue(QUEUE, QueueSettings(), partitions=partitions))
    create(driver, later())
    part = EnqueuePart(0, None, blob(b"1", b"2", b"3"), replace_keys=["a", "a", None])
    driver.do(EnqueueWithOptions(QUEUE, [part], options=[AppliedOption(raw(InBatch(NAME)))]))
    close(driver)
    assert state(driver).parts == 2
    for queue in [QUEUE] if partitions is None else [f"{QUEUE}.0", f"{QUEUE}.1"]:
        ack(driver, queue=queue)
    assert state(driver).state == "done"


def test_consumers_that_wait_hear_of_all_messages_of_their_queue(driver: Driver) -> None:
    create(driver, later())
    enqueue(driver, b"1")
    close(driver)
    leased = driver.lease()
    acked = Ack(QUEUE, leased.queue_number, [Slots(leased.lease_id, [0])])
    driver.do(Transact("default", [Enqueue(NEXT, [EnqueuePart(0, None, blob(b"2"))]), acked]))
    assert driver.effects == [QueueReady(NEXT, 2)]


def test_consumers_do_not_hear_of_messages_that_are_delayed(driver: Driver) -> None:
    create(driver, FollowUp(NEXT, EnqueuePart(0, 500, blob(b"7"))))
    close(driver)
    assert (driver.info(NEXT).delayed, driver.effects) == (1, [])


@pytest.mark.parametrize("successes", [1, pytest.param(2, marks=pytest.mark.machine_version(10))])
def test_a_dead_letter_that_others_follow_counts_in_the_batch_too(driver: Driver, successes: int) -> None:
    """In version 10, the ack of a dead letter counts as a success."""
    driver.do(DefineQueue(QUEUE, QueueSettings(max_failures=1, dead_letter_queue="default/dead")))
    create(driver, later(b"all"))
    enqueue(driver, b"1", b"2", option=InBatch(NAME, [later(b"next")]))
    close(driver)
    driver.settle(driver.lease(), 0, 1, kind=Nack)
    assert (state(driver).left, state(driver).dead) == (2, 2)
    ack(driver, 1, queue="default/dead")
    assert (state(driver).left, state(driver).dead) == (1, 1)
    driver.do(Redrive("default/dead"))
    driver.wall_ms += 1
    driver.do(Expire())
    assert (state(driver).left, state(driver).dead) == (1, 0)
    ack(driver)
    assert [body for body, _ in sent(driver)] == [b"next"] * successes + [b"all"]


@pytest.mark.parametrize("continues", [False, pytest.param(True, marks=pytest.mark.machine_version(10))])
def test_a_dead_letter_that_others_follow_ends_its_part_if_the_batch_says_so(driver: Driver, continues: bool) -> None:
    driver.do(DefineQueue(QUEUE, QueueSettings(max_failures=1, dead_letter_queue="default/dead")))
    create(driver, later(b"all"), dead_letter_ends_part=True)
    enqueue(driver, b"1", option=InBatch(NAME, [later(b"next")]))
    close(driver)
    driver.settle(driver.lease(), 0, kind=Nack)
    assert sent(driver) == [(b"next", counts(lost=1))] * continues + [(b"all", {"batch": "import", **counts(lost=1)})]


def test_what_follows_goes_to_the_partition_of_its_group_key(driver: Driver) -> None:
    driver.do(DefineQueue(NEXT, QueueSettings(), partitions=4))
    messages = [message_format.pack_message(b"%d" % at, group=b"%d" % at) for at in range(10)]
    create(driver, *[FollowUp(NEXT, EnqueuePart(0, None, message_format.pack([message]))) for message in messages])
    driver.do(Enqueue(NEXT, [EnqueuePart(0, None, message_format.pack(messages))]))
    close(driver)
    for at in range(4):
        bodies = [body for body, _ in sent(driver, f"{NEXT}.{at}")]
        assert bodies
        assert bodies[: len(bodies) // 2] == bodies[len(bodies) // 2 :]


def test_results_are_kept_in_the_order_of_the_parts_until_their_time_is_over(driver: Driver) -> None:
    create(driver, keep_ms=1_000)
    parts = [EnqueuePart(5, None, blob(b"1", b"3"), [0, 2]), EnqueuePart(7, None, blob(b"2"), [1])]
    driver.do(EnqueueWithOptions(QUEUE, parts, options=[AppliedOption(raw(InBatch(NAME)))]))
    enqueue(driver, b"4", b"5")
    ack(driver, 1, [b"20"])
    ack(driver, 2, [b"10", b"30"])
    ack(driver, 1)
    ack(driver, 1, [b"50"])
    close(driver)
    view, number = driver.machine.view(), state(driver).number
    assert view.batch_results(number, 0, 100) == [b"10", b"20", b"30", b"", b"50"]
    assert view.batch_results(number, 1, 2) == [b"20", b"30"]
    driver.wall_ms += 1_000
    driver.do(Expire())
    assert not driver.keys(PART_RESULTS)
    assert state(driver).state == "done"
    driver.wall_ms += BATCH_RETENTION_MS
    driver.do(Expire())
    assert state(driver) is None
    assert not driver.keys(BATCH) + driver.keys(BATCH_NAME)


def test_a_page_of_results_decodes_no_earlier_record(driver: Driver, monkeypatch: pytest.MonkeyPatch) -> None:
    create(driver, later())
    for result in (b"10", b"20", b"30"):
        enqueue(driver, b"1")
        ack(driver, 1, [result])
    close(driver)
    decoded, decode = [], vars(batch_reads)["decode_results"]

    def record(value: bytes) -> list[bytes]:
        decoded.append(value)
        return decode(value)

    monkeypatch.setattr(batch_reads, "decode_results", record)
    assert (driver.machine.view().batch_results(state(driver).number, 2, 1), len(decoded)) == ([b"30"], 1)


def test_a_batch_that_is_never_closed_fails(driver: Driver) -> None:
    create(driver, later())
    enqueue(driver, b"1")
    driver.wall_ms += HOUR_MS
    driver.do(Expire())
    assert state(driver).state == "failed"
    assert close(driver).reason == "batch_ended"
    ack(driver)
    assert sent(driver) == []
    assert state(driver).acked == 0


def test_an_equal_definition_is_the_same_batch_and_another_one_is_refused(driver: Driver) -> None:
    assert create(driver, later()).created is True
    driver.wall_ms += 5
    assert create(driver, later()).created is False
    assert create(driver, later(b"8")).reason == "batch_exists"


def test_what_follows_can_be_a_part_of_another_batch_from_the_start(driver: Driver) -> None:
    create(driver, later(b"all"), name="default/outer")
    create(driver, later(b"one", InBatch("default/outer")))
    driver.do(CloseBatch("default/outer"))
    assert (state(driver, "default/outer").state, state(driver, "default/outer").left) == ("closed", 1)
    close(driver)
    assert [body for body, _ in sent(driver)] == [b"one"]
    ack(driver, queue=NEXT)
    assert [body for body, _ in sent(driver)] == [b"all"]


def test_a_batch_that_fails_ends_what_it_has_promised(driver: Driver) -> None:
    create(driver, later(b"all"), name="default/outer", open_ms=2 * HOUR_MS)
    create(driver, later(b"one", InBatch("default/outer", [later(b"two", InBatch("default/outer"))])))
    driver.do(CloseBatch("default/outer"))
    assert state(driver, "default/outer").left == 2
    driver.wall_ms += HOUR_MS
    driver.do(Expire())
    assert sent(driver) == [(b"all", {"batch": "outer", **counts(lost=2)})]


def test_a_chain_passes_results_on(driver: Driver) -> None:
    last = later(b"3", takes_result=True)
    enqueue(driver, b"1", option=InBatch(then=[later(b"2", InBatch(then=[last]), takes_result=True)]))
    ack(driver, results=[b"10"])
    assert sent(driver) == [(b"10", counts(acked=1))]
    ack(driver, results=[b"20"], queue=NEXT)
    assert sent(driver) == [(b"20", counts(acked=1))]
    ack(driver, queue=NEXT)
    assert not driver.keys(BATCH) + driver.keys(PART_RESULTS) + driver.keys(PARTS)


def test_a_dropped_result_is_no_result_to_the_next_step(driver: Driver) -> None:
    enqueue(driver, b"1", option=InBatch(then=[later(b"2", takes_result=True)]))
    assert driver.settle(driver.lease(), 0, kind=AckDroppedResults) == [0]
    assert sent(driver) == [(b"null", counts(acked=1))]


def test_a_chain_follows_each_of_several_messages_and_counts_as_one_part(driver: Driver) -> None:
    create(driver, later(b"all"), keep_ms=HOUR_MS)
    enqueue(driver, b"1", b"2", option=InBatch(NAME, [later(b"next")]))
    close(driver)
    ack(driver, results=[b"10", b"20"])
    assert [body for body, _ in sent(driver)] == [b"next", b"next", b"all"]
    assert driver.machine.view().batch_results(state(driver).number, 0, 10) == [b"10", b"20"]


def test_full_and_paused_queues_take_what_follows(driver: Driver) -> None:
    driver.do(DefineQueue(NEXT, QueueSettings(max_messages=1, paused=True)))
    driver.do(Enqueue(NEXT, [EnqueuePart(0, None, blob(b"0"))]))
    create(driver, later())
    close(driver)
    assert [body for body, _ in sent(driver)] == [b"0", b"7"]


def test_partitioned_queues_can_have_parts(driver: Driver) -> None:
    driver.do(DefineQueue(QUEUE, QueueSettings(), partitions=2))
    create(driver, later())
    messages = [message_format.pack_message(b"%d" % at, group=b"%d" % at) for at in range(6)]
    command = EnqueueWithOptions(
        QUEUE, [EnqueuePart(0, None, message_format.pack(messages))], options=[AppliedOption(raw(InBatch(NAME)))]
    )
    assert driver.do(command).queue_numbers is not None
    close(driver)
    for at in range(2):
        leased = driver.do(Lease(f"{QUEUE}.{at}", 10))
        texts = [one.data[-1:] for one in driver.machine.deliveries(leased) if one is not None]
        named = [Slots(leased.lease_id, list(range(len(texts))))]
        driver.do(AckWithResults(f"{QUEUE}.{at}", leased.queue_number, named, results=[texts]))
    assert driver.machine.view().batch_results(state(driver).number, 0, 10) == [b"%d" % at for at in range(6)]
    ended = driver.do(EnqueueWithOptions(QUEUE, command.parts, options=command.options))
    assert (ended.reason, driver.info().ready) == ("batch_ended", 0)


@pytest.mark.parametrize(
    ("option", "reason"),
    [
        (InBatch("default/unknown"), "unknown_batch"),
        (InBatch(), "invalid"),
        (InBatch(then=[later()] * 11), "invalid"),
        (InBatch(then=[later(b"1" * THEN_BYTES_MAX)]), "too_large"),
        (InBatch(then=[FollowUp(NEXT, EnqueuePart(0, None, blob(b"1", b"2")))]), "invalid"),
        (InBatch(then=[later(b"1", InBatch("default/unknown"))]), "unknown_batch"),
    ],
)
def test_options_that_cannot_be_are_refused_before_anything_changes(
    driver: Driver, option: InBatch, reason: str
) -> None:
    assert enqueue(driver, b"1", option=option).reason == reason
    assert driver.info() is None


def test_a_chain_has_a_limited_length(driver: Driver) -> None:
    option = InBatch(then=[later()])
    for _ in range(CHAIN_MAX - 1):
        option = InBatch(then=[later(b"1", option)])
    assert not isinstance(enqueue(driver, b"1", option=option), Refused)
    assert enqueue(driver, b"1", option=InBatch(then=[later(b"1", option)])).reason == "invalid"
