"""Recognises the queues that Celery's transport keeps for itself. Their messages are no jobs.

Listeners read events, commands and broadcasts without leasing them, so every such message waits and then expires.
Released transports do not mark these queues. A similar name must not hide the losses of a user's queue, so a queue
without one of the default names must also have no archive and no deliveries.
"""

import re
from typing import Final

from raftq.queues import message_format
from raftq.queues.features.archive_options import ArchiveOptions
from raftq.queues.records import QueueRecord
from raftq.queues.state import State

_EVENT_ATTRIBUTES: Final = re.compile(rb'\{"routing_key": ?"(worker|task)\.[\w.]+"\}')


def is_consumer_register(key: str) -> bool:
    """Return whether the queue's leases stand for the consumers of a temporary queue."""
    return "/kombu-consumers." in key


def is_celery_queue(state: State, queue: QueueRecord, message: bytes | None) -> bool:
    """`message` is any packed message of the queue. Only its attributes reveal a renamed `event_exchange`."""
    if is_consumer_register(queue.key) or queue.key.endswith(("/celeryev", "/celery.pidbox", "/reply.celery.pidbox")):
        return True
    archive = state.component(ArchiveOptions).modes.get(queue.key)
    if queue.delivered or archive is None or archive.mode != "off":
        return False
    if queue.key.endswith((".pidbox", ".broadcast")):
        return True
    return message is not None and bool(_EVENT_ATTRIBUTES.fullmatch(message_format.unpack_message(message).attributes))
