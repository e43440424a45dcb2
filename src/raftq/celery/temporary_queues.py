"""Removes the queue of a temporary listener after its last consumer has gone.

Nodes do not know who consumes a queue. So a temporary queue has a *register*: a second queue, in which each consumer
holds the lease of one token. The register is created together with the queue. A queue without one, such as a queue of
an earlier version or of Celery's tasks, is never removed.

A consumer that stops acks its token, and removes the queue if no other token is leased. The token of a killed consumer
expires, and then another listener's sweep removes the queue. Leases stand still while the cluster is down.

The queue's `QUEUE.dead` goes with it, since nobody could redrive those messages. The register goes last, so that a
sweep can repeat a removal that was interrupted.
"""

import asyncio
import math
import random
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Final

import msgspec
from kombu.exceptions import OperationalError

from raftq.celery import routing
from raftq.client.client import AsyncClient
from raftq.client.errors import Forbidden, NotFound, RaftqError
from raftq.client.log import Log, RateLimitedLog
from raftq.client.models import NewMessage
from raftq.common.queue_names import implicit_dead_letter_queue

REGISTER_PREFIX: Final = "kombu-consumers."
#: A consumer that has not reached a working cluster for this long counts as gone.
ABSENCE_SECONDS = 3600.0
#: How often a consumer replaces its token, restores its queue and bindings, and sweeps.
RENEWAL_SECONDS = 300.0
_TOKENS_MAX: Final = 100
#: A sweep ends after this many registers that are in use. Every listener sweeps, so the total work stays linear.
_SWEPT_IN_USE_MAX: Final = 10
#: The `max_bytes` of a queue that is being removed. No message fits.
_CLOSED: Final = 1

_log = RateLimitedLog(Log("raftq.celery"))


class Token(msgspec.Struct):
    queue: str
    exchanges: list[str]


def register_of(queue: str) -> str:
    return routing.valid_name(REGISTER_PREFIX + queue)


class TemporaryQueue:
    """An exclusive or auto-delete queue, as one connection has declared it. Its consumers share one token."""

    def __init__(self, client: AsyncClient, name: str) -> None:
        self.client = client
        self.name = name
        self._register = register_of(name)
        #: The exchange, its type, and the key.
        self.bindings: frozenset[tuple[str, str, str]] = frozenset()
        self._consumers = 0
        self._receipt: str | None = None
        self._renewals: asyncio.Task[None] | None = None

    async def declare(self) -> None:
        try:
            await self.client.queue_settings(self.name)
        except NotFound:
            with _tolerating_errors(self.name):
                await self.client.define_queue(self._register, if_missing=True)
            await routing.declare_queue(self.client, self.name)

    async def join(self) -> None:
        self._consumers += 1
        if self._consumers == 1:
            await self.renew()
            self._renewals = self._renewals or asyncio.create_task(self._renew_forever())

    async def hold(self) -> None:
        """Take the token before the first consumer starts, so that a sweep finds the queue if this process dies."""
        if self._renewals is None:
            await self.renew()
            self._renewals = asyncio.create_task(self._renew_forever())

    async def leave(self) -> None:
        self._consumers -= 1
        if not self._consumers:
            await self.remove_if_unused()

    async def remove_if_unused(self) -> None:
        renewals = self._renewals
        self._renewals = None
        if renewals is not None:
            renewals.cancel()
            await asyncio.wait([renewals])
        with _tolerating_errors(self.name), suppress(NotFound):
            receipt = self._receipt
            self._receipt = None
            if receipt is not None:
                await self.client.ack(self._register, [receipt])
            await _remove_if_unused(self.client, self._token)

    @property
    def _token(self) -> Token:
        return Token(self.name, sorted({exchange for exchange, _, _ in self.bindings}))

    async def _renew_forever(self) -> None:
        try:
            while True:
                with _tolerating_errors(self.name):
                    await sweep(self.client)
                await asyncio.sleep(RENEWAL_SECONDS)
                await self.renew()
        except RuntimeError:
            if not self.client._loop.is_closed:  # a program may exit without closing its connections
                raise

    async def renew(self) -> None:
        """Declare again, because the previous consumer may have removed the queue while this one was starting."""
        with _tolerating_errors(self.name):
            await self.declare()
            with suppress(NotFound):
                await self._replace_token()
            for exchange, kind, key in self.bindings:
                await routing.bind(self.client, exchange, kind, self.name, key, is_temporary=True)
            await _reopen(self.client, self.name)

    async def _replace_token(self) -> None:
        """A lease of several days would be reported as a stuck job. Tokens are interchangeable, so any one will do."""
        client = self.client
        register = self._register
        await client.queue_settings(register)  # an enqueue would create a missing register
        while not (tokens := await client.lease(register, max=_TOKENS_MAX, lease_seconds=ABSENCE_SECONDS)):
            await client.enqueue(register, [NewMessage(body=msgspec.to_builtins(self._token))])
        surplus = [token.receipt for token in tokens[1:]] + ([self._receipt] if self._receipt else [])
        self._receipt = tokens[0].receipt
        if surplus:
            await client.ack(register, surplus)


