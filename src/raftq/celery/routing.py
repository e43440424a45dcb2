"""Declares queues and bindings, and sends tasks through exchanges.

An exchange is a topic, and the bindings of a queue are the filter of its subscription: `{exchange type: [keys]}`.
Filters cannot express AMQP's patterns, so the producer reads the bindings, and chooses the queues itself.

Each declaration reads first, and writes only what is missing. So it needs the scope `admin` only once.
"""

from __future__ import annotations

import re
import zlib
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from kombu.exceptions import OperationalError

from raftq.client.client import AsyncClient
from raftq.client.errors import Forbidden, NotFound
from raftq.requests import NAME_CHARACTERS_MAX


def valid_name(name: str) -> str:
    """Celery allows any name, such as `celery@host.dq2`. A checksum keeps two changed names apart."""
    valid = re.sub(r"[^A-Za-z0-9._-]", "-", name)[:NAME_CHARACTERS_MAX]
    return name if valid == name else f"{valid[:100]}-{zlib.crc32(name.encode()):08x}"


def matches(exchange_type: str, binding_key: str, routing_key: str) -> bool:
    """In the binding key of a topic exchange, `*` stands for one word, and `#` for any number of words."""
    if exchange_type != "topic":
        return exchange_type == "fanout" or binding_key == routing_key
    words = routing_key.split(".") if routing_key else []
    ends = {0}  # the numbers of words that the pattern so far can match
    for part in binding_key.split(".") if binding_key else []:
        if part == "#" and ends:
            ends = set(range(min(ends), len(words) + 1))
        else:
            ends = {end + 1 for end in ends if end < len(words) and part in ("*", words[end])}
    return len(words) in ends


@contextmanager
def creating(what: str) -> Iterator[None]:
    try:
        yield
    except Forbidden as error:
        raise OperationalError(
            f"cannot create {what}: call raftq.celery.declare(app) once with an admin token. {error}"
        ) from error


async def declare_queue(client: AsyncClient, queue: str) -> int:
    """Return the number of ready messages."""
    try:
        return (await client.stats(queue))["ready"]
    except NotFound:
        with creating(f"the queue {queue}"):
            await client.define_queue(queue, if_missing=True)
        return 0


async def _bindings(client: AsyncClient, topic: str) -> dict[str, Any]:
    try:
        return {each["queue"]: each["filter"] for each in await client.subscriptions(topic)}
    except NotFound:
        return {}


async def bind(client: AsyncClient, topic: str, exchange_type: str, queue: str, key: str) -> None:
    # Read again after the write, because another process may have added its own key at the same time.
    while key not in (keys := (await _bindings(client, topic)).get(queue, {}).get(exchange_type, [])):
        with creating(f"the binding of the queue {queue} to the exchange {topic}"):
            await client.define_topic(topic)
            await client.subscribe(topic, queue, {exchange_type: [*keys, key]})


async def unbind(client: AsyncClient, topic: str, queue: str, key: str) -> None:
    for exchange_type, keys in (await _bindings(client, topic)).get(queue, {}).items():
        if others := [each for each in keys if each != key]:
            await client.subscribe(topic, queue, {exchange_type: others})
        else:
            await client.unsubscribe(topic, queue)


async def route(client: AsyncClient, topic: str, routing_key: str) -> list[str]:
    """Return the queues that get a message. Raises OperationalError if there is none."""
    queues = [
        queue
        for queue, bindings in (await _bindings(client, topic)).items()
        if any(matches(kind, str(key), routing_key) for kind, keys in bindings.items() for key in keys)
    ]
    if not queues:
        raise OperationalError(
            f"the task was not sent: no queue is bound to the exchange {topic} for the routing key {routing_key!r}. "
            "Correct the route, or start a worker that has the queue in task_queues"
        )
    return queues
