from __future__ import annotations

from kombu import Exchange

from raftq.celery import envelope

SHOP = Exchange("shop", "topic")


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
