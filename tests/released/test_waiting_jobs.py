"""A waiting job is stored data: it runs whichever release has stored it. Never change these messages."""

import msgspec

from raftq import Worker, current_async_delivery
from raftq.celery import envelope
from raftq.requests import UnfitWait
from tests.worker.memory_worker import drain, with_memory_node

#: The wait of a job that did not fit a worker of 0.13.0. It has neither `refused_by` nor `delay_ms`.
UNFIT_WAIT = {"kind": "shop.mail", "id": "1-0-1", "failures": 0, "since_ms": 1, "first_delivery": 1, "last_delivery": 2}

#: A Celery task of 0.7.0.
ENVELOPE = {
    "headers": {"task": "shop.add", "argsrepr": "(1, 2)", "kwargsrepr": "{}", "lang": "py", "id": "9"},
    "body": "[[1, 2], {}, {}]",
    "is_base64": False,
    "content_type": "application/json",
    "content_encoding": "utf-8",
    "properties": {"correlation_id": "9", "delivery_mode": 2, "priority": 0},
    "exchange": "",
    "routing_key": "celery",
}


@with_memory_node
async def test_a_job_that_did_not_fit_a_worker_of_0_13_runs_with_its_progress(client):
    await client.queue("jobs").enqueue({"to": "ada"}, attributes={"kind": "shop.mail", "raftq_kind_for": "jobs"})
    [message] = await client.lease("jobs")
    record = {"raftq_checkpoints": {}, "progress": {"rows": 5}, "raftq_unfit": UNFIT_WAIT}
    await client.extend("jobs", [message.receipt], progress=record)
    await client.release("jobs", [message.receipt])

    worker = Worker(client, task_queue="jobs")
    calls = []

    @worker.task(name="shop.mail")
    async def mail(to: str) -> None:
        calls.append((to, current_async_delivery().progress))

    await drain(worker)
    assert calls == [("ada", {"rows": 5})]


def test_a_wait_of_0_13_has_the_delay_of_that_release():
    wait = msgspec.convert(UNFIT_WAIT, UnfitWait)
    assert (wait.refused_by, wait.delay_ms_or_default()) == ((), 20_000)


def test_a_celery_task_of_0_7_keeps_all_its_parts():
    assert envelope.unpack(ENVELOPE) == {
        "body": b"[[1, 2], {}, {}]",
        "headers": ENVELOPE["headers"],
        "content_type": "application/json",
        "content_encoding": "utf-8",
        "properties": ENVELOPE["properties"],
        "delivery_info": {"exchange": "", "routing_key": "celery", "redelivered": False},
    }
