"""When a relay probes between its polls. The real loop runs on a fake clock, with a table that is a list of times."""

from collections import deque
from itertools import pairwise
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftq.outbox import probes, relay_thread
from raftq.outbox.relay_thread import BUSY_PAUSE_SECONDS, IDLE_PAUSE_SECONDS, Relay

EPSILON = 1e-6


class Run:
    """Stands in for the clock, the event that stops the relay, the outbox and the relay's poll."""

    label = name = "shop"

    def __init__(self, commits, seconds, *, foreign_from=None, probe_seconds=0.0, error=None, is_complete=True):
        self.now = 0.0
        self.deployment = Mock()
        self.close = Mock()
        self.polls, self.probes, self.sends, self.waits = [], [], [], []
        self._pending = deque(sorted(commits))
        self._end = seconds
        self._foreign_from = seconds + 1 if foreign_from is None else foreign_from
        self._probe_seconds = probe_seconds
        self._error = error
        self._is_complete = is_complete

        with pytest.MonkeyPatch.context() as patch:
            for module in probes, relay_thread:
                patch.setattr(module, "time", SimpleNamespace(monotonic=lambda: self.now))
            patch.setattr(relay_thread, "threading", SimpleNamespace(Event=lambda: self, Thread=_no_thread))
            self._relay = Relay(self, Mock())
            self._relay._poll = self._poll
            self._relay.run()

    def is_set(self):
        return self.now >= self._end

    def wait(self, seconds):
        self.now = min(self.now + seconds, max(self._end, self.now))
        return self.is_set()

    def surveys(self):
        return {}

    def probe(self):
        return self._finds_nothing

    def _finds_nothing(self):
        self.probes.append(self.now)
        self.now += self._probe_seconds
        if self._error is not None:
            raise self._error
        return self.now < self._foreign_from and not self._has_row()

    def _has_row(self):
        return bool(self._pending) and self._pending[0] <= self.now

    def _poll(self, _deadline, **_):
        self.polls.append(self.now)
        if self._has_row():
            self.sends.append(self.now)
        while self._has_row():
            self.waits.append(self.now - self._pending.popleft())
            self._relay._recorded_rows += 1
        return self._is_complete


def _no_thread(**_):
    return SimpleNamespace(ident=None)


@pytest.mark.sweep
@settings(max_examples=50)
@given(st.lists(st.floats(0, 2), max_size=30))
def test_a_relay_in_use_picks_up_a_row_at_its_next_probe_and_sends_a_stream_in_bulk(commits):
    run = Run([0, *commits], 3)
    for commit, wait in zip(sorted([0, *commits]), run.waits, strict=True):
        follows_a_send = any(0 <= commit - send <= BUSY_PAUSE_SECONDS for send in run.sends)
        assert wait <= (BUSY_PAUSE_SECONDS if follows_a_send else probes.PAUSE_SECONDS) + EPSILON
    assert all(later - earlier >= BUSY_PAUSE_SECONDS - EPSILON for earlier, later in pairwise(run.sends))
    assert len(run.probes) <= 3 / probes.PAUSE_SECONDS


def test_a_relay_probes_only_for_a_minute_after_a_row():
    run = Run([5], 80)
    assert (run.probes[0], run.probes[-1]) == pytest.approx((5, 65), abs=0.3)
    assert len(run.polls) == pytest.approx(80 / IDLE_PAUSE_SECONDS, abs=3)


@pytest.mark.parametrize(("value", "is_probing"), [("0", False), ("1", True), ("", True)])
def test_the_variable_turns_the_probes_off(monkeypatch, value, is_probing):
    monkeypatch.setenv("RAFTQ_OUTBOX_PROBES", value)
    run = Run([0, 0.5], 1)
    assert (bool(run.probes), len(run.waits)) == (is_probing, 2)


def test_a_row_for_another_relay_costs_one_probe_and_one_poll_after_each_send():
    run = Run([0, 5], 10, foreign_from=0)
    assert len(run.probes) == 2
    assert len(run.polls) <= 10 / IDLE_PAUSE_SECONDS + 5


def test_a_relay_does_not_probe_while_it_skips_a_queue():
    assert Run([0], 1, is_complete=False).probes == []


@pytest.mark.parametrize("probe_seconds", [0.005, 0.05, 0.5])
def test_probes_take_at_most_a_quarter_of_the_time_of_a_slow_database(probe_seconds):
    run = Run([0], 10, probe_seconds=probe_seconds)
    assert min(later - earlier for earlier, later in pairwise(run.probes)) >= 4 * probe_seconds - EPSILON


def test_after_a_failed_probe_the_relay_reconnects_renews_its_heartbeat_and_polls():
    run = Run([0], 1, error=ConnectionError())
    [probed_at] = run.probes
    assert probed_at in run.polls
    assert (run.close.call_count, run.deployment.on_disconnect.call_count) == (2, 1)  # it also closes when it stops


def test_sqlite_is_not_probed(relay):
    relay.send_waiting()
    assert relay._outbox.probe() is None
