"""Celery with raftq as its broker, through Celery's transport for SQS.

    pip install 'celery[sqs]' 'kombu!=5.7.0'  # with kombu 5.7.0, the worker exits whenever a receive fails
    celery --app examples.celery_app worker
    python -m examples.celery_app 'to be or not to be'

Where the cluster requires tokens, set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY to what `raftq tokens aws` prints.
A task is acked when it has run. If its worker dies, or a response is lost, it runs again after `visibility_timeout`
seconds: make that longer than any task.
"""

import os
import sys
from urllib.parse import quote, urlsplit

from celery import Celery

_node = urlsplit((os.environ.get("RAFTQ_URL") or "http://127.0.0.1:7701").split(",")[0])
_keys = [quote(os.environ.get(name, "any"), safe="") for name in ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY")]

app = Celery(broker=f"sqs://{':'.join(_keys)}@{_node.netloc}")
app.conf.task_default_queue = "celery"
app.conf.task_acks_late = True
app.conf.task_reject_on_worker_lost = True
app.conf.worker_redirect_stdouts = False
app.conf.broker_transport_options = {
    "is_secure": _node.scheme == "https",
    "region": "us-east-1",
    "visibility_timeout": 30,
    "wait_time_seconds": 10,
}


@app.task(name="count")
def count(text: str) -> int:
    words = len(text.split())
    print(f"{words} words: {text}", flush=True)
    return words


if __name__ == "__main__":
    for text in sys.argv[1:]:
        print(count.delay(text).id, flush=True)
