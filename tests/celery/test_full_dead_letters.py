"""Full dead letters hold back the producers of a queue, but nothing that a running task sends."""

import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from celery import signals
from celery.app import trace
from kombu import Exchange, Queue
from kombu.exceptions import OperationalError

from raftq.celery import broker

ROUTES = {
    "default exchange": {},
    "topic exchange": {"task_queues": [Queue("celery", Exchange("shop", "topic"), routing_key="celery")]},
}


@pytest.fixture
def held_back(site, monkeypatch):
    monkeypatch.setattr(broker, "_is_worker", threading.Event())
    queue = site.client.queue("celery")
    queue.enqueue("failed")
    site.client.reject("celery", [site.client.lease("celery")[0].receipt])
    site.client.change_queue("celery.dead", {"max_bytes": 1})
    return site


@pytest.mark.sweep
@pytest.mark.parametrize("protocol", [1, 2])
@pytest.mark.parametrize("route", ROUTES)
def test_a_running_task_sends_its_retry_its_next_step_and_other_tasks(held_back, route, protocol):
    app = held_back.app(task_protocol=protocol, **ROUTES[route])

    @app.task(name="job", shared=False, bind=True)
    def job(task, action):
        if action == "retry":
            raise task.retry(countdown=0)
        if action == "send":
            job.delay("nothing")
        if action == "send from a thread":
            with ThreadPoolExecutor() as threads:
                threads.submit(job.delay, "nothing").result()

    signals.worker_process_init.send(sender=None)
    tracer = trace.build_tracer(job.name, job, app=app)
    next_step = {"callbacks": [job.si("nothing")]}
    for action, request in [("retry", {}), ("send", {}), ("send from a thread", {}), ("nothing", next_step)]:
        tracer("running", (action,), {}, request | {"id": "running", "delivery_info": {}})

    assert held_back.tasks() == ["job"] * 4


def test_a_spawned_process_that_has_missed_the_workers_signals_sends_a_next_step(held_back):
    held_back.app().send_task("next", parent_id="running")
    assert held_back.tasks() == ["next"]


def test_a_producer_is_held_back_even_in_a_direct_call_of_a_task(held_back):
    app = held_back.app(**ROUTES["topic exchange"])

    @app.task(name="job", shared=False)
    def job():
        job.delay()

    for send in job, job.delay:
        with pytest.raises(OperationalError, match=r"celery\.dead"):
            send()
    assert held_back.tasks() == []
