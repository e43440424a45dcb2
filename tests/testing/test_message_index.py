"""The work of a `Recorder` grows with its jobs, and its index changes nothing that a test can see."""

import sys
import threading
import warnings
from contextlib import suppress
from unittest.mock import patch

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from raftq import Client, NotFound, Refused, Worker, testing
from raftq.testing import Recorder
from raftq.testing.message_index import Entry, MessageIndex


def run_at_once(worker, task, count):
    with Recorder(run=worker):
        for number in range(count):
            task.enqueue(number)
            task.using(delay_seconds=60).enqueue(number)


def read_and_cancel_each(worker, task, count):
    with Recorder() as recorder:
        jobs = task.enqueue_many([task.message(number) for number in range(count)])
        assert all(job.cancel() for job in jobs[::2])
        recorder.work(worker)
        assert [job.result() for job in jobs[1::2]] == list(range(1, count, 2))


def look_up_each(_worker, _task, count):
    with Recorder(), Client() as client, warnings.catch_warnings(action="ignore"):  # of the dedup ids
        ids = [client.queue("jobs").enqueue(number, dedup_id=str(number)).id for number in range(count)]
        assert [client.job_by_key("jobs", dedup_id=str(number)).id for number in range(count)] == ids


def different_delays(worker, task, count):
    with Recorder() as recorder:
        jobs = [task.using(delay_seconds=1000 - number).enqueue(number) for number in range(count)]
        recorder.work(worker)
        assert jobs[0].result() == 0


def simulation_calls(use, count):
    """Count the calls and resumptions of the simulation's functions, in all threads."""
    worker = Worker()

    @worker.task(result_seconds=60)
    def echo(number: int) -> int:
        return number

    calls = 0

    def count_call(frame, _event, _argument):
        nonlocal calls
        calls += frame.f_globals.get("__package__") == testing.__name__

    former = sys.gettrace(), threading.gettrace()
    sys.settrace(count_call)
    threading.settrace(count_call)
    try:
        use(worker, echo, count)
    finally:
        sys.settrace(former[0])
        threading.settrace(former[1])
    return calls


@pytest.mark.sweep
@pytest.mark.parametrize("use", [run_at_once, read_and_cancel_each, look_up_each, different_delays])
def test_four_times_the_jobs_take_four_times_the_work(use):
    assert simulation_calls(use, 40) <= 4.2 * simulation_calls(use, 10)


class FullScan(MessageIndex):
    """Visits every message in every pass."""

    def due(self, messages, now_seconds, start=0):
        for position, message in self._topics.with_copies(messages, start):
            due_seconds = self._due_seconds_of(message)
            if due_seconds is not None and due_seconds <= now_seconds:
                yield Entry(position, message)

    def update(self, messages):
        self._clear()
        super().update(messages)
        self._messages = messages

    def delayed(self):
        return ((0.0, message) for _, message in self._topics.with_copies(self._messages))


DELAYS = st.sampled_from([0, 0, 5, 10, 20, 900])
#: What a test does. A job does the same, with the action that is its argument.
ACTIONS = st.one_of(
    st.tuples(st.sampled_from(["reschedule", "cancel", "remove"]), st.integers(0, 9), DELAYS),
    st.tuples(st.sampled_from(["enqueue", "wait", "signal", "clear", "unhandled"]), st.integers(0, 1), DELAYS),
)
STEPS = st.one_of(
    ACTIONS,
    st.tuples(st.sampled_from(["job", "job", "job", "failing job"]), ACTIONS, DELAYS),
    st.tuples(st.sampled_from(["work", "reverse", "replace"]), st.none(), DELAYS),
)


def history(steps):
    """Return which jobs have run at which time, and what the test reads at the end."""
    worker = Worker()
    runs, ids = [], []

    @worker.handler("jobs", retries=1, backoff_seconds=0)
    def job(body: list) -> None:
        number, fails, action = body
        runs.append((number, recorder._jobs.now_seconds))
        if action is not None:
            act(*action)
        if fails:
            raise ValueError

    def act(kind, value, seconds):
        queue = client.queue("jobs")
        with suppress(Refused):
            if kind in ("job", "failing job", "enqueue"):
                body = [len(ids), kind == "failing job", None if kind == "enqueue" else value]
                ids.append(queue.enqueue(body, delay_seconds=seconds).id)
            elif kind == "wait":
                ids.append(queue.enqueue([len(ids), False, None], wait_for=str(value), delay_seconds=seconds + 1).id)
            elif kind == "unhandled":
                client.queue("others").enqueue(value, delay_seconds=seconds)
            elif kind == "signal":
                client.signal("jobs", str(value))
            elif kind == "reschedule" and ids:
                client.reschedule_message("jobs", ids[value % len(ids)], delay_seconds=seconds)
            elif kind == "cancel" and ids:
                client.cancel_message("jobs", ids[value % len(ids)])
            elif kind == "work":
                recorder.work(worker, seconds=seconds, follow_failures=True)
            elif kind == "remove":
                del recorder.messages[value : value + 1]
            elif kind == "clear":
                recorder.messages.clear()
            elif kind == "reverse":
                recorder.messages.reverse()
            elif kind == "replace":
                recorder.messages = recorder.messages[1:]

    with Recorder() as recorder, Client() as client:
        for step in steps:
            act(*step)
        recorder.work(worker, follow_failures=True)
        return runs, recorder._jobs.now_seconds, [each.state for each in client.jobs("jobs", ids)]


@pytest.mark.sweep
@settings(max_examples=30)
@given(st.lists(STEPS, min_size=5, max_size=14))
@example([("wait", 0, 900), ("job", ("signal", 0, 0), 5), ("enqueue", 0, 10)])
@example([("enqueue", 0, 900), ("enqueue", 0, 5), ("work", None, 0), ("reschedule", 0, 0), ("reschedule", 1, 20)])
def test_jobs_run_as_if_each_pass_visited_every_message(steps):
    with patch("raftq.testing.simulated_cluster.MessageIndex", FullScan):
        expected = history(steps)
    assert history(steps) == expected


def test_a_removed_message_neither_runs_nor_is_found_and_a_job_can_end_a_delay():
    worker = Worker()
    ran, jobs = [], {}

    @worker.task(result_seconds=60)
    def note(name: str) -> None:
        ran.append(name)
        if name == "hurry":
            jobs["late"].reschedule(delay_seconds=1)

    def enqueue(name, **options):
        jobs[name] = note.using(**options).enqueue(name)
        jobs[name].status()

    with Recorder() as recorder:
        for name in "abcde":
            enqueue(name)
        recorder.messages[:4] = [recorder.messages[3], recorder.messages[1], recorder.messages[0]]
        with pytest.raises(NotFound):
            jobs["c"].status()

        for name, delay in ("late", 900), ("second", 20), ("hurry", 10), ("third", 30):
            enqueue(name, delay_seconds=delay)
        recorder.work(worker, seconds=25)
    assert ran == [*"dbae", "hurry", "late", "second"]
