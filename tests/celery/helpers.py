from __future__ import annotations

from kombu import Exchange

SHOP = Exchange("shop", "topic")


def receive(connection, queues, count, **options):
    messages = []
    with connection.Consumer(queues, on_message=messages.append, accept=["json", "pickle"], **options):
        while len(messages) < count:
            connection.drain_events(timeout=120)
    return messages
