"""Declares queues and bindings, and sends tasks through exchanges.

Each binding key of an exchange has a topic, and a binding is a subscription with the filter `{exchange type: [key]}`.
So no binding overwrites another, as it could with a list of keys: subscriptions have no conditional write.
Filters cannot express AMQP's patterns, so the producer reads the bindings, and chooses the queues itself.

A topic and a queue can each have only 64 subscriptions. If the key's topic is full, or the queue is temporary, the
binding gets its *own topic*. If the queue has too many subscriptions, an empty *stand-in* queue subscribes to the own
topic, with a filter that describes the binding.

Each declaration reads first, and writes only what is missing. So it needs the scope `admin` only once.
"""

import asyncio
import hashlib
import itertools
import json
import re
import zlib
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from typing import Final, NamedTuple

from kombu.exceptions import OperationalError

from raftq.client.client import AsyncClient
from raftq.client.errors import Forbidden, NotFound, Refused, is_foreign
from raftq.requests import NAME_CHARACTERS_MAX

_SUBSCRIPTIONS_MAX: Final = 64
#: The attribute in the filter of a stand-in.
_STANDS_FOR: Final = "stands_for"
_HASHED_KEYS_MAX: Final = 10_000
#: Each concurrent read of a topic needs a connection of its own.
_CONCURRENT_READS_MAX: Final = 4

#: Topic -> the exchange type and the key whose hash is in its name. An entry can never become stale.
_hashed_keys: dict[str, tuple[str, str]] = {}


class NoRoute(OperationalError):  # type: ignore[misc]
    """No queue is bound for a task's routing key."""


class _Binding(NamedTuple):
    queue: str
    exchange_type: str
    key: str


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


def _own_prefix(exchange: str, queue: str) -> str:
    return _key_prefix(exchange) + _hash(queue)[:10]


def _stand_ins(queue: str) -> Iterator[str]:
    return (valid_name(f"{queue}.bindings.{number}") for number in itertools.count(1))


async def _bindings(client: AsyncClient, topic: str) -> dict[_Binding, str]:
    """Return each binding with the queue that is subscribed for it."""
    try:
        found = await client.subscriptions(topic)
    except NotFound:
        return {}
    return {
        _Binding(*json.loads(str(key)) if kind == _STANDS_FOR else (each["queue"], kind, str(key))): each["queue"]
        for each in found
        for kind, keys in each["filter"].items()
        for key in keys
    }


async def _subscribe(client: AsyncClient, topic: str, queue: str, attribute: str, value: str) -> bool:
    """Return False if the topic or the queue has too many subscriptions."""
    await client.define_topic(topic)
    try:
        await client.subscribe(topic, queue, {attribute: [value]})
    except Refused as error:
        if error.fields.get("reason") != "too_many_subscriptions":
            raise
        return False
    return True


async def bind(
    client: AsyncClient, exchange: str, exchange_type: str, queue: str, key: str, *, is_temporary: bool = False
) -> None:
    key = "" if exchange_type == "fanout" else key
    binding = _Binding(queue, exchange_type, key)
    key_hash = _hash(f"{exchange_type}:{key}")
    # Celery's default bindings use the name of the exchange, so that they need no further grant.
    is_default = exchange_type == "fanout" or (exchange_type, valid_name(key)) == ("direct", exchange)
    shared = exchange if is_default else _key_prefix(exchange) + key_hash
    own = _own_prefix(exchange, queue) + key_hash[:10]
    if binding in await _bindings(client, shared):
        return
    with suppress(Forbidden):
        if binding in await _bindings(client, own):
            return
    with creating(f"the binding of the queue {queue} to the exchange {exchange}"):
        # A shared topic cannot be deleted safely, so the keys of temporary queues would leave topics behind.
        for topic in [own] if is_temporary and not is_default else [shared, own]:
            if await _subscribe(client, topic, queue, exchange_type, key):
                return
        for stand_in in _stand_ins(queue):
            if await _subscribe(client, own, stand_in, _STANDS_FOR, json.dumps(binding)):
                return


async def unbind(client: AsyncClient, exchange: str, queue: str, key: str | None = None) -> list[tuple[str, str, str]]:
    """Remove the binding with this key, or all of the queue's bindings. Return their exchanges, types and keys."""
    removed = []
    for topic in await _topics(client, exchange):
        if key is None and topic != exchange and not topic.startswith(_own_prefix(exchange, queue)):
            continue  # only temporary queues are unbound as a whole, and they share no other topic
        for binding, subscriber in (await _bindings(client, topic)).items():
            if binding.queue == queue and (binding.exchange_type == "fanout" or key in (None, binding.key)):
                await client.unsubscribe(topic, subscriber)
                removed.append((exchange, binding.exchange_type, binding.key))
    return removed


async def delete_queue(client: AsyncClient, queue: str) -> None:
    """Delete the queue with its bindings. Raises NotFound."""
    with suppress(NotFound, Forbidden):
        for stand_in in _stand_ins(queue):
            await client.delete_queue(stand_in)
    await client.delete_queue(queue)


async def delete_own_topics(client: AsyncClient, queue: str, exchanges: Iterable[str]) -> None:
    """Delete the topics that a deleted queue has left empty."""
    for exchange in exchanges:
        for topic in await _topics(client, exchange):
            if topic.startswith(_own_prefix(exchange, queue)) and not await _bindings(client, topic):
                with suppress(NotFound):
                    await client.delete_topic(topic)


async def route(client: AsyncClient, exchange: str, routing_key: str) -> list[str]:
    """Return the queues that get a message. Raises NoRoute if there is none."""
    queues = set[str]()
    reads = asyncio.Semaphore(_CONCURRENT_READS_MAX)
    if len(_hashed_keys) > _HASHED_KEYS_MAX:  # the topics of temporary queues come and go
        _hashed_keys.clear()

    async def add_queues(topic: str) -> None:
        if (known := _hashed_keys.get(topic)) is None or matches(*known, routing_key):
            async with reads:
                bindings = await _bindings(client, topic)
            for queue, kind, key in bindings:
                if topic != exchange:
                    _hashed_keys[topic] = kind, key
                if matches(kind, key, routing_key):
                    queues.add(queue)

    try:
        topics = await _topics(client, exchange)
    except Forbidden as error:  # a default binding needs no other topic, and any other key raises NoRoute
        if is_foreign(error):
            raise
        topics = [exchange]
        if len(await _bindings(client, exchange)) >= _SUBSCRIPTIONS_MAX:
            raise  # further queues may be bound through topics that this token cannot see
    await asyncio.gather(*map(add_queues, topics))
    if not queues:
        raise NoRoute(
            f"the task was not sent: no queue is bound to the exchange {exchange} for the routing key {routing_key!r}. "
            "Correct the route, or start a worker that has the queue in task_queues. "
            f"A token needs the grant read:{_key_prefix(exchange)}* to see the bindings"
        )
    return sorted(queues)
