"""The rule by which the state machine decides whether a copy is needed."""

import pytest

from raftq.queues import commands as c
from raftq.queues import message_format, versions
from raftq.queues.features import copy_records
from raftq.queues.features.copies import (
    DUPLICATE,
    PRESENT,
    REPEATED,
    REPLACED,
    TAKES_KEY,
    TOO_MANY_COPIES,
    WITHOUT_ID,
    WITHOUT_KEY,
)
from raftq.queues.features.copy_records import COPIED, COPY_COUNT, COPY_PAGE, COPY_SOURCE, KEEP_MS
from raftq.queues.features.replace_keys import REPLACE_KEY, FirstEnqueue
from raftq.queues.features.unique_jobs import PREFIXES
from raftq.replication.commands import Incarnate
from tests.queues.conftest import QUEUE, blob

WINDOW_MS = c.QueueSettings().dedup_window_ms


def part(body, key=None, dedup_id=None):
    return c.EnqueuePart(0, 0, blob(body), None, [dedup_id], [key])


def command(number, at_ms=0, clock=0, **keys):
    origin = c.Origin(number.to_bytes(copy_records.IDENTITY_BYTES, "big"), FirstEnqueue(clock, at_ms))
    return c.EnqueuePlainCopies(QUEUE, [part(b"copy", **keys)], origins=[origin])


def copy(driver, *arguments, **options):
    return driver.do(command(*arguments, **options)).outcomes[0]


def send(driver, queue=QUEUE, **keys):
    """Enqueue a message a second ago, and return that time."""
    driver.do(c.Enqueue(queue, [part(b"live", **keys)]))
    driver.wall_ms += 1000
    return driver.wall_ms - 1000


def exported(driver):
    return list(driver.machine.view().copy(QUEUE, driver.wall_ms).messages)


def record_keys(driver):
    return [key for table in (COPIED, COPY_PAGE, COPY_COUNT, COPY_SOURCE) for key in driver.keys(table)]


@pytest.mark.parametrize("partitions", [None, 3])
def test_a_queue_takes_one_copy_of_an_original_until_it_is_purged(driver, partitions):
    driver.do(c.DefineQueue(QUEUE, c.QueueSettings(max_messages=1), partitions=partitions))
    for _ in range(2):
        assert [copy(driver, 1), copy(driver, 1)] == [0, REPEATED]
        driver.do(c.Expire())  # removes the records from before the purge
        assert copy(driver, 1) == REPEATED
        driver.do(c.PurgeQueue(QUEUE))


def test_records_last_seven_days_and_are_never_evicted(driver, monkeypatch):
    monkeypatch.setattr(copy_records, "RECORDS_MAX", 1)
    send(driver)
    copy(driver, 1)
    driver.lease(settle=True)
    driver.wall_ms += KEEP_MS - 1
    driver.do(c.Expire())
    assert (driver.do(command(2)).reason, copy(driver, 1), exported(driver)) == (TOO_MANY_COPIES, REPEATED, [])
    driver.wall_ms += 1
    driver.do(c.Expire())
    assert (record_keys(driver), copy(driver, 1)) == ([], 0)


def test_only_copies_are_recorded_and_without_their_content(driver):
    send(driver, key="other")
    assert (record_keys(driver), driver.txn.get(driver.keys(REPLACE_KEY)[0])) == ([], b"other")
    copy(driver, 1, key="secret", dedup_id="secret")
    stored = b"".join(key + driver.txn.get(key) for key in record_keys(driver))
    assert (bool(stored), b"secret" in stored, b"copy" in stored) == (True, False, False)


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("clock", "lead_ms", "outcome", "bodies"),
    [
        (0, -1, REPLACED, [b"live"]),
        (0, 1, 0, [b"copy"]),
        *[(0, lead_ms, WITHOUT_KEY, [b"live", b"copy"]) for lead_ms in (0, 5000)],
        *[(clock, lead_ms, WITHOUT_KEY, [b"live", b"copy"]) for clock in ("other", "", 1) for lead_ms in (-1, 1)],
    ],
)
def test_a_message_gives_way_only_to_a_strictly_newer_one(driver, clock, lead_ms, outcome, bodies):
    at_ms = send(driver, key="k")
    assert copy(driver, 1, at_ms + lead_ms, clock, key="k") == outcome
    assert driver.bodies(driver.lease()) == bodies


@pytest.mark.parametrize(("clock", "outcomes"), [("old", [0, 0, REPLACED]), ("", [0, WITHOUT_KEY, WITHOUT_KEY])])
def test_copies_from_one_other_cluster_are_compared_with_each_other(driver, clock, outcomes):
    send(driver)
    assert [copy(driver, at_ms, at_ms, clock, key="k") for at_ms in (5, 7, 6)] == outcomes


def test_the_first_enqueue_of_a_copy_is_not_compared_across_a_restore(driver):
    at_ms = send(driver)
    copy(driver, 1, at_ms, key="k")
    driver.do(Incarnate())
    assert copy(driver, 2, at_ms - 1, 1, key="k") == WITHOUT_KEY


def test_a_replaced_copy_does_not_return_after_its_successor_has_finished(driver):
    send(driver, key="k")
    copy(driver, 1, key="k")
    driver.lease(settle=True)
    assert copy(driver, 1, key="k") == REPLACED


def edit(driver):
    position = driver.info().number, 0, exported(driver)[-1].message.number
    driver.do(c.EditMessage(QUEUE, *position, QUEUE, message_format.pack_message(b"edited"), 0))


def test_moves_and_edits_keep_the_first_enqueue_time(driver):
    at_ms = send(driver, "default/other", key="k")
    driver.do(c.MoveMessages("default/other", QUEUE))
    driver.wall_ms += 1000
    edit(driver)
    assert (copy(driver, 1, at_ms + 1, key="k"), driver.bodies(driver.lease())) == (0, [b"copy"])


