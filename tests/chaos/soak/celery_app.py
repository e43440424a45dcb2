"""The soak's Celery application."""

from celery import Celery

import raftq.celery  # noqa: F401 - registers the transport

app = Celery("soak", broker="raftq://")
app.conf.update(task_acks_late=True, worker_send_task_events=True)


@app.task(bind=True)
def job(self, text: str) -> None:
    if not self.request.retries:
        raise self.retry(exc=ValueError(text), countdown=0)
