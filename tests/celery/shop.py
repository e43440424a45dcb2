"""The application that the real workers run, in a folder where its tasks record their runs."""

import ctypes
import os
import secrets
import time
from pathlib import Path

from celery import Celery, signals
from celery.exceptions import Ignore, Reject

if os.environ.get("BACKOFF_SECONDS"):
    from raftq.celery import receiver

    receiver.BACKOFF_SECONDS = (float(os.environ["BACKOFF_SECONDS"]),) * 10_000

app = Celery("shop")
app.conf.task_acks_late = app.conf.task_reject_on_worker_lost = "EARLY_ACKS" not in os.environ
app.conf.broker_transport_options = {"lease_seconds": float(os.environ["LEASE_SECONDS"]), "timeout_seconds": 120}
app.conf.broker_transport_options["reject_failures"] = "REJECT_FAILURES" in os.environ
app.conf.worker_pool_start_method = os.environ.get("START_METHOD", "fork")
app.conf.worker_proc_alive_timeout = 120
app.conf.task_annotations = {"limited": {"rate_limit": "4/s"}}
app.conf.beat_schedule = {"tick": {"task": "job", "args": ["tick"], "schedule": 0.2}}


@app.task(name="job", bind=True)
def job(self, name, until=None, retries=0, seconds=0):
    with Path(os.environ.get("RUNS", "runs")).open("a") as runs:
        runs.write(f"{name}\n")
    time.sleep(seconds)
    while until and not Path(until).exists():
        time.sleep(0.02)
    if self.request.retries < retries:
        raise self.retry(countdown=0.01)


@signals.worker_process_shutdown.connect
def delay_exit(**_):
    while Path("no exit").exists():
        time.sleep(0.02)


@app.task(name="limited")
def limited(name):
    job(name)


@app.task(name="end", bind=True, max_retries=1)
def end(self, how):
    match how:
        case "raises":
            raise KeyError("vat_rate")
        case "recurses":
            return end.run(how)
        case "retries":
            raise self.retry(countdown=0, exc=OSError(f"attempt {self.request.retries + 1}"))
        case "is replaced":
            return self.replace(job.s("replacement"))
        case "is ignored":
            raise Ignore
        case "rejects" | "requeues":
            raise Reject("no stock", requeue=how == "requeues")
        case "exits":
            os._exit(1)
        case "hangs":
            time.sleep(900)
    return None


@app.task(name="retry_and_crash", bind=True)
def retry_and_crash(self):
    job("retry" if self.request.retries else "first")
    if not self.request.retries:
        self.retry(countdown=0, throw=False)
        if not self.request.delivery_info["redelivered"]:
            os._exit(1)


@app.task(name="hold_gil")
def hold_gil():
    job("holding")
    ctypes.PyDLL(None).sleep(900)


@app.task(name="on_error")
def on_error(_request, error, _traceback):
    job(type(error).__name__)


@app.task(name="send")
def send(queue):
    job.apply_async(["sent"], queue=queue)


@app.task(name="large")
def large():
    return secrets.token_urlsafe(2**20)
