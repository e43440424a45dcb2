"""The application that the real workers run, in a folder where its tasks record their runs."""

import os
import time
from pathlib import Path

from celery import Celery

import raftq.celery  # noqa: F401

app = Celery("shop")
app.conf.task_acks_late = app.conf.task_reject_on_worker_lost = True
app.conf.broker_transport_options = {"lease_seconds": float(os.environ["LEASE_SECONDS"]), "timeout_seconds": 120}
app.conf.beat_schedule = {"tick": {"task": "job", "args": ["tick"], "schedule": 0.2}}


@app.task(name="job", bind=True)
def job(self, name, until=None, retries=0):
    with Path("runs").open("a") as runs:
        runs.write(f"{name}\n")
    while until and not Path(until).exists():
        time.sleep(0.02)
    if self.request.retries < retries:
        raise self.retry(countdown=0.01)


@app.task(name="on_error")
def on_error(_request, error, _traceback):
    job(type(error).__name__)


@app.task(name="send")
def send(queue):
    job.apply_async(["sent"], queue=queue)


@app.task(name="large")
def large():
    return "x" * 2**21