@pytest.mark.machine_version(versions.COPY_ORIGINS - 1)
def test_a_move_stores_no_first_enqueue_time_before_the_upgrade(driver):
    send(driver, "default/other", key="k")
    driver.do(c.MoveMessages("default/other", QUEUE))
    assert driver.txn.get(driver.keys(REPLACE_KEY)[0]) == b"k"


def test_a_copy_keeps_its_identity_until_it_is_edited(driver):
    send(driver)
    copy(driver, 1)
    assert [each.identity for each in exported(driver)] == [None, command(1).origins[0].identity]
    edit(driver)
    assert [each.identity for each in exported(driver)] == [None, None]


@pytest.mark.parametrize(
    ("dedup_id", "age_ms", "event", "outcome"),
    [
        ("a", WINDOW_MS - 1, c.Expire(), DUPLICATE),
        ("a", 1, c.Lease(QUEUE, 1, settle=True), DUPLICATE),
        ("a", WINDOW_MS, c.Expire(), WITHOUT_ID),
        ("a", 1, c.PurgeQueue(QUEUE), WITHOUT_ID),
        *[(prefix + "a", 1, c.Expire(), WITHOUT_ID) for prefix in PREFIXES.values()],
    ],
)
def test_a_dedup_id_leaves_out_only_a_repetition(driver, dedup_id, age_ms, event, outcome):
    at_ms = send(driver, dedup_id=dedup_id)
    driver.do(event)
    assert copy(driver, 1, at_ms - age_ms, dedup_id=dedup_id) == outcome
    assert driver.do(c.Enqueue(QUEUE, [part(b"again", dedup_id=dedup_id)])).positions == [(0, 1, True)]


def test_a_copy_that_holds_a_dedup_id_counts_from_its_first_enqueue(driver):
    at_ms = send(driver)
    copy(driver, 1, at_ms - WINDOW_MS, dedup_id="a")
    assert copy(driver, 2, at_ms, dedup_id="a") == WITHOUT_ID


def repair(driver, number, at_ms, *, source=QUEUE, is_restore=True, original=None, **keys):
    plain = command(number, at_ms, **keys)
    marked = c.EnqueueRepair(QUEUE, plain.parts, origins=plain.origins, originals=[original or c.Original()])
    marked.source = source
    marked.is_restore = is_restore
    return driver.do(marked).outcomes[0]


def test_the_skips_of_a_restore_are_not_recorded(driver):
    at_ms = send(driver, dedup_id="a")
    original = c.Original(position=(driver.info().number, 0, 1), stored_ms=at_ms)
    assert [repair(driver, 1, at_ms, original=original), repair(driver, 2, at_ms, dedup_id="a")] == [PRESENT, DUPLICATE]
    assert record_keys(driver) == []
    driver.lease(settle=True)
    assert [repair(driver, 1, at_ms, original=original), repair(driver, 2, at_ms, dedup_id="a")] == [0, WITHOUT_ID]


@pytest.mark.parametrize(("other_queue", "other_ms"), [(1, 0), (0, 1)])
def test_a_message_of_another_queue_or_time_is_not_the_original(driver, other_queue, other_ms):
    at_ms = send(driver)
    original = c.Original(position=(driver.info().number + other_queue, 0, 1), stored_ms=at_ms + other_ms)
    assert repair(driver, 1, at_ms, original=original) == 0


@pytest.mark.parametrize("is_restore", [False, True])
def test_a_repair_replaces_only_a_copy_that_is_known_to_be_from_its_source(driver, is_restore):
    at_ms = send(driver, key="sent")
    copy(driver, 1, at_ms, key="unmarked")
    repair(driver, 2, at_ms, key="other source", source="default/other")
    repair(driver, 3, at_ms, key="same source")
    keys = "sent", "unmarked", "other source", "same source"
    outcomes = [repair(driver, 4 + at, at_ms + 1, key=key, is_restore=is_restore) for at, key in enumerate(keys)]
    assert (outcomes, [each.replace_key for each in exported(driver)]) == (
        [TAKES_KEY] * 3 + [0],
        [None, None, None, *keys],
    )


def test_a_leased_message_that_has_passed_its_key_to_a_copy_is_not_superseded(driver):
    at_ms = send(driver, key="k")
    driver.lease()
    repair(driver, 1, at_ms + 2, key="k")
    assert repair(driver, 2, at_ms + 1, key="k") == REPLACED
    send(driver, key="k")
    assert [(each.replace_key, each.obsolete) for each in exported(driver)] == [(None, None), ("k", None)]


@pytest.mark.parametrize("is_purged", [False, True])
def test_the_source_of_a_copy_is_removed_with_its_record(driver, is_purged):
    repair(driver, 1, send(driver), key="k")
    assert driver.keys(COPY_SOURCE)
    if is_purged:
        driver.do(c.PurgeQueue(QUEUE))
    else:
        driver.wall_ms += KEEP_MS
    driver.do(c.Expire())
    assert record_keys(driver) == []


def test_a_copy_whose_window_has_ended_takes_no_id(driver):
    at_ms = send(driver)
    assert repair(driver, 1, at_ms - WINDOW_MS, dedup_id="a") == WITHOUT_ID
    assert repair(driver, 2, at_ms, original=c.Original(at_ms + 1), dedup_id="a") == WITHOUT_ID


@pytest.mark.machine_version(versions.NARROW_REPAIRS - 1)
def test_a_repair_is_refused_before_the_upgrade(driver):
    send(driver)
    plain = command(1)
    marked = c.EnqueueRepair(QUEUE, plain.parts, origins=plain.origins, originals=[c.Original()])
    assert driver.do(marked).reason == "conflict"
