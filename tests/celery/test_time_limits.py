"""The wait for a record blocks the main loop of prefork, which then fires time limits before it reads results."""

from random import Random
from types import SimpleNamespace

import pytest
from celery.worker import state
from celery.worker.request import Request

from raftq.celery.receiver import Receiver
from tests.celery.helpers import PausedPool, receive

NOW = 1_000_000.0
TIMEOUT_SECONDS = 120


@pytest.fixture
def wait_seconds(site, monkeypatch):
    """Return a function that starts a task beside the active requests, and returns how long its record might take."""
    waits = []
    record_start = Receiver.record_start

    def spy(receiver, receipt, seconds):
        waits.append(seconds)
        return record_start(receiver, receipt, TIMEOUT_SECONDS)

    def start(*active, **pool_options):
        monkeypatch.setattr(state, "active_requests", list(active))
        task.delay()
        with task.app.connection() as connection:
            [message] = receive(connection, [task.app.amqp.default_queue], 1, prefetch_count=1)
            Request(message, app=task.app, task=task).execute_using_pool(pool := PausedPool(**pool_options))
            monkeypatch.setattr(state, "active_requests", [])
            assert pool.callbacks["error_callback"]  # the task was not released
            message.ack()
        return waits.pop()

    monkeypatch.setattr(Receiver, "record_start", spy)
    monkeypatch.setattr("raftq.celery.early_acks.time", lambda: NOW)
    task = site.app().task(name="charge", shared=False)(charge)
    return start


def charge(): ...


def active(age_seconds, of_call=(None, None), of_task=(None, None)):
    """Each pair has the hard limit and the soft one."""
    task = SimpleNamespace(time_limit=of_task[0], soft_time_limit=of_task[1])
    return SimpleNamespace(time_start=NOW - age_seconds, time_limits=of_call, task=task)


@pytest.mark.sweep
@pytest.mark.parametrize("running", [active(5), active(5, (900, 800)), active(5, (None, 2))])
def test_the_wait_outlasts_a_failover_if_no_limit_ends_in_it(wait_seconds, running):
    assert wait_seconds(running) == TIMEOUT_SECONDS


@pytest.mark.sweep
def test_the_limit_of_a_call_overrides_that_of_its_task_and_that_of_the_worker(wait_seconds):
    assert 18 < wait_seconds(active(1, (20, None), (10, None)), timeout=5) < 19
    assert 8 < wait_seconds(active(1, of_task=(10, None)), timeout=5) < 9
    assert 3 < wait_seconds(active(1), timeout=5) < 4
    assert 1 < wait_seconds(active(1), timeout=5, soft_timeout=3) < 2


def test_a_limit_that_is_a_moment_away_leaves_time_for_a_normal_write(wait_seconds):
    assert 0.2 < wait_seconds(active(4.999, (5, None))) < 0.3


@pytest.mark.sweep
@pytest.mark.parametrize("seed", range(5))
def test_the_wait_ends_shortly_before_the_next_limit_of_any_running_task(wait_seconds, seed):
    random = Random(seed)
    running, remaining = [], []
    for _ in range(random.randint(1, 4)):
        age, soft = random.randrange(20), random.randrange(1, 20)
        hard = max(age, soft) + random.randrange(1, 20)
        running.append(active(age, **{random.choice(["of_call", "of_task"]): (hard, soft)}))
        remaining.append((soft if soft > age else hard) - age)

    assert min(remaining) - 1 < wait_seconds(*running) < min(remaining)