async def keep(client: AsyncClient, queue: str) -> None:
    """Never remove this queue. A program that did not know that it is for tasks may have created it."""
    with suppress(RaftqError):
        await client.queue_settings(register_of(queue))  # a read needs no admin token, and no write
        await client.delete_queue(register_of(queue))
    with suppress(RaftqError):
        await _reopen(client, queue)


async def _reopen(client: AsyncClient, queue: str, max_bytes: int | None = None) -> None:
    """Accept messages again after a removal that was abandoned or interrupted."""
    with suppress(NotFound):
        if (await client.queue_settings(queue))["max_bytes"] == _CLOSED:
            await client.change_queue(queue, {"max_bytes": None if max_bytes == _CLOSED else max_bytes})


async def sweep(client: AsyncClient) -> None:
    """Remove the queues whose consumers were all killed."""
    registers = await client.queues(prefix=REGISTER_PREFIX)
    in_use = 0
    random.shuffle(registers)
    for register in registers:
        if in_use == _SWEPT_IN_USE_MAX:
            return
        in_use += 1
        with suppress(NotFound, msgspec.ValidationError):
            for message in (await client.peek(register["name"], limit=1)).messages:
                token = msgspec.convert(message.body, Token)
                if message.failures and register_of(token.queue) == register["name"]:
                    in_use -= 1
                    await _remove_if_unused(client, token)


async def _remove_if_unused(client: AsyncClient, token: Token) -> None:
    async def is_used() -> bool:
        try:
            return bool((await client.stats(register))["leased"]) or await _holds_tasks(client, token.queue)
        except NotFound:  # a queue without a register is never removed
            return True

    register = register_of(token.queue)
    if await is_used():
        return
    # Nodes have no conditional delete. So stop the inflow first, and then check again.
    removed = [each for exchange in token.exchanges for each in await routing.unbind(client, exchange, token.queue)]
    max_bytes = None
    names_dead_letter_queue = False
    rejected = math.inf  # an interrupted removal has deleted the queue with its counts
    with suppress(NotFound):  # tasks are also sent by the queue's name, without a binding
        settings = await client.queue_settings(token.queue)
        max_bytes = settings["max_bytes"]
        names_dead_letter_queue = settings["dead_letter_queue"] is not None
        await client.change_queue(token.queue, {"max_bytes": _CLOSED})
        rejected = (await client.stats(token.queue))["totals"]["dead_lettered"]
    if await is_used():
        with suppress(NotFound):
            await client.queue_settings(token.queue)  # a binding would create a queue that another process has removed
            await _reopen(client, token.queue, max_bytes)
            for exchange, kind, key in removed:
                await routing.bind(client, exchange, kind, token.queue, key, is_temporary=True)
        return
    with suppress(NotFound):
        await routing.delete_queue(client, token.queue)
    if not names_dead_letter_queue:
        with suppress(NotFound, Forbidden):  # a token needs no grant on `QUEUE.dead` to reject a message
            await _remove_dead_letters(client, token.queue, rejected)
    await routing.delete_own_topics(client, token.queue, token.exchanges)
    await client.delete_queue(register)


async def _remove_dead_letters(client: AsyncClient, queue: str, count_max: float) -> None:
    """Delete the `QUEUE.dead` of a deleted queue, unless it contains a task, or a program uses it.

    count_max: how many dead letters the deleted queue has produced. An earlier queue of its name has kept any others.
    """
    dead = implicit_dead_letter_queue(queue)
    if not await _has_only_unread_dead_letters(client, dead, queue, count_max):
        return

    # Nodes have no conditional delete, and `max_bytes` stops no dead letter. But none arrives while `queue` is missing.
    with suppress(NotFound):
        await client.queue_settings(queue)
        return  # the next listener has created the queue again, and may reject further messages
    if not await _holds_tasks(client, dead):
        await client.delete_queue(dead)


async def _has_only_unread_dead_letters(client: AsyncClient, dead: str, source: str, count_max: float) -> bool:
    """Nodes do not say who has created a queue, and a program may have one of its own with this name."""
    stats = await client.stats(dead)
    if stats["totals"]["delivered"] or not 0 < stats["ready"] <= count_max:
        return False

    async for message in client.find(dead):
        if message.dead_letter is None or message.dead_letter.queue != source:
            return False
    return True


async def _holds_tasks(client: AsyncClient, queue: str) -> bool:
    cursor = None
    with suppress(NotFound):
        while True:
            page = await client.peek(queue, state="any", limit=1, cursor=cursor, filter={"task": [{"exists": True}]})
            if page.messages or page.cursor in (None, cursor):
                return bool(page.messages)
            cursor = page.cursor
    return False


@contextmanager
def _tolerating_errors(queue: str) -> Iterator[None]:
    """A listener works without the clean-up."""
    try:
        yield
    except (RaftqError, OperationalError) as error:
        _log.warning(
            f"cannot track the consumers of the temporary queue {queue}, so it may stay after them. A token needs "
            f"admin, produce and consume on {REGISTER_PREFIX}*. {error}"
        )
