"""How a task without `acks_late` is settled, with Celery's own requests. `test_workers.py` has real pools."""

import sys
from contextlib import contextmanager, suppress
from unittest.mock import Mock

import pytest
from billiard.einfo import ExceptionInfo
from billiard.pool import CLOSE, EX_OK, EX_RECYCLE, RUN, TERMINATE, ApplyResult
from celery import signals
from celery.concurrency import get_implementation, solo, thread
from celery.concurrency.asynpool import AsynPool
from celery.exceptions import Ignore, Reject, Retry, Terminated, WorkerLostError
from celery.worker import WorkController, state
from celery.worker.request import Request
from kombu.asynchronous.semaphore import LaxBoundedSemaphore

from raftq.queues.features.single_starts import REASON
from tests.celery.helpers import PausedPool, finish_settlements, packed_call, receive


@pytest.fixture
def task(site):
    site.client.define_queue("celery.dead", {})
    task = site.app(result_backend="cache+memory://").task(name="charge", shared=False)(charge)
    task.delay()
    yield task
    state.reset_state()
    state.revoked.clear()


def charge(): ...


@contextmanager
def next_request(task, on_ack=None):
    with task.app.connection() as connection:
        [message] = receive(connection, [task.app.amqp.default_queue], 1, prefetch_count=1)
        yield Request(message, on_ack or message.ack_log_error, app=task.app, task=task)
    assert (message.channel.failures, message.channel.running) == ({}, set())


@contextmanager
def running(task):
    with next_request(task) as request:
        request.execute_using_pool(pool := PausedPool())
        pool.terminate_job = Mock()
        pool.start_task(request.message)
        yield request, pool


def reasons(site):
    assert site.tasks() == []
    return [letter.dead_letter.reason.removeprefix("rejected: ") for letter in site.client.peek("celery.dead").messages]


def end_lease(site):
    site.client.end_leases("celery", ids=[each.id for each in site.client.peek("celery", state="leased").messages])


@pytest.mark.sweep
def test_a_task_keeps_its_lease_after_the_early_ack_and_a_soft_time_limit(site, task):
    with running(task) as (request, pool):
        pool.callbacks["timeout_callback"](soft=True, timeout=1)
        finish_settlements(request.message)
        assert site.tasks(state="leased") == ["charge"]
        pool.succeed()
    assert reasons(site) == []


@pytest.mark.sweep
@pytest.mark.parametrize(
    "error", [KeyError("vat"), NotImplementedError(), Retry(), Ignore(), Reject(requeue=True), None]
)
def test_a_task_that_celery_ends_is_acked(site, task, error):
    with running(task) as (_, pool):
        pool.fail(error) if error else pool.callbacks["timeout_callback"](False, 1)
    assert reasons(site) == []


def test_a_task_whose_process_dies_is_a_dead_letter(site, task):
    with running(task) as (_, pool):
        pool.fail(WorkerLostError("signal 9"))
    assert reasons(site) == ["WorkerLostError: signal 9"]


@pytest.mark.sweep
@pytest.mark.parametrize("error", [Terminated(15), WorkerLostError("signal 9")])
def test_a_task_that_is_revoked_while_it_runs_is_acked(site, task, error):
    with running(task) as (request, pool):
        state.revoked.add(request.id)
        request.terminate(pool)
        pool.fail(error)
    assert reasons(site) == []


def test_a_task_that_a_cold_shutdown_cancels_is_a_dead_letter(site, task):
    with running(task) as (request, pool):
        request.cancel(pool)
        pool.fail(Terminated(15))
    [reason] = reasons(site)
    assert "shut down" in reason


def outcome_of(error):
    """Return what Celery's tracer returns for a task that raises this error."""
    try:
        raise error
    except BaseException:
        return True, ExceptionInfo(), None


@pytest.mark.sweep
@pytest.mark.parametrize("outcome", [(False, None, None), outcome_of(SystemExit(-241))], ids=["greenlet", "process"])
def test_a_cancelled_task_whose_pool_reports_the_kill_as_its_outcome_is_a_dead_letter(site, task, outcome):
    with running(task) as (request, pool), suppress(SystemExit):
        request.cancel(pool)
        pool.callbacks["callback"](outcome)
    assert len(reasons(site)) == 1


@pytest.mark.sweep
@pytest.mark.parametrize("error", [None, Retry(), Ignore()])
def test_a_task_that_has_ended_before_a_shutdown_cancels_it_is_acked(site, task, error):
    """During a soft shutdown, prefork reads no results."""
    with running(task) as (request, pool):
        request.cancel(pool)
        pool.callbacks["callback"](outcome_of(error)) if error else pool.succeed()
    assert reasons(site) == []


