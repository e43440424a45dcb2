"""The signal `task_finished` and the stored result agree, however a task fails."""

import asyncio
import sys
import threading
from decimal import InvalidOperation

import pytest
from django.tasks import TaskResultStatus
from django.tasks.signals import task_finished, task_started

import raftq.django
from raftq import Rejected
from raftq.django.task_run import run_task_once
from raftq.django.task_worker import TaskWorker
from raftq.requests import DIED_ALONE
from raftq.worker.processes.messages import JobCrashed
from tests.django import failing_tasks as tasks
from tests.django.tasks import done, fail, note

#: An event for each attempt, which is set when its thread has left the task.
attempt_ends = []


@pytest.fixture
def finished(monkeypatch):
    found = []

    def run_and_tell(*arguments):
        attempt_ends.append(ended := threading.Event())
        try:
            return run_task_once(*arguments)
        finally:
            ended.set()

    monkeypatch.setattr("raftq.django.task_worker.run_task_once", run_and_tell)

    def receive(sender, task_result, **_):
        assert sender is raftq.django.RaftqBackend
        assert (sys.exception() is not None) == (task_result.status == "FAILED")
        found.append(task_result)

    done.clear()
    tasks.released.clear()
    task_finished.connect(receive)
    yield found
    task_finished.disconnect(receive)


def end_abandoned_threads():
    tasks.released.set()
    while attempt_ends:
        attempt_ends.pop().wait()


def check_failed(result, finished, error, attempts):
    end_abandoned_threads()
    result.refresh()
    [sent] = finished
    for each in result, sent:
        assert (each.status, each.errors[-1].exception_class, each.attempts) == ("FAILED", error, attempts)
        assert each.finished_at is not None
    for name in "id", "enqueued_at", "started_at", "last_attempted_at", "worker_ids":
        assert getattr(result, name) == getattr(sent, name)


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("task", "error", "attempts"),
    [
        (tasks.raises, InvalidOperation, 2),
        (tasks.exits, SystemExit, 2),
        (tasks.hangs, TimeoutError, 1),
        (tasks.returns_an_object, Rejected, 1),
        (tasks.returns_too_much, Rejected, 1),
    ],
)
def test_a_failed_task_finishes_once_with_its_times_and_workers(run, finished, task, error, attempts):
    result = task.enqueue()
    run("default")
    check_failed(result, finished, error, attempts)
    assert (result.started_at < result.last_attempted_at) == (attempts > 1)
    assert "unknown" not in result.worker_ids


@pytest.mark.sweep
@pytest.mark.parametrize(("is_temporary", "attempts"), [(True, 2), (False, 1)])
def test_retry_on_decides_when_a_task_finishes(run, finished, is_temporary, attempts):
    result = tasks.raises_with_a_cause.enqueue(is_temporary)
    run("default")
    check_failed(result, finished, LookupError, attempts)


@pytest.mark.slow
def test_retry_on_judges_the_original_exception_in_a_process_and_spares_a_timeout(client, monkeypatch):
    monkeypatch.setenv("DJANGO_SETTINGS_MODULE", "tests.django.settings")
    worker = TaskWorker()
    monkeypatch.setitem(vars(raftq.django), "worker", worker)
    worker.processes = 1
    results = [*map(tasks.raises_with_a_cause.enqueue, [True, False]), tasks.converts_its_timeout.enqueue()]
    asyncio.run(worker.run(until_empty=True, queues=["default"]))
    for result in results:
        result.refresh()
    assert [result.attempts for result in results] == [2, 1, 2]


@pytest.mark.sweep
def test_a_successful_retry_keeps_the_start_of_the_first_attempt(run):
    result = fail.enqueue(1)
    run("default")
    result.refresh()
    assert result.status == TaskResultStatus.SUCCESSFUL
    assert result.started_at < result.last_attempted_at


@pytest.mark.sweep
def test_a_failing_receiver_of_task_started_fails_the_attempt(run, finished):
    def receive(**_):
        raise KeyError

    result = note.enqueue("a")
    task_started.connect(receive)
    try:
        run("default")
    finally:
        task_started.disconnect(receive)
    check_failed(result, finished, KeyError, 2)
    assert done == []


