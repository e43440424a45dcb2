"""Tasks of a Django project on a real node."""

import asyncio
import logging
from collections.abc import Iterator
from datetime import timedelta
from typing import Any

import pytest
from asgiref.sync import sync_to_async
from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.db import transaction
from django.tasks import Task, TaskResult, TaskResultStatus
from django.tasks.exceptions import TaskResultDoesNotExist
from django.tasks.signals import task_finished
from django.test import override_settings
from django.utils import timezone

import raftq.django
from raftq import Client, Rejected
from raftq.django import task_options
from raftq.django.backend import RaftqBackend
from raftq.django.task_worker import TaskWorker
from raftq.testing import Server
from tests.django.conftest import Run
from tests.django.tasks import (
    done,
    fail,
    fail_thrice,
    hang,
    not_a_task,
    note,
    persist,
    query,
    reject,
    released,
    report,
    return_a_set,
    send,
    sync,
    sync_with_breaker,
    throttled,
)


@pytest.fixture(autouse=True)
def _nothing_is_done() -> None:
    done.clear()


@pytest.fixture
def finished() -> Iterator[list[TaskResult]]:
    """The results with which the signal `task_finished` was sent."""
    found: list[TaskResult] = []

    def receive(task_result: TaskResult, **_: Any) -> None:
        found.append(task_result)

    task_finished.connect(receive)
    yield found
    task_finished.disconnect(receive)


@pytest.mark.sweep
def test_a_task_gets_its_arguments(run: Run) -> None:
    note.enqueue({"a": [1, None]}, times=2)
    send.enqueue("ada")
    run()
    assert sorted(done, key=str) == ["ada", {"a": [1, None]}, {"a": [1, None]}]


@pytest.mark.sweep
def test_a_task_waits_for_its_time(run: Run) -> None:
    due = timezone.now() + timedelta(seconds=0.5)
    note.using(run_after=due).enqueue("later")
    run()
    assert done == ["later"]
    assert timezone.now() >= due


@pytest.mark.sweep
def test_tasks_run_by_priority(run: Run) -> None:
    for priority in (-100, 0, 21, 100):
        note.using(priority=priority).enqueue(priority)
    run()
    assert done == [100, 21, 0, -100]


@pytest.mark.sweep
def test_a_worker_runs_only_the_tasks_of_its_queues(run: Run) -> None:
    note.enqueue("a note")
    send.enqueue("ada")
    run("mails")
    assert done == ["ada"]


@pytest.mark.sweep
def test_a_failed_task_runs_again_and_knows_its_attempt(run: Run, finished: list[TaskResult]) -> None:
    result = fail.enqueue(1)
    run()
    assert done == [(1, result.id), (2, result.id)]
    assert [(found.status, found.attempts) for found in finished] == [(TaskResultStatus.SUCCESSFUL, 2)]


@pytest.mark.sweep
def test_a_task_that_fails_too_often_becomes_a_dead_letter(
    client: Client, run: Run, finished: list[TaskResult]
) -> None:
    fail.enqueue(2)
    run()
    [letter] = client.queue("default.dead").peek().messages
    assert letter.dead_letter is not None
    assert letter.dead_letter.reason.startswith("rejected: LookupError: attempt 2 (")
    frame, cause = (letter.dead_letter.traceback or "").splitlines()
    assert frame.endswith(", in fail")
    assert cause == "Caused by ConnectionResetError: restarted"
    [found] = finished
    assert (found.status, found.errors[0].exception_class) == ("FAILED", LookupError)
    assert "LookupError: attempt 2" in found.errors[0].traceback


@pytest.mark.sweep
def test_a_task_may_have_its_own_retries(run: Run, finished: list[TaskResult]) -> None:
    fail_thrice.enqueue()
    run()
    assert done == [*["failed"] * 3, "succeeded"]
    assert [(found.status, found.attempts) for found in finished] == [(TaskResultStatus.SUCCESSFUL, 4)]


@pytest.mark.sweep
def test_a_queue_gets_enough_failures_for_a_task(client: Client, run: Run) -> None:
    persist.enqueue()
    run()
    assert client.queue_settings("default")["max_failures"] > 25


@pytest.mark.sweep
def test_the_log_says_if_a_queue_allows_too_few_failures_for_a_task(
    client: Client, run: Run, caplog: pytest.LogCaptureFixture
) -> None:
    client.queue("default").define(dead_letter_queue="default.dead", max_failures=20)
    persist.enqueue()
    persist.enqueue()
    run()
    [line] = [each for each in caplog.messages if "too few for 25 retries" in each]
    assert line.endswith("raftq queues set default --max-failures 26")