def test_a_cancelled_task_whose_cleanup_turns_the_kill_into_an_error_is_a_dead_letter(site, task):
    with running(task) as (request, pool):
        request.cancel(pool)
        pool.callbacks["callback"](outcome_of(FileNotFoundError("report.tmp")))
    [reason] = reasons(site)
    assert "shut down" in reason


def test_a_task_that_the_pool_solo_cannot_cancel_is_a_dead_letter(site, task):
    with running(task) as (request, pool):
        with pytest.raises(NotImplementedError) as raised:
            request.cancel(solo.TaskPool())  # Celery's signal handler calls this within the task
        pool.fail(raised.value)
    [reason] = reasons(site)
    assert "NotImplementedError" in reason


@pytest.mark.sweep
@pytest.mark.parametrize("stage", ["waiting", "half written", "written"])
def test_a_shutdown_of_prefork_releases_only_a_task_that_no_process_has_got(site, task, stage):
    with next_request(task) as request:
        request.execute_using_pool(pool := PausedPool())
        job = ApplyResult(jobs := {}, pool.callbacks["callback"], pool.callbacks["accept_callback"])
        writer = Mock()
        job._writer = lambda: writer
        job._write_to = None if stage == "waiting" else Mock()
        writers = {writer} if stage == "half written" else set()

        AsynPool.flush(Mock(_cache=jobs, _state=CLOSE, _active_writers=writers, synack=False, _pool=[]))
        if jobs:  # the pool reads the reports of only these jobs
            pool.start_task(request.message)
            pool.succeed()
    assert site.tasks() == site.tasks(state="ready") == ["charge"] * (stage == "waiting")
    assert site.tasks("celery.dead") == ["charge"] * (stage == "half written")


@contextmanager
def written_job(task):
    """Yield a closed prefork pool, and a job that the pool has written to its only process."""
    with next_request(task) as request:
        request.execute_using_pool(pool := PausedPool())
        job = ApplyResult(jobs := {}, pool.callbacks["callback"], pool.callbacks["accept_callback"])
        job._writer, job._write_to = Mock(), Mock(exitcode=EX_RECYCLE)
        yield Mock(_cache=jobs, _state=CLOSE, _active_writers=set(), synack=False, _pool=[job._write_to]), job
        jobs.clear()


@pytest.mark.sweep
@pytest.mark.parametrize("exitcode", [EX_OK, EX_RECYCLE])
def test_a_warm_shutdown_releases_a_task_whose_process_has_retired_without_reading_it(site, task, exitcode):
    with written_job(task) as (pool, job):
        AsynPool.flush(pool)
        pool._pool.clear()
        job._write_to.exitcode = exitcode
        signals.worker_shutdown.send(None)
    assert (site.tasks(state="ready"), site.tasks("celery.dead")) == (["charge"], [])


@pytest.mark.sweep
@pytest.mark.parametrize("doubt", ["accepted", "cold", "terminated", "not collected", "killed", "report dropped"])
def test_a_shutdown_never_releases_a_task_that_its_process_may_have_started(site, task, monkeypatch, doubt):
    with written_job(task) as (pool, job):
        if doubt == "report dropped":  # at a reconnect, Celery collects exited processes while it has forgotten the job
            pool._state, pool.maintain_pool = RUN, pool._pool.clear
        AsynPool.flush(pool)

        pool._state = TERMINATE if doubt == "terminated" else CLOSE
        pool._pool = [job._write_to] * (doubt == "not collected")
        job._accepted = doubt == "accepted"
        job._write_to.exitcode = -9 if doubt == "killed" else EX_RECYCLE
        monkeypatch.setattr(state, "should_terminate", doubt == "cold")
        signals.worker_shutdown.send(None)

    if site.tasks(state="leased"):
        end_lease(site)
    assert (site.tasks(), site.tasks("celery.dead")) == ([], ["charge"])


def test_a_task_that_ends_after_its_channel_is_acked_before_the_worker_can_exit(site, task):
    with running(task) as (request, pool):
        request.message.channel.close()
        pool.succeed()
        assert reasons(site) == []


def test_the_start_is_recorded_although_the_ack_waits_for_the_end_of_the_task(site, task, monkeypatch):
    def trace(*_):
        finish_settlements(request.message)
        end_lease(site)
        return False, None, 0

    monkeypatch.setattr("celery.worker.request.trace_task_ret", trace)
    with next_request(task, on_ack=Mock()) as request:
        request.execute_using_pool(solo.TaskPool())
    assert reasons(site) == [REASON.removeprefix("rejected: ")]


