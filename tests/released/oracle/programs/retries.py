"""The delays that retries ask for: in the simulated time of the `Recorder`, and as a real node has scheduled them."""

from functools import partial

import raftq
from raftq.testing import Recorder
from tests.released.oracle.program import register

ATTEMPTS = 5
#: On a real node, the delays are multiples of this time, so that a slow machine does not change the rounded values.
UNIT_SECONDS = 400


def fail(_unit_seconds):
    raise ConnectionError("the bank is down")


def retry_later(unit_seconds):
    raise raftq.RetryLater("the bank is closed", delay_seconds=3 * unit_seconds)


#: Each policy is a function from the unit of time to the handler's options, the queue's settings, and the job.
POLICIES = {
    "seconds": lambda unit: ({"backoff_seconds": unit}, {}, fail),
    "function": lambda unit: ({"backoff_seconds": lambda attempt, _: attempt * unit}, {}, fail),
    "queue": lambda unit: ({}, {"backoff": {"initial_seconds": unit, "factor": 3, "max_seconds": 10 * unit}}, fail),
    "retry_later": lambda unit: ({"backoff_seconds": unit}, {}, retry_later),
}


def default(_unit_seconds):
    """A real worker shortens these delays at random, so only the `Recorder` runs this policy."""
    return {}, {}, fail


def enqueue(run, policy, unit_seconds, on_attempt):
    """Return a function that makes a worker for the failing job, and the job's id."""
    options, settings, job = policy(unit_seconds)

    def charge():
        on_attempt()
        job(unit_seconds)

    def new_worker():
        worker = run.worker(retries=ATTEMPTS, backoff_seconds=None)
        worker.handler(run.queue(), **options)(charge)
        return worker

    queue = run.client.queue(run.queue())
    queue.define(dead_letter_queue=run.queue("dead"), result_seconds=600, **settings)
    return new_worker, queue.enqueue(None).id


def under_recorder(policy, run):
    second = 0
    with Recorder() as recorder:
        new_worker, _ = enqueue(run, policy, 1, lambda: run.seen.arrived("second of an attempt", second))
        worker = new_worker()
        recorder.work(worker, follow_failures=True, seconds=0)
        while second < 2**ATTEMPTS:
            second += 1
            recorder.work(worker, follow_failures=True, seconds=1)


def on_node(policy, run):
    new_worker, message_id = enqueue(run, policy, UNIT_SECONDS, lambda: run.seen.ran("charge"))
    for _ in range(ATTEMPTS):
        run.work(new_worker())
        job = run.client.job(run.queue(), message_id)
        units = round((job.due_ms - job.enqueued_at_ms) / 1000 / UNIT_SECONDS)
        run.seen.arrived("delay in seconds", units * UNIT_SECONDS)
        run.client.reschedule_message(run.queue(), message_id, delay_seconds=0)


register("retries/default_under_recorder", partial(under_recorder, default), uses_node=False)
for name, each in POLICIES.items():
    register(f"retries/{name}_under_recorder", partial(under_recorder, each), uses_node=False)
    register(f"retries/{name}_on_node", partial(on_node, each))
