"""The splitting rules, without a worker."""

from dataclasses import dataclass
from random import Random
from types import SimpleNamespace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftq import PauseQueue
from raftq.requests import DIED_ALONE
from raftq.worker.bulk.splitting import FAILURES_FOR_OUTAGE, RetrySize, Splitter, is_last_attempt
from raftq.worker.bulk.unfinished import PauseHistory
from raftq.worker.failures.decision import Retries


@dataclass(eq=False)
class Message:
    is_bad: bool = False
    failures: int = 0
    nack_reason: str | None = None
    group: str | None = None
    #: How often the message was settled in the current list.
    settlements: int = 0
    is_acked: bool = False

    @property
    def delivery(self):
        return SimpleNamespace(id="", deliveries=1 + self.failures, dead_letter=None, **vars(self))


def work(messages: list[Message], random: Random, *, acks_early: bool = False) -> list[list[Message]]:
    """Settle one list, and return its calls. acks_early: a failing call first acks its first message, if it is good."""
    for message in messages:
        message.settlements = 0
    splitter = Splitter(
        messages, lambda each: not each.settlements, random, RetrySize(), lambda each: each.failures > 2, PauseHistory()
    )
    calls = []
    while call := splitter.next_call():
        calls.append(call)
        has_failed = any(message.is_bad for message in call)
        for message in call[: acks_early and not call[0].is_bad] if has_failed else call:
            message.settlements, message.is_acked = message.settlements + 1, True
        assert len(call) == 1 or not any(message.failures > 2 for message in call)
        if not has_failed:
            splitter.on_return(call, has_success=True)
        elif splitter.on_raise(call):
            call[0].settlements, call[0].failures = call[0].settlements + 1, call[0].failures + 1
    for message in splitter.remaining():
        message.settlements += 1
    return calls


@pytest.mark.sweep
@given(st.lists(st.booleans(), max_size=60), st.integers(1, 60), st.integers(0, 3), st.booleans(), st.integers())
def test_good_messages_never_fail_and_each_is_settled_once(
    are_bad: list[bool], size: int, retries: int, acks_early: bool, seed: int
) -> None:
    messages, random = [Message(is_bad) for is_bad in are_bad], Random(seed)
    while leased := [each for each in messages if not each.is_acked and each.failures <= retries][:size]:
        progress = sum(each.failures + each.is_acked for each in leased)
        work(leased, random, acks_early=acks_early)
        assert [each.settlements for each in leased] == [1] * len(leased)
        assert sum(each.failures + each.is_acked for each in leased) > progress
    expected = [(False, retries + 1) if is_bad else (True, 0) for is_bad in are_bad]
    assert [(each.is_acked, each.failures) for each in messages] == expected


def test_halves_are_called_in_order() -> None:
    messages = [Message(is_bad=number == 2) for number in range(4)]
    calls = [[messages.index(each) for each in call] for call in work(messages, Random(1))]
    assert calls == [[0, 1, 2, 3], [0, 1], [2, 3], [2], [3]]


def test_an_outage_costs_eight_calls_and_spares_messages_that_have_failed_before() -> None:
    messages = [Message(is_bad=True, failures=number % 2) for number in range(1000)]
    calls = work(messages, Random(1))
    assert [len(call) for call in calls] == [500, 250, 125] + [1] * (FAILURES_FOR_OUTAGE - 3)
    assert max(each.failures for each in messages) == 1


def test_retries_share_calls_of_growing_size_except_for_last_attempts() -> None:
    messages = [Message(failures=failures) for failures in [3, 3, *[1] * 20, 0, 0, 0]]
    assert [len(call) for call in work(messages, Random(1))] == [3, 1, 2, 4, 8, 5, 1, 1]


def test_bad_messages_are_not_searched_for_again() -> None:
    assert [len(call) for call in work([Message(True, failures=1) for _ in range(6)], Random(1))] == [1] * 6


def splitter_of(messages: list[Message], size: RetrySize | None = None) -> Splitter:
    return Splitter(messages, lambda _: True, Random(1), size or RetrySize(), lambda _: False, PauseHistory())


def test_calls_that_return_only_failures_count_towards_an_outage_until_one_succeeds() -> None:
    splitter = splitter_of([Message(failures=1) for _ in range(50)], RetrySize(4))
    sizes = []
    while call := splitter.next_call():
        sizes.append(len(call))
        splitter.on_return(call, has_success=len(sizes) == 5)
    assert sizes == [4, 1, 1, 1, 1, 2] + [1] * (FAILURES_FOR_OUTAGE - 1)
    assert len(splitter.remaining()) == 50 - sum(sizes)


@pytest.mark.parametrize(
    ("groups", "is_for_group", "calls"), [("aba", True, ["aa", "b"]), ("aa", True, []), ("ab", False, [])]
)
def test_the_pause_of_a_group_splits_a_call_with_several_groups(groups, is_for_group, calls) -> None:
    splitter = splitter_of([Message(group=group) for group in groups])
    assert splitter.split_by_group(splitter.next_call(), PauseQueue(1, group=is_for_group)) == bool(calls)
    assert ["".join(each.group for each in call) for call in iter(splitter.next_call, [])] == calls


@pytest.mark.parametrize(
    ("settings", "retries", "reason", "first_alone"),
    [
        ({"max_failures": 4}, None, "failed", 3),
        ({"max_failures": 1}, None, "failed", 1),
        ({}, 2, "failed", 2),
        ({}, 1, None, 2),
        ({}, 2, DIED_ALONE, 3),
        ({"dead_letter_queue": None}, 2, "failed", 2),
    ],
)
def test_a_last_retry_runs_alone_and_a_crash_earns_another(settings, retries, reason, first_alone) -> None:
    messages = [Message(failures=failures, nack_reason=reason) for failures in range(6)]
    assert [each for each in messages if is_last_attempt(each, Retries(retries), settings)] == messages[first_alone:]


@pytest.mark.parametrize(("retries", "runs_alone"), [(2, True), (3, False), (None, False)])
def test_the_last_retry_runs_alone_also_without_a_dead_letter_setting(retries, runs_alone):
    settings = {"dead_letter_queue": None, "dead_letters_to": "jobs.dead", "max_failures": None}
    assert is_last_attempt(Message(failures=2, nack_reason="failed"), Retries(retries), settings) is runs_alone
