"""Errors before and after a task's own code."""

import inspect
from types import SimpleNamespace

import pytest
from django.dispatch import Signal
from django.tasks import task, task_backends

from raftq.django import task_run
from raftq.django.jobs import Job
from raftq.django.options import get_task_options
from raftq.worker.delivery import Rejected
from raftq.worker.job_state import JobState


@task
def answer():
    return 42


def fail(*_, **__):
    raise RuntimeError("broken")


def run():
    delivery = SimpleNamespace(id="1-0-1", enqueued_at_ms=0, failures=0, progress=None, _job_state=JobState())
    delivery.cancelled = delivery.is_lease_lost = False
    return task_run.run_task_once(task_backends["default"], "default", delivery, Job(task=answer.module_path))


def test_a_failing_receiver_does_not_repeat_a_finished_task(monkeypatch):
    monkeypatch.setattr(task_run, "task_finished", Signal())
    task_run.task_finished.connect(fail)
    assert run().value == 42


def test_a_result_that_cannot_be_built_does_not_repeat_the_task(monkeypatch):
    monkeypatch.setattr(task_run, "build_done", fail)
    with pytest.raises(Rejected, match="did its work"):
        run()


@pytest.mark.skipif("kwargs" not in inspect.signature(task).parameters, reason="`@task` takes no further arguments")
def test_the_decorator_task_takes_the_options_of_raftq():
    decorated = task(retries=3, timeout_seconds=60)(fail).using(priority=5)
    assert get_task_options(decorated) == {"retries": 3, "timeout_seconds": 60}
    with pytest.raises(ValueError, match="retries"):
        task(retries=-1)(fail)
