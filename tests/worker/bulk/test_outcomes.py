"""The outcome of each message for a value that a bulk handler returns, and the reason that its dead letter gets."""

import pickle
import threading
from concurrent.futures import Future
from contextlib import closing
from contextvars import Context
from types import SimpleNamespace

import pytest

from raftq import BulkResult, PauseQueue, Rejected
from raftq.worker.bulk.call import BulkCall, await_entries, wait_for_futures
from raftq.worker.bulk.unfinished import PauseHistory, pause_for
from raftq.worker.failures.decision import Unfinished
from raftq.worker.threads.thread_pool import Outcome
from tests.worker.bulk.helpers import failing


def future(value):
    finished = Future()
    if isinstance(value, Exception):
        finished.set_exception(value)
    elif value == "cancelled":
        finished.cancel()
    else:
        finished.set_result(value)
    return finished


def named(*entries):
    result = BulkResult()
    for message, entry in entries:
        (result.fail if isinstance(entry, BaseException) else result.succeed)(message, entry)
    return result


def outcomes(function, rows=(1, 2), wanted=(True, False), name="store"):
    with closing(BulkCall(name, function, [list(rows)], wanted)) as call:
        return call.outcomes(call.run())


def brief(outcomes):
    return [value if error is None else type(error) for value, error in outcomes]


@pytest.mark.parametrize(
    ("function", "reason"),
    [
        (lambda _: [None], "store returned 1 entries for 2 messages"),
        (lambda _: {"batchItemFailures": [1]}, "store returned batchItemFailures"),
        (lambda _: {"errors": [OSError()]}, "store returned OSError"),
        (lambda _: Future(), "store returned Future"),
        (lambda _: [OSError, OSError], "the class OSError"),
        (lambda _: [BulkResult(), BulkResult()], "returned a BulkResult for each message"),
        (lambda _: [None, [future("cancelled")]], "returned unfinished or failed work"),
        (lambda _: failing("1"), "store named a str"),
        (lambda _: failing(1) and None, "did not return it"),
        (lambda rows: rows.reverse() or [None, OSError()], "store has reordered"),
    ],
)
def test_an_unclear_value_rejects_all_messages_and_says_why(function, reason):
    assert [(type(error), reason in str(error)) for _, error in outcomes(function)] == [(Rejected, True)] * 2


@pytest.mark.parametrize(
    ("function", "expected"),
    [
        (lambda _: ("a", "b"), ["a", None]),
        (lambda _: {"batchItemFailures": []}, [Rejected, None]),
        (lambda _: {"sent": future("a")}, [Rejected, None]),
        (lambda _: [future("a"), future(OSError())], ["a", OSError]),
        (lambda _: [Future(), future("cancelled")], [TypeError, TypeError]),
        (lambda _: [int, await_entries([])], [int, TypeError]),
        (lambda _: named((1, "a"), (2, "b")), ["a", None]),
        (lambda _: named((1, OSError()), (1, KeyError())), [OSError, None]),
        (lambda rows: rows.reverse() or ["a", "b"], [Rejected, None]),
        (lambda rows: rows.reverse() or ["a", "a"], ["a", None]),
        (lambda rows: rows.append(3) or ["a", OSError()], ["a", OSError]),
    ],
)
def test_only_a_message_whose_result_is_wanted_needs_and_gets_one(function, expected):
    assert brief(outcomes(function)) == expected


def test_the_error_for_a_value_that_is_no_result_names_its_type():
    assert "store returned int, but results are needed" in str(outcomes(lambda _: 2)[0].error)
    assert "store returned a Future" in str(outcomes(lambda _: [Future(), None])[0].error)


def test_a_handler_that_replaces_at_most_one_item_gets_no_warning(caplog):
    def replace_one(rows):
        rows[0] = 3
        return rows

    assert brief(outcomes(replace_one, name="tidy")) == [3, None]
    assert brief(outcomes(lambda _: [["a"], None], name="tidy")) == [["a"], None]
    assert caplog.messages == []


@pytest.mark.parametrize("rows", [(object(), object()), ([1], (1,)), (1, True), ("a", b"a")])
def test_a_failure_does_not_spread_to_a_body_that_only_looks_alike(rows):
    assert brief(outcomes(lambda rows: failing(rows[0]), rows)) == [ValueError, None]


def test_a_copy_names_a_body_that_has_changed_since():
    assert brief(outcomes(lambda rows: rows[1].clear() or failing([2]), ([1], [2]))) == [None, ValueError]


@pytest.mark.parametrize(("successes", "expected"), [("a", ["a", Unfinished]), ("ab", ["a", "b"]), ("abc", ["c", "b"])])
def test_beside_a_pause_each_success_finishes_only_one_of_equal_bodies(successes, expected):
    found = outcomes(
        lambda _: named(*[([1], each) for each in successes], (2, PauseQueue(1))), ([1], [1], 2, 2), [True] * 4
    )
    assert brief(found) == [*expected, PauseQueue, PauseQueue]


