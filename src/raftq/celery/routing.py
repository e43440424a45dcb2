"""Declares queues and bindings, and sends tasks through exchanges.

Each binding key of an exchange has a topic, and a binding is a subscription with the filter `{exchange type: [key]}`.
So no binding overwrites another, as it could with a list of keys: subscriptions have no conditional write.
Filters cannot express AMQP's patterns, so the producer reads the bindings, and chooses the queues itself.

Each declaration reads first, and writes only what is missing. So it needs the scope `admin` only once.
"""

from __future__ import annotations

import asyncio
import hashlib
import re
import zlib
from collections.abc import Iterator
from contextlib import contextmanager

from kombu.exceptions import OperationalError

from raftq.client.client import AsyncClient
from raftq.client.errors import Forbidden, NotFound
from raftq.requests import NAME_CHARACTERS_MAX

#: Topic -> the exchange type and the key whose hash is in its name. An entry can never become stale.
_hashed_keys: dict[str, tuple[str, str]] = {}


class NoRoute(OperationalError):
    """No queue is bound for a task's routing key."""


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


def _key_prefix(exchange: str) -> str:
    return f"{exchange if len(exchange) <= 100 else _hash(exchange)}.key."


def _hash(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()[:20]


async def _topics(client: AsyncClient, exchange: str) -> list[str]:
    """The prefix alone would also match other exchanges, such as `auth.key.rotation` for `auth`."""
    prefix = _key_prefix(exchange)
    names = [each["name"] for each in await client.topics(prefix=prefix)]
    return [exchange, *(name for name in names if re.fullmatch("[0-9a-f]{20}", name.removeprefix(prefix)))]


async def _bindings(client: AsyncClient, topic: str) -> list[tuple[str, str, str]]:
    """Return the queue, the exchange type and the key of each binding."""
    try:
        found = await client.subscriptions(topic)
    except NotFound:
        return []
    return [(each["queue"], kind, str(key)) for each in found for kind, keys in each["filter"].items() for key in keys]


async def bind(client: AsyncClient, exchange: str, exchange_type: str, queue: str, key: str) -> None:
    key = "" if exchange_type == "fanout" else key
    # Celery's default bindings use the name of the exchange, so that they need no further grant.
    is_default = exchange_type == "fanout" or (exchange_type, valid_name(key)) == ("direct", exchange)
    topic = exchange if is_default else _key_prefix(exchange) + _hash(f"{exchange_type}:{key}")
    if (queue, exchange_type, key) not in await _bindings(client, topic):
        with creating(f"the binding of the queue {queue} to the exchange {exchange}"):
            await client.define_topic(topic)
            await client.subscribe(topic, queue, {exchange_type: [key]})


async def unbind(client: AsyncClient, exchange: str, queue: str, key: str) -> None:
    for topic in await _topics(client, exchange):
        for bound_queue, kind, bound_key in await _bindings(client, topic):
            if bound_queue == queue and (kind == "fanout" or bound_key == key):
                await client.unsubscribe(topic, queue)


async def route(client: AsyncClient, exchange: str, routing_key: str) -> list[str]:
    """Return the queues that get a message. Raises NoRoute if there is none."""
    queues: set[str] = set()

    async def add_queues(topic: str) -> None:
        if topic not in _hashed_keys or matches(*_hashed_keys[topic], routing_key):
            for queue, kind, key in await _bindings(client, topic):
                if topic != exchange:
                    _hashed_keys[topic] = kind, key
                if matches(kind, key, routing_key):
                    queues.add(queue)

    try:
        topics = await _topics(client, exchange)
    except Forbidden:  # a default binding needs no other topic, and any other key raises NoRoute
        topics = [exchange]
    await asyncio.gather(*map(add_queues, topics))
    if not queues:
        raise NoRoute(
            f"the task was not sent: no queue is bound to the exchange {exchange} for the routing key {routing_key!r}. "
            "Correct the route, or start a worker that has the queue in task_queues. "
            f"A token needs the grant read:{_key_prefix(exchange)}* to see the bindings"
        )
    return sorted(queues)
