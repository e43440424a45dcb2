import json

from billiard.einfo import ExceptionInfo
from celery.concurrency.base import BasePool
from kombu import Exchange

from raftq.celery import envelope

SHOP = Exchange("shop", "topic")


class PausedPool(BasePool):
    """Runs nothing. The test reports the start and the end of the last task, as the pool prefork would."""

    def on_apply(self, *_, **callbacks):
        self.callbacks = callbacks

    def start_task(self, message):
        self.callbacks["accept_callback"](1, 0)
        finish_settlements(message)

    def succeed(self):
        self.callbacks["callback"]((False, None, 0))

    def fail(self, error):
        try:
            raise error
        except BaseException:
            self.callbacks["error_callback"](ExceptionInfo())


def finish_settlements(message):
    """Wait until the cluster has all that the message's channel has to tell."""
    receiver = message.channel.receiver
    receiver.broker.run(receiver.finish_settlements(120))


def receive(connection, queues, count, **options):
    messages = []
    with connection.Consumer(queues, on_message=messages.append, accept=["json", "pickle"], **options):
        while len(messages) < count:
            connection.drain_events(timeout=120)
    return messages


def packed(body="", exchange="", routing_key="jobs", properties=None, **headers):
    """Return the raftq message for a kombu message with a JSON text."""
    content = {"body": body, "content_type": "application/json", "content_encoding": "utf-8"}
    return envelope.pack(content | {"headers": headers, "properties": properties or {}}, exchange, routing_key)


def packed_call(task, number, **arguments):
    """Return a task whose id and first argument are this number. Many of these fit into one request."""
    return packed(json.dumps([[number], arguments, {}]), routing_key="celery", task=task, id=str(number))
