"""Results of tasks, read from another process."""

import asyncio

import pytest
from django.db import transaction
from django.tasks import Task, TaskResultStatus
from django.tasks.exceptions import TaskResultDoesNotExist

from raftq import Client
from raftq.django import task_options
from raftq.django.backend import RaftqBackend
from raftq.django.jobs import failure_reason, task_error
from tests.django.conftest import Run
from tests.django.tasks import fail, measure, note, reject


@pytest.mark.sweep
def test_a_result_has_what_the_task_returned(run: Run) -> None:
    result = note.using(priority=7).enqueue({"a": [1, None]}, times=2)
    assert (result.status, result.attempts) == ("READY", 0)
    run()
    result.refresh()
    assert (result.status, result.return_value, result.attempts) == (TaskResultStatus.SUCCESSFUL, {"a": [1, None]}, 1)
    found = note.get_result(result.id)
    assert (found.args, found.kwargs, found.task.priority) == ([{"a": [1, None]}], {"times": 2}, 7)
    assert asyncio.run(note.aget_result(result.id)).return_value == {"a": [1, None]}


@pytest.mark.sweep
def test_no_task_ends_before_it_began(run: Run) -> None:
    """The cluster counts times in milliseconds."""
    result = note.enqueue("a")
    run()
    result.refresh()
    times = [result.enqueued_at, result.started_at, result.finished_at]
    assert all(time.microsecond % 1000 == 0 for time in times)
    assert times == sorted(times)


def test_a_result_shows_a_task_that_waits_or_runs(client: Client) -> None:
    result = note.enqueue("a")
    assert note.get_result(result.id).status == "READY"
    [leased] = client.lease("default")
    running = note.get_result(result.id)
    assert (running.status, running.attempts, running.is_finished) == ("RUNNING", 1, False)
    client.nack("default", [leased.receipt], reason="LookupError: no such key")
    again = note.get_result(result.id)
    assert (again.status, again.attempts, again.errors[0].exception_class) == ("READY", 1, LookupError)


@pytest.mark.sweep
def test_a_failed_task_has_its_error(run: Run) -> None:
    result = fail.enqueue(2)
    run()
    result.refresh()
    assert (result.status, result.attempts) == ("FAILED", 2)
    [error] = result.errors
    assert error.exception_class is LookupError
    assert "attempt 2" in error.traceback
    assert "tasks.py:" in error.traceback


@pytest.mark.sweep
@pytest.mark.parametrize(("task", "status"), [(note, TaskResultStatus.SUCCESSFUL), (reject, "FAILED")])
def test_the_result_of_a_task_from_the_outbox_keeps_its_id(run: Run, task: Task, status: str) -> None:
    with transaction.atomic():
        result = task.enqueue(*["a"] * (task is note))
        assert task.get_result(result.id).status == "READY"
    run()
    result.refresh()
    assert result.status == status


@pytest.mark.sweep
def test_a_result_has_no_arguments_that_do_not_fit(run: Run) -> None:
    result = measure.enqueue("x" * 70_000)
    run()
    found = measure.get_result(result.id)
    assert (found.return_value, found.args) == (70_000, [])


@pytest.mark.sweep
def test_a_value_that_does_not_fit_is_an_error(run: Run) -> None:
    result = note.enqueue("x" * 70_000)
    run()
    result.refresh()
    assert (result.status, result.attempts) == ("FAILED", 1)
    assert "up to 64 KiB" in result.errors[0].traceback


@pytest.mark.sweep
@pytest.mark.parametrize("wrong", ["", "x", "default:", "default:1-2-3", "default:../../stats", "no queue:1-0-1", ":"])
def test_an_unknown_id_is_an_error(client: Client, wrong: str) -> None:
    note.enqueue("a")
    with pytest.raises(TaskResultDoesNotExist):
        note.get_result(wrong)


def test_results_may_be_switched_off() -> None:
    options = {"OPTIONS": {"result_seconds": None}}
    backend = RaftqBackend("default", options)
    assert not backend.supports_get_result
    with pytest.raises(NotImplementedError):
        backend.get_result("default:1-0-1")


def test_the_reason_of_a_failure_names_a_line_of_the_program() -> None:
    with pytest.raises(ValueError, match="retries") as caught:
        task_options(retries=-1)
    assert f"({__file__}:" in failure_reason(caught.value)


def test_the_text_of_a_failure_has_no_secret_of_a_url() -> None:
    url = "https://ada:" + "hunter2@example.org/?key=" + "hunter2"
    with pytest.raises(OSError, match="hunter2") as caught:
        raise OSError(url)
    for text in failure_reason(caught.value), task_error(caught.value).traceback:
        assert "OSError: https://ada:***@example.org/?key=***" in text
