"""Producers that reuse an object."""

from collections.abc import Iterable

import pydantic

from tests.released.oracle.program import program


class Series(pydantic.BaseModel):
    numbers: Iterable[int]


def mails():
    mail = {"subject": "Hello"}
    for user in (1, 2, 3):
        mail["user"] = user
        yield mail


@program
def reused_body(run):
    worker = run.worker(concurrency=1)

    @worker.handler(run.queue())
    def send(mail: dict):
        run.seen.arrived("user", mail["user"])

    with run.seen.catching("enqueue"):
        send.enqueue_many(mails())
    run.work(worker)


@program
def reused_argument(run):
    worker = run.worker(concurrency=1)

    @worker.task
    def send(mail: dict):
        run.seen.arrived("user", mail["user"])

    with run.seen.catching("enqueue"):
        send.enqueue_many(send.message(mail) for mail in mails())
    run.work(worker)


@program
def reused_body_of_messages(run):
    worker = run.worker(concurrency=1)

    @worker.handler(run.queue())
    def send(mail: dict):
        run.seen.arrived("user", mail["user"])

    with run.seen.catching("enqueue"):
        send.enqueue_many([send.message(mail) for mail in mails()])
    run.work(worker)


@program
def iterator_sent_twice(run):
    worker = run.worker(concurrency=1)

    @worker.handler(run.queue())
    def add(series: Series):
        run.seen.arrived("series", series)

    series = Series(numbers=iter([1, 2]))
    for attempt in ("first", "second"):
        with run.seen.catching(attempt):
            add.enqueue(series)
    run.work(worker)
