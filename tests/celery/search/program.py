"""The application of a scenario. Workers import it, and as a script it is the producer.

The variable SCENARIO has the settings. Each process appends its events to the file `journal`.
"""

import json
import os
import signal
import sys
import time
import uuid
from contextlib import suppress
from functools import partial
from pathlib import Path

from celery import Celery, Task, chain, chord, current_task, group, signals
from celery.exceptions import Reject
from kombu import Message

from raftq.celery import broker, channel, receiver

SCENARIO = json.loads(os.environ["SCENARIO"])

if SCENARIO["backend"] == "django":
    import django
    from django.conf import settings

    os.environ["DJANGO_SETTINGS_MODULE"] = "unused"  # Celery then closes broken connections between tasks
    os.environ["CELERY_SKIP_CHECKS"] = "1"
    settings.configure(INSTALLED_APPS=["django_celery_results"], DATABASES={"default": SCENARIO["database"]})
    django.setup()

app = Celery("program", broker=SCENARIO["broker_url"], backend=SCENARIO["backend_url"])
app.conf.update(
    task_acks_late=SCENARIO["acks_late"],
    task_reject_on_worker_lost=True,
    task_publish_retry=SCENARIO["publish_retry"],
    broker_connection_max_retries=None,
    result_backend_transport_options={"retry_policy": {"max_retries": 1, "interval_start": 0}},
    result_chord_join_timeout=120,
    worker_enable_remote_control=False,
    worker_proc_alive_timeout=120,
)
if SCENARIO["broker_url"].startswith("redis"):
    from kombu.transport.redis import QoS

    app.conf.broker_transport_options = {"visibility_timeout": 10, "unacked_mutex_expire": 5}
    restore_visible = QoS.restore_visible
    QoS.restore_visible = lambda qos, **options: restore_visible(qos, **options | {"interval": 1})  # else every 100 s
else:
    app.conf.broker_transport_options = {
        "reject_failures": SCENARIO["reject_failures"],
        "lease_seconds": 4,
        "timeout_seconds": 120,
    }
    receiver.BACKOFF_SECONDS = (0.3,) * SCENARIO["backoffs"]
    broker.Patience = partial(broker.Patience, waits_for_queue=False)


def broker_for(settings):
    """Tasks get a short timeout only while responses are lost, so that a slow machine still heals."""
    is_impatient = current_task and Path("impatient").exists()
    return broker.broker_for(settings._replace(timeout_seconds=0.5) if is_impatient else settings)


channel.broker_for = broker_for


def record(event, **fields):
    with Path("journal").open("ab", buffering=0) as journal:
        journal.write(json.dumps({"event": event, "worker": os.getpgrp(), **fields}).encode() + b"\n")


class Step(Task):
    def on_retry(self, _error, _id, _args, kwargs, _info):
        if kwargs["plan"].get("dies"):
            with suppress(FileExistsError):
                Path("died").touch(exist_ok=False)
                os.killpg(0, signal.SIGKILL)  # each worker has a process group of its own
        raise_if_planned("on_retry", kwargs)

    def on_success(self, _result, _id, _args, kwargs):
        raise_if_planned("on_success", kwargs)

    def on_failure(self, error, _id, _args, kwargs, _info):
        if isinstance(error, BlockingIOError):
            self.retry()
        raise_if_planned("on_failure", kwargs)

    def after_return(self, _state, _result, _id, _args, kwargs, _info):
        raise_if_planned("after_return", kwargs)


def raise_if_planned(hook, kwargs):
    if kwargs["plan"].get("raising_hook") == hook:
        raise LookupError(hook)


@app.task(name="step", base=Step, bind=True, max_retries=None, default_retry_delay=0.2)
def step(self, *_, plan, gate):
    request = self.request
    request.run = uuid.uuid4().hex
    record("start", name=plan["name"], id=request.id, retries=request.retries, message=request.stamp, run=request.run)
    while plan.get("is_gated") and not Path(gate).exists():
        time.sleep(0.02)
    if request.retries < plan["retries"]:
        if plan["style"] == "in on_failure":
            raise BlockingIOError
        self.retry(throw=plan["style"] == "raise")
        raise Reject("planned") if plan["style"] == "then reject" else KeyError("planned")
    if plan.get("fails"):
        raise KeyError("planned")
    if "replacement" in plan:
        return self.replace(signature(plan["replacement"], gate))
    return plan["name"]


@signals.before_task_publish.connect
def stamp_message(headers, **_):
    """Give each message an id that is independent of the broker."""
    headers["stamp"] = uuid.uuid4().hex


@signals.after_task_publish.connect
def record_publish(sender, headers, body, **_):
    if sender == "step":
        run = current_task.request.get("run") if current_task else None
        record("sent", name=body[1]["plan"]["name"], retries=headers["retries"], run=run)


@signals.task_postrun.connect
def record_end(task, **_):
    if run := task.request.get("run"):
        record("end", run=run)


def reject(message, requeue=False, kombu_reject=Message.reject):
    record("requeue" if requeue else "reject", message=message.headers["stamp"], id=message.headers["id"])
    kombu_reject(message, requeue)


Message.reject = reject


def signature(node, gate):
    if node["kind"] == "task":
        task = step.s(plan=node, gate=gate).set(queue=node["queue"])
        if "id" in node:
            task.set(task_id=node["id"])
        if "link" in node:
            task.link(signature(node["link"], gate))
        if "link_error" in node:
            task.link_error(signature(node["link_error"], gate))
        return task
    parts = [signature(part, gate) for part in node["parts"]]
    if node["kind"] == "chord":
        return chord(parts[:-1], parts[-1])
    return chain(*parts) if node["kind"] == "chain" else group(parts)


def with_ids(node):
    """A task's id is its name. Celery chooses the ids of callbacks and replacements."""
    if node["kind"] == "task":
        return node | {"id": node["name"]}
    return node | {"parts": [with_ids(part) for part in node["parts"]]}


def read_result(task_id):
    try:
        meta = app.backend.get_task_meta(task_id, cache=False)
    except Exception as error:  # the connection is older than the backend's restart
        if SCENARIO["backend"] == "django":
            django.db.connection.close()
        return "UNREADABLE", repr(error)
    return meta["status"], repr(meta["result"])


def produce():
    """Respond to each line of the input, which has workflows to send, and the ids of results to read."""
    if SCENARIO["backend"] == "django":
        from django.core.management import call_command

        call_command("migrate", verbosity=0)
    for line in sys.stdin:
        command = json.loads(line)
        for workflow in command["workflows"]:
            signature(with_ids(workflow), command["gate"]).delay()
        print(json.dumps({task_id: read_result(task_id) for task_id in command["ids"]}), flush=True)


if __name__ == "__main__":
    produce()