@pytest.mark.sweep
def test_a_task_may_have_its_own_time_limit(client: Client, run: Run) -> None:
    released.clear()
    hang.enqueue()
    run()
    released.set()
    assert done == ["hangs"]
    [letter] = client.queue("default.dead").peek().messages
    assert letter.dead_letter is not None
    assert "longer than timeout_seconds=0.2" in letter.dead_letter.reason


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("task", "options"), [(sync_with_breaker, {}), (sync, {"retries": 0, "circuit_breaker_seconds": 600})]
)
def test_each_task_has_its_own_circuit_breaker(
    task: Task, options: dict[str, int], run: Run, finished: list[TaskResult], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftq.worker.failures.decision.RELEASE_SECONDS_MAX", 0.1)
    with override_settings(TASKS={"default": {**settings.TASKS["default"], "OPTIONS": options}}):
        for number in range(8):
            task.enqueue(number)
            note.enqueue("another task succeeds")
        run()
    statuses = {found.args[0]: found.status for found in finished if found.task.name == task.name}
    assert statuses == dict(enumerate(["FAILED"] * 5 + [TaskResultStatus.SUCCESSFUL] * 3))
    assert (len(finished), done.count("down")) == (16, 8)


@pytest.mark.sweep
def test_a_task_that_pauses_its_queue_uses_up_no_attempt(run: Run, finished: list[TaskResult]) -> None:
    throttled.enqueue()
    run()
    assert (done, [found.status for found in finished]) == (["throttled"] * 3, [TaskResultStatus.SUCCESSFUL])


def test_a_wrong_circuit_breaker_is_refused() -> None:
    with pytest.raises(TypeError, match="write circuit_breaker_seconds=600"):
        task_options(circuit_breaker_seconds="10m")  # type: ignore[arg-type]
    with pytest.raises(ImproperlyConfigured, match="circuit_breaker_seconds must be a number of seconds, 0 or more"):
        RaftqBackend("default", {"OPTIONS": {"circuit_breaker_seconds": -1}})


def test_a_wrong_option_of_a_task_is_refused_where_it_is_written() -> None:
    with pytest.raises(ValueError, match="retries must be 0 or more"):
        task_options(retries=-1)


@pytest.mark.sweep
def test_one_worker_runs_the_tasks_of_several_backends_with_their_options(
    raftq_server: Server, client: Client, run: Run
) -> None:
    with transaction.atomic():
        report.enqueue()
    fail.enqueue(1)
    run()
    assert done.count("report") == 3
    assert len(done) == 5
    assert "reports" not in {found["name"] for found in client.queues()}
    with Client(raftq_server.url, namespace="office") as office:
        assert office.queue("reports.dead").stats()["ready"] == 1


@pytest.mark.slow
def test_while_the_cluster_of_one_backend_is_down_the_tasks_of_others_run(client: Client) -> None:
    with Server() as other:
        url = other.url
    down = {**settings.TASKS["reports"], "OPTIONS": {"urls": url}}

    async def work() -> None:
        worker = TaskWorker()
        running = asyncio.create_task(worker.run())
        async with asyncio.timeout(60):
            while not done:
                await asyncio.sleep(0.01)
        worker.stop()
        await running

    with override_settings(TASKS={"reports": down, "default": settings.TASKS["default"]}):
        note.enqueue("works")
        asyncio.run(work())
    assert done == ["works"]


def test_a_queue_of_two_backends_is_refused() -> None:
    backend = settings.TASKS["default"]
    with override_settings(TASKS={"a": backend, "b": backend}):
        with pytest.raises(ValueError, match="the backends a and b both have the queue default"):
            asyncio.run(TaskWorker().run())
        assert list(TaskWorker("a").child_program([("default", ())]).handlers) == [("default", ())]


@pytest.mark.sweep
@pytest.mark.parametrize(("task", "reason"), [(reject, "no such user"), (return_a_set, "return value is not JSON")])
def test_a_task_that_cannot_succeed_is_not_repeated(
    run: Run, finished: list[TaskResult], task: Task, reason: str
) -> None:
    task.enqueue()
    run()
    assert len(done) == 1
    [found] = finished
    assert (found.status, found.errors[0].exception_class) == ("FAILED", Rejected)
    assert reason in found.errors[0].traceback


@pytest.mark.sweep
@pytest.mark.parametrize("name", [f"{not_a_task.__module__}.not_a_task", "os.getpid", "nothing.here"])
def test_only_tasks_are_called(client: Client, run: Run, name: str) -> None:
    client.queue("default").enqueue({"task": name})
    run()
    assert done == []
    [letter] = client.queue("default.dead").peek().messages
    assert letter.dead_letter is not None


@pytest.mark.sweep
def test_old_connections_to_the_database_are_closed_after_a_task(run: Run) -> None:
    query.enqueue()
    run()
    assert done[0].connection is None


def test_a_name_outside_of_queues_is_refused(client: Client) -> None:
    with pytest.raises(Exception, match="Queue 'other' is not valid for backend"):
        note.using(queue_name="other").enqueue("note")


def test_a_time_that_the_cluster_cannot_wait_for_is_refused(client: Client) -> None:
    with pytest.raises(ValueError, match="up to 366 days ahead"), transaction.atomic():
        note.using(run_after=timezone.now() + timedelta(days=367)).enqueue("note")


def test_a_wrong_option_is_named() -> None:
    with pytest.raises(ImproperlyConfigured, match=r"TASKS\['default'\]\['OPTIONS'\]: .*`url`"):
        RaftqBackend("default", {"OPTIONS": {"url": "http://127.0.0.1:7701"}})


def test_a_process_that_imports_the_worker_has_the_handlers_of_its_queues(client: Client) -> None:
    worker = raftq.django.worker
    assert worker is raftq.django.worker
    assert list(worker.child_program([("default", ())]).handlers) == [("default", ())]


def test_the_worker_leaves_the_log_of_the_project_as_it_is() -> None:
    log = logging.getLogger("shop")
    with override_settings(LOGGING={"version": 1}):
        assert isinstance(raftq.django.worker_default, TaskWorker)
    assert not log.disabled


def test_an_async_view_holds_no_thread_while_the_cluster_is_silent(raftq_server: Server, client: Client) -> None:
    async def views() -> None:
        first = await note.aenqueue("first")
        with raftq_server.silent():
            waiting = asyncio.gather(note.aenqueue("second"), note.aget_result(first.id))
            await asyncio.sleep(0)
            for _ in range(3):  # all calls of `sync_to_async` share one thread
                await sync_to_async(int)()
            assert not waiting.done()
        second, found = await waiting
        assert (second.args, found.args) == (["second"], ["first"])
        with pytest.raises(TaskResultDoesNotExist):
            await note.aget_result("missing:1-0-1")

    asyncio.run(views())
