"""Stored signals: their lifetime and limits, and their copies into other queues."""

import pytest
from msgspec.structs import replace

from raftq.chaos.simulation.reference import table_audit
from raftq.queues import commands as c
from raftq.queues import keys, message_format, versions
from raftq.queues.features import signal_copies, signals
from raftq.queues.features.signal_copies import SignalsCopied
from raftq.queues.features.signals import SignalCopy
from raftq.requests import ID_BYTES_MAX
from tests.queues.conftest import QUEUE, Driver, blob
from tests.queues.model.batch_rules import raw

OTHER = "default/other"


def send(driver, names, queue=QUEUE, value=b"1", keep_ms=1000):
    return [driver.do(c.SendSignal(queue, name, value, keep_ms)) for name in names]


def wait(driver, names, option=None):
    """Enqueue a message for each name, with alternating priorities."""
    for at, name in enumerate(names):
        data = message_format.pack_message(b"1", extension=message_format.Extension(wait_for=name))
        part = c.EnqueuePart(at % 2, 9000, message_format.pack([data]))
        reply = driver.do(c.EnqueueWithOptions(QUEUE, [part], options=[c.AppliedOption(raw(option or c.Waits()))]))
    return reply


def stored(driver, queue=QUEUE, prefix="", after="", limit=100):
    return "".join(each.name for each in driver.machine.view().signals(queue, prefix, after, limit))


def received(driver):
    return [message_format.extension_of(each.data).signal for each in driver.machine.deliveries(driver.lease())]


def copies(driver, names, **fields):
    return [replace(SignalCopy(name, b"1", driver.wall_ms + 1000, 0, False), **fields) for name in names]


@pytest.fixture
def driver():
    driver = Driver()
    driver.do(c.DefineQueue(QUEUE, c.QueueSettings()))
    return driver


@pytest.mark.parametrize(
    "fields", [{"name": ""}, {"name": "x" * (ID_BYTES_MAX + 1)}, {"value": b""}, {"value": message_format.TIMED_OUT}]
)
def test_a_signal_needs_a_name_and_a_value(driver, fields):
    assert driver.do(replace(c.SendSignal(QUEUE, "a", b"1", 1), **fields)).reason == "invalid"
    assert driver.do(c.CopySignals(QUEUE, copies(driver, "b") + copies(driver, "a", **fields))).reason == "invalid"
    assert stored(driver) == ""


def test_a_signal_needs_a_lifetime_and_a_copy_needs_its_queue(driver):
    assert send(driver, "a", keep_ms=0)[0].reason == "invalid"
    for times in {"sent_ms": -1}, {"due_ms": keys.MS_MAX + 1}:
        assert driver.do(c.CopySignals(QUEUE, copies(driver, "a", **times))).reason == "invalid"
    assert driver.do(c.CopySignals(QUEUE, copies(driver, "a", due_ms=keys.MS_MAX))).copied == 1
    assert driver.do(c.CopySignals(OTHER, [])) == driver.do(c.Lease(OTHER, 1))


def test_a_deletion_says_whether_the_signal_existed(driver):
    longest = "x" * ID_BYTES_MAX
    send(driver, [longest])
    deletions = [(OTHER, longest), (QUEUE, longest + "x"), (QUEUE, longest), (QUEUE, longest)]
    assert [driver.do(c.DeleteSignal(*each)).existed for each in deletions] == [False, False, True, False]


def test_a_name_is_free_from_its_expiry_on_and_expired_signals_are_removed_in_steps(driver):
    send(driver, "abcd", keep_ms=1)
    driver.wall_ms += 1
    assert [reply.outcome for reply in send(driver, "aa")] == ["stored", "duplicate"]
    assert [driver.do(c.Expire(2)).records_removed for _ in range(2)] == [2, 1]
    assert stored(driver) == "a"


def test_signals_are_listed_and_measured_by_queue_and_namespace(driver, monkeypatch):
    monkeypatch.setattr(signals, "STORED_MAX", 10)
    wait(driver, "c")
    send(driver, ["a", "b", "b1", "b2", "c"], value=b"1" * 100)
    send(driver, "z", "shop/jobs")
    driver.do(c.DefineQueue(OTHER, c.QueueSettings()))
    view = driver.machine.view()
    assert (stored(driver, prefix="b"), stored(driver, after="b", limit=2)) == ("bb1b2", "b1b2")
    assert list(view.signal_namespaces()) == ["default", "shop"]
    assert view.signal_usage("default") == (0.5, 0.4)
    monkeypatch.setattr(signals, "STORED_BYTES_MAX", 507)
    assert view.signal_usage("default") == (1, 406 / 507)
    for empty in OTHER, "default/missing":
        assert (view.has_signals(empty), view.signal_bytes_max(empty, 9), stored(driver, empty)) == (False, 0, "")
    assert view.has_signals(QUEUE)
    assert 5507 < view.signal_bytes_max(QUEUE, 1000) < 5800
    monkeypatch.setattr(signals, "_MEASURED_SIGNALS", 2)
    assert view.signal_bytes_max(QUEUE, 1000) == 5507