@pytest.mark.sweep
@pytest.mark.parametrize("kind", [solo.TaskPool, thread.TaskPool])
@pytest.mark.parametrize(("error", "kept"), [(ConnectionError(), []), (SystemExit(3), [True])])
def test_a_task_that_its_pool_drops_is_settled(site, task, monkeypatch, kind, error, kept):
    monkeypatch.setattr("celery.worker.request.trace_task_ret", Mock(side_effect=error))
    pool = kind(1, app=task.app)
    with next_request(task) as request, suppress(ConnectionError, TypeError):
        request.execute_using_pool(pool).wait()
    pool.stop()
    assert ["SystemExit" in reason for reason in reasons(site)] == kept


@pytest.mark.sweep
@pytest.mark.parametrize("kind", [solo.TaskPool, thread.TaskPool])
def test_a_task_starts_only_after_its_record(site, task, monkeypatch, kind):
    def trace(*_):
        end_lease(site)
        return False, None, 0

    monkeypatch.setattr("celery.worker.request.trace_task_ret", trace)
    pool = kind(1, app=task.app)
    with next_request(task) as request:
        if result := request.execute_using_pool(pool):
            result.get()
    pool.stop()
    assert len(reasons(site)) == 1


@pytest.mark.sweep
@pytest.mark.parametrize("kind", [solo.TaskPool, thread.TaskPool])
def test_a_task_that_has_lost_its_lease_is_skipped_without_a_trace(site, task, monkeypatch, kind):
    monkeypatch.setattr("celery.worker.request.trace_task_ret", trace := Mock())
    pool = kind(1, app=task.app)
    with next_request(task) as request:
        state.task_reserved(request)
        end_lease(site)
        if result := request.execute_using_pool(pool):
            result.get()
    pool.stop()

    assert (trace.called, request.acknowledged, state.requests) == (False, False, {})
    assert (site.tasks(), task.AsyncResult(request.id).state) == (["charge"], "PENDING")


@pytest.mark.sweep
def test_hundreds_of_tasks_without_a_record_free_their_slots_without_recursion(site, task, monkeypatch):
    """Celery's own methods hold the semaphore, and the end of each job releases it, as in prefork."""
    count = sys.getrecursionlimit() // 2
    site.client.enqueue("celery", [packed_call("charge", number) for number in range(count - 1)])
    monkeypatch.setattr("raftq.celery.channel.Channel.record_start", lambda *_: False)

    semaphore, pool, jobs = LaxBoundedSemaphore(1), PausedPool(), []
    pool.on_apply = lambda target, args, kwargs, **_: jobs.append(target(*args, **kwargs))
    worker = WorkController.__new__(WorkController)
    worker.pool, worker._quick_acquire, worker._quick_release = pool, semaphore.acquire, semaphore.release

    semaphore.acquire(jobs.append, None)
    with task.app.connection() as connection:
        for message in receive(connection, [task.app.amqp.default_queue], count):
            worker._process_task_sem(Request(message, app=task.app, task=task))
        while jobs:
            jobs.pop()
            semaphore.release()

        assert semaphore.value == 1
        finish_settlements(message)
        assert site.client.stats("celery")["ready"] == count


@pytest.mark.sweep
def test_a_task_whose_time_limit_in_gevent_ends_before_its_record_is_released(site, task, monkeypatch):
    gevent = pytest.importorskip("gevent")
    monkeypatch.setattr("raftq.celery.channel.Channel.record_start", lambda *_: gevent.sleep(120))
    pool = get_implementation("gevent")(1, app=task.app, timeout=0.01)
    pool.start()
    with next_request(task) as request:
        request.execute_using_pool(pool).get()

    assert (site.tasks(state="ready"), task.AsyncResult(request.id).state) == (["charge"], "PENDING")


@pytest.mark.sweep
@pytest.mark.parametrize("flag", [True, 0])
def test_a_task_whose_record_arrives_during_a_cold_shutdown_returns_unstarted(site, task, monkeypatch, flag):
    monkeypatch.setattr("celery.worker.request.trace_task_ret", trace := Mock())
    monkeypatch.setattr(state, "should_terminate", flag)
    with next_request(task) as request:
        request.execute_using_pool(solo.TaskPool())

    assert (trace.called, site.tasks(state="ready")) == (False, ["charge"])