@pytest.mark.sweep
def test_a_task_finishes_at_the_failure_limit_of_its_queue(client, run, finished):
    client.queue("default.dead").define()
    client.queue("default").define(max_failures=1, dead_letter_queue="default.dead")
    result = tasks.raises.enqueue()
    run("default")
    check_failed(result, finished, InvalidOperation, 1)


@pytest.mark.slow
def test_a_task_that_crashes_its_process_finishes(client, finished, monkeypatch):
    monkeypatch.setenv("DJANGO_SETTINGS_MODULE", "tests.django.settings")
    worker = TaskWorker()
    monkeypatch.setitem(vars(raftq.django), "worker", worker)
    worker.processes = 1
    result = tasks.crashes.enqueue()
    asyncio.run(worker.run(until_empty=True, queues=["default"]))
    check_failed(result, finished, JobCrashed, 1)
    assert result.started_at is not None


@pytest.mark.sweep
def test_a_task_that_has_crashed_its_workers_finishes(client, run, finished):
    result = note.enqueue("a")
    for _ in range(3):
        [leased] = client.lease("default")
        client.nack("default", [leased.receipt], delay_seconds=0, reason=DIED_ALONE + "default")
    run("default")
    check_failed(result, finished, JobCrashed, 3)


@pytest.mark.sweep
def test_a_task_that_cannot_be_imported_finishes_under_its_own_name(run, finished, monkeypatch):
    result = tasks.raises.enqueue()
    monkeypatch.delattr(tasks, "raises")
    run("default")
    check_failed(result, finished, ImportError, 2)
    assert finished[0].task.module_path == result.task.module_path
    assert result.started_at is not None


@pytest.mark.sweep
def test_a_function_that_is_no_longer_a_task_finishes(run, finished, monkeypatch):
    result = tasks.raises.enqueue()
    monkeypatch.setattr(tasks, "raises", tasks.raises.func)
    run("default")
    check_failed(result, finished, Rejected, 1)


@pytest.mark.sweep
@pytest.mark.parametrize("blocks", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_a_running_task_that_is_cancelled_fails(client, run, finished, blocks):
    result = tasks.is_cancelled.enqueue(blocks)
    run("default")
    end_abandoned_threads()
    [sent] = finished
    for each in sent, tasks.is_cancelled.get_result(result.id):
        assert each.status == "FAILED"
        assert "cancelled" in each.errors[0].traceback


@pytest.mark.sweep
@pytest.mark.parametrize("reason", ["cancelled", "retention"])
def test_a_task_that_is_removed_while_it_waits_fails(client, run, reason):
    run("default")
    body = {"task": note.module_path}
    sent = client.queue("default").enqueue(body, expires_seconds=1 if reason == "retention" else None)
    if reason == "cancelled":
        client.cancel_message("default", sent.id)
    while not client.job("default", sent.id, wait_seconds=10).has_ended:
        pass
    result = note.get_result(f"default:{sent.id}")
    result.refresh()
    assert (result.status, result.attempts, result.started_at) == ("FAILED", 0, None)
    assert (result.errors[0].exception_class, result.errors[0].traceback) == (Exception, reason)


def test_a_result_that_was_stored_with_the_metadata_of_django_tasks_is_read(client):
    job = {"task": note.module_path, "args": ["a"]}
    times = dict.fromkeys(["enqueued_at", "started_at"], "2026-01-01T00:00:00Z")
    sent = client.queue("default").enqueue(job)
    client.change_queue("default", {"result_seconds": 60})
    with client.queue("default").consume() as consumer:
        next(consumer).ack(result={"job": job, "value": 7, "worker_ids": ["a:1"], "metadata": {"rows": 3}, **times})

    result = note.get_result(f"default:{sent.id}")
    assert (result.return_value, result.args) == (7, ["a"])


@pytest.mark.sweep
@pytest.mark.parametrize("package", ["raftq.client.worker", "raftq.worker"])
def test_a_stored_error_of_the_worker_has_its_class_whichever_release_stored_it(client, package):
    sent = client.queue("default").enqueue({"task": note.module_path})
    client.change_queue("default", {"result_seconds": 60})
    [leased] = client.lease("default")
    client.reject("default", [leased.receipt], reason=f"{package}.delivery.Rejected: no")

    result = note.get_result(f"default:{sent.id}")
    assert result.errors[0].exception_class is Rejected