@pytest.mark.parametrize("limit", ["WOKEN_MAX", "WOKEN_BYTES_MAX"])
def test_a_crowd_is_woken_in_steps_by_the_signal_that_reached_it_first_despite_restarts(driver, monkeypatch, limit):
    monkeypatch.setattr(signals, limit, 1)
    wait(driver, "aaaab")
    driver.restart()
    send(driver, "a")
    assert received(driver) == [b"1"]
    driver.do(c.DeleteSignal(QUEUE, "a"))
    wait(driver, "aa")
    send(driver, "a", value=b"2")
    assert received(driver) == [b"2"]
    driver.restart()
    for expected in [b"1", b"1"], [b"1", b"2"], []:
        driver.do(c.Expire(2 * signals.WAKE_COST))
        assert [effect.queue for effect in driver.effects] == [QUEUE] * bool(expected)
        assert received(driver) == expected
    assert driver.keys(signals.WAKING) == []


def test_a_copy_counts_new_different_and_refused_signals(driver):
    send(driver, "a")
    send(driver, "bc", value=b"2")
    wait(driver, "de")
    given = copies(driver, "abcdefgg", sent_ms=5) + copies(driver, "h", due_ms=driver.wall_ms)
    refusal = driver.do(c.CopySignals(QUEUE, given))
    assert (refusal.reason, refusal.detail, refusal.queue, stored(driver)) == ("signal_awaited", "d", QUEUE, "abc")
    reply = driver.do(c.CopySignals(QUEUE, given, skips_refused=True))
    assert reply == SignalsCopied(taken=9, copied=2, different=2, refused=2)
    assert driver.machine.view().signals(QUEUE, "", "c", 9) == given[5:7]


@pytest.mark.parametrize(
    ("module", "limit", "value"),
    [(signal_copies, "STEP_SIGNALS_MAX", 3), (signal_copies, "STEP_BYTES_MAX", 3), (signals, "WOKEN_MAX", 2)],
)
def test_a_step_of_a_copy_ends_at_each_limit(driver, monkeypatch, module, limit, value):
    monkeypatch.setattr(module, limit, value)
    wait(driver, "abcd", c.RestoredWait(OTHER))
    assert driver.do(c.CopySignals(QUEUE, copies(driver, "abcd"), source=OTHER)) == SignalsCopied(3, 3)
    assert received(driver) == [b"1"] * 3
    assert driver.machine.view().signal_usage("default").undelivered == 0


@pytest.mark.parametrize(("waiters", "age_ms", "woken"), [(2, 1, 2), (2, 0, 0), (3, 1, 0)])
def test_a_copy_wakes_messages_only_if_it_can_check_that_the_source_had_them(
    driver, monkeypatch, waiters, age_ms, woken
):
    monkeypatch.setattr(signal_copies, "CHECKED_WAITERS_MAX", 2)
    wait(driver, "a" * waiters)
    driver.do(c.CopySignals(QUEUE, copies(driver, "a"), shared_until_ms=driver.wall_ms + age_ms))
    assert received(driver) == [b"1"] * woken


@pytest.mark.parametrize(("limit", "value"), [("STORED_MAX", 2), ("STORED_BYTES_MAX", 4)])
def test_only_undelivered_signals_need_room(driver, monkeypatch, limit, value):
    monkeypatch.setattr(signals, limit, value)
    given = copies(driver, "abc") + copies(driver, "d", is_delivered=True)
    assert driver.do(c.CopySignals(QUEUE, given, skips_refused=True)) == SignalsCopied(4, 3, refused=1)
    assert (send(driver, "e")[0].reason, stored(driver)) == ("signals_full", "ab")