@pytest.mark.parametrize(
    ("owner", "error", "expected"),
    [
        ("by its body", OSError(), [[OSError, None], [None, None]]),
        ("by its result", OSError(), [[None, None], [OSError, None]]),
        ("unknown", OSError(), [[Unfinished, None]] * 2),
        ("unknown", PauseQueue(1), [[Unfinished, Unfinished]] * 2),
        ("neither", OSError(), [[None, None]] * 2),
    ],
)
def test_a_failure_from_another_thread_reaches_the_calls_that_it_may_belong_to(owner, error, expected):
    calls = [BulkCall("store", print, [[[1], [own]]], [False] * 2) for own in (2, 3)]
    with closing(calls[0]), closing(calls[1]):
        result = BulkResult() if owner == "by its result" else Context().run(BulkResult)
        body = {"by its body": calls[0].arguments[0][0], "neither": [4]}.get(owner, [1])
        Context().run(result.fail, body, error)
    assert [brief(call.outcomes(BulkResult())) for call in calls] == expected
    assert [call.has_named_failures for call in calls] == list(map(any, expected))


def test_a_result_from_another_process_keeps_its_entries():
    data = pickle.dumps(named((1, "a"), (2, OSError())))
    assert brief(outcomes(lambda _: pickle.loads(data))) == ["a", OSError]


async def test_only_the_awaitable_entries_are_replaced():
    error = OSError()
    assert await await_entries(["a", future("b"), None, future(error), await_entries([])]) == [
        "a",
        "b",
        None,
        error,
        [],
    ]


@pytest.mark.parametrize("kind", [list, tuple])
def test_a_process_waits_for_the_futures_among_the_entries(kind):
    late = Future()
    threading.Timer(0.02, late.set_result, ["a"]).start()
    wait_for_futures(None)
    wait_for_futures(kind([None, future("cancelled"), late]))
    assert late.done()


def deliveries(bodies):
    return [SimpleNamespace(id=str(at), body=body, settling=False) for at, body in enumerate(bodies)]


def after_call(history, messages, letters):
    """Each letter is an outcome: paused, unfinished, failed or succeeded."""
    errors = {"p": PauseQueue(1), "u": Unfinished(), "f": OSError(), "s": None}
    history.after_call("limited", messages, [Outcome(error=errors[letter]) for letter in letters])


@pytest.mark.parametrize(
    ("bodies", "letters", "sizes"),
    [
        ("abcde", "puuuu", [1, 2, 2]),
        ("abcde", "uuuup", [2, 2, 1]),
        ("abcde", "psuuu", [1, 4]),
        ("abcde", "suupu", [3, 1, 1]),
        ("abcde", "fuuuu", [5]),
        ("abc", "ppf", [3]),
        ("aab", "ppf", [1, 1, 1]),
        ("aaa", "pps", [3]),
    ],
)
def test_a_pause_splits_the_next_calls_only_if_work_may_repeat(bodies, letters, sizes):
    history, messages = PauseHistory(), deliveries(bodies)
    after_call(history, messages, letters)
    for size in sizes:
        assert history.call_size(messages) == size
        del messages[:size]


def test_a_message_falls_further_behind_with_each_pause_until_it_is_forgotten(monkeypatch):
    monkeypatch.setattr("raftq.worker.bulk.unfinished._MESSAGES_MAX", 2)
    history, messages = PauseHistory(), deliveries("abcd")
    after_call(history, messages[:2], "pu")
    for rank in range(3):
        assert (list(map(history.rank, messages)), history.call_size(messages)) == ([rank, 0, 0, 0], 1)
        after_call(history, messages[:1], "p")
    after_call(history, messages[1:], "sup")
    assert history.rank(messages[0]) == 3
    after_call(history, messages[2:], "up")
    assert history.rank(messages[0]) == 0


@pytest.mark.parametrize(("failures", "expected"), [(0, [True, False]), (49, [False, False])])
def test_only_the_first_list_of_a_worker_may_be_stuck_and_only_by_releases(failures, expected):
    history = PauseHistory()
    assert [history.begin_list([SimpleNamespace(deliveries=50, failures=failures)]) for _ in range(2)] == expected


def test_the_pause_of_a_group_covers_only_that_group():
    group, queue = PauseQueue(1, group=True), PauseQueue(1)
    assert [pause_for(name, [(None, group), ("a", group)]) for name in ("a", "b", None)] == [group, None, None]
    assert pause_for("b", [("a", group), ("a", queue)]) is queue


@pytest.mark.parametrize("error", [PauseQueue(60), Rejected("no"), ConnectionError()])
def test_a_result_that_two_calls_share_means_the_same_to_both(error):
    shared = []

    def store(rows):
        if not shared:
            shared.append(named((rows[0], error)))
        return shared[0]

    first, second = (brief(outcomes(store)) for _ in range(2))
    assert first == second
    assert outcomes(store)[0].error is error