@pytest.mark.parametrize(("deleted", "expected"), [("", "abcdef"), ("a", "bcdef"), ("dc", "abdef"), ("abcd", "bdef")])
def test_a_move_follows_the_signals_that_come_and_go_between_its_steps(driver, monkeypatch, deleted, expected):
    monkeypatch.setattr(signal_copies, "STEP_SIGNALS_MAX", 2)
    send(driver, "bdef")
    assert not driver.do(c.MoveMessages(QUEUE, OTHER)).done
    send(driver, "ac")
    for name in deleted:
        driver.do(c.DeleteSignal(QUEUE, name))
    assert not any(driver.txn.get(key).decode() in deleted for key in driver.keys(signals.COPY_CURSOR))
    assert any(driver.do(c.MoveMessages(QUEUE, OTHER)).done for _ in range(2))
    assert stored(driver, OTHER) == expected
    assert driver.keys(signals.COPY_CURSOR) == driver.keys(signals.UNCOPIED) == []


def test_a_move_counts_the_signals_that_it_skips(driver):
    wait(driver, "ab")
    send(driver, "abc", OTHER)
    reply = driver.do(c.MoveSkippingSignals(OTHER, QUEUE))
    assert (reply.signals, reply.lost_signals, reply.done, received(driver)) == (1, 2, True, [])


@pytest.mark.parametrize("has_copies", [False, True])
def test_signals_are_tracked_and_restored_from_the_first_version_that_knows_how(monkeypatch, has_copies):
    monkeypatch.setattr(signals, "STORED_MAX", 1)
    driver = Driver(versions.SIGNAL_COPIES if has_copies else versions.SIGNAL_COPIES - 1)
    assert getattr(wait(driver, "z", c.RestoredWait(OTHER)), "reason", None) == (None if has_copies else "conflict")
    driver = Driver(versions.DELIVERED_SIGNALS if has_copies else versions.DELIVERED_SIGNALS - 1)
    wait(driver, "ac")
    send(driver, "abc")
    [signal] = driver.machine.view().signals(QUEUE, "", "", 9)
    expected = ("b", driver.wall_ms, 2) if has_copies else ("a", 0, 1)
    assert (signal.name, signal.sent_ms, len(received(driver))) == expected


def test_a_move_is_not_disturbed_by_the_signals_of_other_queues(driver, monkeypatch):
    monkeypatch.setattr(signal_copies, "STEP_SIGNALS_MAX", 1)
    send(driver, "bc", OTHER)
    driver.do(c.MoveMessages(OTHER, "default/new"))
    send(driver, "a")
    reply = driver.do(c.MoveMessages(OTHER, "default/new"))
    assert (reply.done, reply.signals, reply.lost_signals) == (True, 1, 0)


def test_unreadable_signals_count_as_lost_and_towards_the_limit_of_a_step(driver, monkeypatch):
    monkeypatch.setattr(signal_copies, "STEP_SIGNALS_MAX", 3)
    send(driver, "abcd")
    for key in driver.keys(signals.SIGNAL):
        driver.txn.put(key, b"damaged")
    monkeypatch.setattr(table_audit, "check", lambda _: None)
    replies = [driver.do(c.MoveMessages(QUEUE, OTHER)) for _ in range(2)]
    assert [(reply.lost_signals, reply.done) for reply in replies] == [(3, False), (1, True)]


def test_a_signal_is_not_delivered_to_messages_that_earlier_signals_have_reached(driver, monkeypatch):
    monkeypatch.setattr(signals, "WOKEN_MAX", 1)
    for value in b"1", b"2":
        wait(driver, "aa")
        send(driver, "a", value=value)
        driver.do(c.DeleteSignal(QUEUE, "a"))
    assert send(driver, "a", value=b"3")[0].outcome == "stored"
    driver.do(c.Expire())
    assert sorted(received(driver)) == [b"1", b"1", b"2", b"2"]


def test_a_message_without_a_delay_or_a_name_does_not_wait(driver):
    parts = [c.EnqueuePart(0, delay_ms, blob(b"1")) for delay_ms in (None, 9000)]
    driver.do(c.EnqueueWithOptions(QUEUE, parts, options=[c.AppliedOption(raw(c.Waits()))]))
    assert (received(driver), driver.keys(signals.WAITER)) == ([None], [])


def test_a_signal_creates_no_queue_beyond_the_limit(driver, monkeypatch):
    monkeypatch.setattr("raftq.queues.queue_store.QUEUES_MAX", 1)
    assert (send(driver, "a", OTHER)[0].reason, driver.keys(signals.SIGNAL)) == ("too_many_queues", [])
