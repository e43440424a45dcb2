"""The entry points of the asyncio client: `AsyncClient` for a cluster, and `Queue`, a handle of one queue."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Mapping, Sequence
from contextlib import asynccontextmanager
from datetime import datetime
from functools import partial
from pathlib import Path
from typing import Any, Literal, Unpack

import msgspec

from raftq.client.connection import development, environment
from raftq.client.connection.api_request import ApiRequest
from raftq.client.connection.cached_property import cached_property
from raftq.client.connection.event_loop_binding import EventLoopBinding
from raftq.client.connection.http.transport import AiohttpTransport, Transport
from raftq.client.connection.request_ids import FRESH, RequestId, reply_cache_seconds, request_fields
from raftq.client.connection.request_retries import Patience, RequestSender
from raftq.client.consuming.consumer import Consumer
from raftq.client.consuming.leases import Leases
from raftq.client.encoding.body_encoding import prepare_messages
from raftq.client.encoding.codec import Codec, PayloadCodec
from raftq.client.encoding.recipients import addressed, check_namespaces, named_namespaces, recipient_of
from raftq.client.encoding.tracing import producer_span
from raftq.client.lease_guard import guard
from raftq.client.lease_guard.guard import LeaseGuard
from raftq.client.models import (
    Attribute,
    BatchName,
    Enqueued,
    EnqueuedMessage,
    NewMessage,
    Page,
    Redrive,
    Then,
    as_copied,
    following,
)
from raftq.client.operations import Operations
from raftq.client.operations.base import Consistency, decode_response
from raftq.client.operations.stream import PROTOCOL, Stream
from raftq.client.producing.batches import Batch
from raftq.client.producing.dropped_message_warnings import warn_of_own_duplicate
from raftq.client.producing.producer import Batching, Producer, seconds_until
from raftq.client.settings import Filter, QueueChanges, QueueSettings, QueueState
from raftq.client.stats import Stats
from raftq.client.validation import checked_token, hidden, queue_name
from raftq.client.values.writing import DumpingOnce
from raftq.common.url_secrets import printable_urls
from raftq.common.urls import node_urls
from raftq.requests import DedupUntil


class AsyncClient(Operations):
    """A client of one cluster. Create one client for each program and namespace, and share it among all tasks.

    Every operation can raise `Refused`, `Unavailable` or `OutcomeUnknown`, and raises ValueError for an invalid
    name. The methods below list only their other exceptions.

    Many methods share these parameters:

    - `queue`, `topic`, `schedule` and `node` are names, and `message_id` is the id that the enqueue returned.
    - `consistency` is "linearizable" (the default), which sees all completed writes, or "stale", which needs no
      leader and may miss the latest writes.
    - `request_id` is an idempotency key: requests with the same id take effect only once. By default, the client
      generates one for each call. Pass your own to repeat a call safely after `OutcomeUnknown`.
    - `request_seconds` is how long the nodes remember that id, by default 5 minutes.

    Args:
        urls: One or more nodes, as a list or a comma-separated string. The client discovers the other nodes and the
            leader. With None, the environment variables RAFTQ_URL, RAFTQ_TOKEN, RAFTQ_CA and RAFTQ_NAMESPACE are
            read at the first operation, for all arguments that are not given. Without RAFTQ_URL, the URL is
            http://127.0.0.1:7701. If that node is down and there is no token, the client tries the other nodes of
            `raftq up`.
        namespace: The namespace to use. The default is the token's namespace, or else `default`. With
            `urls` and no `token`, it is required if RAFTQ_NAMESPACE names another namespace for these nodes.
        patience: The timeouts of operations.
        transport: A replacement for the HTTP layer, for tests.
        token: Sent only to these nodes, and to nodes that they list as members of their cluster.
        ca_file: CA certificates of the nodes, in PEM. The default is the system's certificates.
        batching: How `Queue.enqueue` combines calls into requests.
        codec: Encrypts bodies, results, progress and failure reasons, so that only programs with its key can read
            them.

    Raises:
        ValueError: A URL, the token or the CA file is invalid. If the value comes from the environment, the first
            operation raises this error instead.

    Example::

        async with AsyncClient() as client:
            await client.queue("mails").enqueue({"to": "ada"})
    """

    #: A command reads RAFTQ_NAMESPACE itself, if it concerns a namespace.
    _is_of_command = False

    def __init__(
        self,
        urls: str | Sequence[str] | None = None,
        *,
        namespace: str | None = None,
        patience: Patience | None = None,
        transport: Transport | None = None,
        token: str | None = None,
        ca_file: str | Path | None = None,
        batching: Batching | None = None,
        codec: Codec | None = None,
    ) -> None:
        token = hidden(token)
        if not isinstance(patience, Patience | None):
            raise TypeError(f"patience must be a Patience: write Patience(timeout_seconds=30), not {patience!r}")
        self._patience = patience
        self._batching = batching or Batching()
        self._constructor_arguments: dict[str, Any] = {"urls": urls, "namespace": namespace, "token": token}
        self._constructor_arguments["ca_file"] = environment.absolute_path(ca_file)
        self._custom_transport = transport
        self._coding = PayloadCodec(codec)
        self._token_namespace: str | None = None
        #: The sender that `_forget_environment` has last dropped. The next one takes over from it.
        self._former_caller: RequestSender | None = None
        self._loop = EventLoopBinding(self._on_new_loop)
        if urls is not None:
            self._caller  # noqa: B018 - it raises errors of the arguments
            if namespace is None and not self._is_of_command:
                environment.check_ignored_namespace(urls, has_token=token is not None)
        else:
            AiohttpTransport(ca_file=ca_file)  # it imports aiohttp, and raises errors of the CA file
            if token is not None:
                checked_token(token)

    def __repr__(self) -> str:
        return f"<client of {', '.join(map(printable_urls, self._caller.discovery.seeds))}>"

    @cached_property
    def _access(self) -> dict[str, Any]:
        """The URLs, namespace, token and CA file.

        The environment is read lazily, because a test may set it after the program under test has created its client.
        """
        if self._constructor_arguments["urls"] is not None:
            return self._constructor_arguments
        environment.readers.add(self)
        found = {"urls": environment.urls(), **environment.access()._asdict()}
        found["ca_file"] = environment.absolute_path(found["ca_file"])
        return {name: value or found[name] for name, value in self._constructor_arguments.items()}

    def _forget_environment(self) -> None:
        """Read the cluster's URLs and token from the environment again at the next operation."""
        self._former_caller = vars(self).get("_caller", self._former_caller)
        for name in ("_access", "_caller"):
            vars(self).pop(name, None)
        self._token_namespace = None

    @cached_property
    def namespace(self) -> str | None:
        namespace: str | None = self._access["namespace"]
        return namespace

    async def resolve_namespace(self) -> str:
        """Return this client's namespace: the configured namespace, else the token's namespace, else `default`.

        If only the token can tell, the first call asks a node.
        """
        self._caller  # noqa: B018 - it raises errors of the environment's settings
        if self.namespace is not None or self._access["token"] is None:
            return self.namespace or "default"
        if self._token_namespace is None:
            token = (await self._exchange(ApiRequest("GET", "/v1/token", idempotent=True), dict[str, Any]))["token"]
            self._token_namespace = "default" if token is None or token["namespace"] == "*" else token["namespace"]
        return self._token_namespace

    async def _check_recipients(self, request: Any) -> None:
        named = named_namespaces(request)
        if not named:
            return
        # A Recorder does not know the namespaces of tokens, so the messages only have to agree with each other.
        is_unknown = self._coding.is_suspended and self.namespace is None and self._access["token"] is not None
        if is_unknown:
            check_namespaces(named, min(named))
        else:
            check_namespaces(named, await self.resolve_namespace())

    @property
    def arguments(self) -> dict[str, Any] | None:
        """The constructor arguments for another client of the same cluster, or None if this client has a custom
        transport.
        """
        if self._custom_transport is not None:
            return None
        return {**self._access, "patience": self._patience, "codec": self._coding.codec}

    @cached_property
    def _transport(self) -> Transport:
        if self._custom_transport is not None:
            return self._custom_transport
        return AiohttpTransport(ca_file=self._access["ca_file"])

    @cached_property
    def _caller(self) -> RequestSender:  # type: ignore[override] # mypy takes it for read-only
        """The request sender, created at first use. Raises ValueError for an invalid URL, token or CA file."""
        token = self._access["token"]
        seeds = node_urls(self._access["urls"], secure=token is not None or self._access["ca_file"] is not None)
        if self._custom_transport is None:
            development.check_urls(seeds, "your code")
            environment.warn_of_unused_local_cluster(seeds)

        checked = None if token is None else checked_token(token)
        patience = self._patience or Patience()
        sender = RequestSender(self._loop, seeds, self._transport, patience, self.namespace, checked)

        if self._former_caller is not None:
            sender.watch.take_over(self._former_caller.watch)
        return sender

    def _on_new_loop(self) -> None:
        """Create the parts of the client that are bound to the running event loop."""
        from raftq.client.producing.direct_enqueue import DirectEnqueues  # a program may only declare tasks

        self._caller.begin()
        timeout_seconds = self._caller.patience.timeout_seconds
        self._producer = Producer(self._enqueue_encoded, self._batching, timeout_seconds, self._coding.encode)
        self._direct_enqueues = DirectEnqueues(self)
        self._leases = Leases(
            self._settle, self.transact, self._results, self._start_guard, self._coding, self._cancellations
        )
        self._caller.watch.on_cluster_change = self._leases.on_cluster_change

    def _reset_after_fork(self) -> None:
        """Start again without the parent's connections, pending enqueues and leases.

        The parent's objects stay referenced. Their destructors would remove the sockets from the event loop's poller,
        which both processes share, and would end the parent's TLS sessions.
        """
        self._parent_state = dict(vars(self))
        for name in ("_transport", "_caller"):
            vars(self).pop(name, None)
        self._former_caller = None
        self._loop = EventLoopBinding(self._on_new_loop)

    async def _results(self, batch: str) -> list[Any]:
        return await self.batch(batch).results()

    def _start_guard(self) -> LeaseGuard | None:
        """Start the lease guard.

        Return None if the client has a custom transport, which the guard cannot use.
        """
        transport = self._transport
        if type(transport) is not AiohttpTransport:
            return None
        return guard.start(lambda: self._caller.access(transport.ca_file))

    @property
    def producer(self) -> Producer:
        """The producer that coalesces calls of `Queue.enqueue` into bulk requests."""
        self._loop.enter()
        return self._producer

    @property
    def leases(self) -> Leases:
        """The object that extends and settles the leases of `Queue.consume`."""
        self._loop.enter()
        return self._leases

    async def __aenter__(self) -> AsyncClient:
        self._loop.enter()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def close(self) -> None:
        """Flush the pending messages of `Queue.enqueue`, release the unhandled messages of `Queue.consume`, and close
        the connections. Later operations raise RuntimeError.
        """
        if not self._loop.is_closed and not self._loop.has_ended():
            self._loop.enter()
            try:
                await asyncio.gather(self.producer.close(), self.leases.close())
            finally:
                self._loop.is_closed = True
                await self._caller.watch.close()
        elif "_leases" in vars(self):
            self._leases.stop_guard()
        self._loop.is_closed = True
        if self._custom_transport is not None or "_transport" in vars(self):  # creating it may fail on the CA file
            await self._transport.close()

    def queue(self, name: str) -> Queue:
        """Return a handle of the queue with this `name`. This sends no request."""
        return Queue(self, name)

    def batch(
        self,
        name: str,
        *,
        then: Then = (),
        open_seconds: float | None = None,
        result_seconds: float | None = None,
        dead: Literal["wait", "count", "cancel"] = "wait",
    ) -> Batch:
        """Return a handle of a batch. Entering the handle creates the batch, and leaving it closes the batch.
        Messages that are enqueued with `batch=batch` are its parts. When all parts are done, the cluster sends
        `then`.

        Args:
            name: The name of the batch. Each run needs a name of its own.
            then: Up to 10 follow-up messages, each made with `handler.message()`.
            open_seconds: The batch fails unless it is closed within this time. The default is an hour.
            result_seconds: How long the results of the parts are stored after the batch has completed. The default
                is a day, and the maximum 30 days. The name stays taken for as long.
            dead: With "wait", a dead-lettered part keeps the batch from completing until it is redriven or removed.
                With "count", it counts as a lost part. With "cancel", the first part that fails for good also cancels
                the batch, and the batch's `failed_part` names it.

        Example::

            async with client.batch("import-7", then=publish.message(7)) as batch:
                await client.queue("rows").enqueue({"row": 1}, batch=batch)
        """
        definition = {
            "then": following(then),
            "dead": dead,
            "open_seconds": open_seconds,
            "result_seconds": result_seconds,
        }
        definition = {name: value for name, value in definition.items() if value is not None}
        return Batch(self._exchange, name, definition, self._coding)

    @asynccontextmanager
    async def stream(self) -> AsyncIterator[Stream]:
        """Open one WebSocket for many concurrent operations, and for subscriptions to which the node pushes
        messages.

        Raises:
            Refused: The node refused the connection.
            Unavailable: No node accepted the connection in time.

        Example::

            async with client.stream() as stream:
                async for message in await stream.subscribe("mails", credit=10):
                    await stream.ack("mails", [message.receipt])
        """
        from raftq.client.connection.stream_socket import connect  # few programs need it

        socket = await connect(self._caller, "/v1/stream", PROTOCOL)
        stream = Stream(socket, self._coding, self._check_recipients)
        try:
            yield stream
        finally:
            await stream.close()

    async def _enqueue_in_loop(self, queue: str, message: NewMessage) -> EnqueuedMessage:
        """Enqueue one message through the producer, so that concurrent calls share a request."""
        if message.then:
            await self._check_recipients(message)
        with producer_span(queue):
            [message] = prepare_messages([message])
            enqueued = await self.producer.enqueue(queue, message)
        if enqueued.duplicate:
            warn_of_own_duplicate(queue, [enqueued])
        return enqueued

    async def _enqueue_encoded(self, queue: str, messages: list[msgspec.Raw], deadline: float) -> list[EnqueuedMessage]:
        """Enqueue already encoded messages for the producer.

        `deadline` is in event loop time. If it is infinite, the timeout of the client's `Patience` applies.
        """
        request = enqueue_request(queue, messages, seconds_until(deadline))
        return (await self._exchange(request, Enqueued)).messages

    def _direct_request(self, queue: str, message: msgspec.Raw) -> ApiRequest:
        """In any thread: return the request of a lone enqueue, which its caller sends."""
        return self._with_text_bodies(enqueue_request(queue, [message]))

    def _direct_results(self, response: bytes) -> list[EnqueuedMessage]:
        return decode_response(response, Enqueued).messages


def enqueue_request(queue: str, messages: list[msgspec.Raw], timeout_seconds: float | None = None) -> ApiRequest:
    body = {"messages": messages, **request_fields()}
    return ApiRequest(
        "POST",
        f"/v1/queues/{queue_name(queue)}/messages",
        msgspec.msgpack.encode(body),  # the messages have passed `body_encoding.encode` or its equivalent
        reply_cache_seconds=reply_cache_seconds(body),
        timeout_seconds=timeout_seconds,
        waits_if_full=len(messages) == 1,
    )


class Queue:
    """A handle of one queue, which `client.queue(name)` returns. Creating the handle sends no request, and the
    queue need not exist.

    Its operations share the parameters and the exceptions of the client's operations.

    Raises:
        ValueError: The name is invalid.
    """

    name: str

    def __init__(self, client: AsyncClient, name: str) -> None:
        self.client = client
        self.name = queue_name(name)

    def __repr__(self) -> str:
        return f"Queue({self.name!r})"

    async def enqueue(
        self,
        body: Any,
        *,
        attributes: Mapping[str, Attribute] | None = None,
        group: str | None = None,
        priority: int = 0,
        delay_seconds: float | None = None,
        eta: datetime | None = None,
        dedup_id: str | None = None,
        dedup_until: DedupUntil | None = None,
        replace_key: str | None = None,
        expires_seconds: float | None = None,
        wait_for: str | None = None,
        batch: BatchName | None = None,
        then: Then = (),
    ) -> EnqueuedMessage:
        """Enqueue one message. When this returns, a majority of the nodes has it on disk.

        You can call this concurrently: calls that arrive while a request is in flight share the next request, and
        messages are stored in call order. The current trace context is added to the attributes.

        Args:
            body: Bytes, or any value that JSON can hold.
            attributes: Named strings, numbers and booleans that travel with the body. Filters can match them.
            group: The group key, for queues with `strict_order`, `max_leased_per_group` or `fair`.
            priority: From 0 to 9. Messages with a higher priority are delivered first.
            delay_seconds: How long the message is delayed. The default is the queue's default delay.
            eta: Instead of a delay, the time at which the message becomes ready: a datetime with a time zone. A
                time in the past means at once.
            dedup_id: An idempotency key. The queue drops a later message with the same id as a duplicate.
            dedup_until: `done` or `leased`: until this message reaches that state, further messages with the same
                `dedup_id` are dropped as duplicates. By default, the queue's dedup window applies.
            replace_key: The message replaces the queue's earlier message with the same key.
            expires_seconds: If the message is still ready after this time, it is dead-lettered or discarded.
            wait_for: The name of a signal that ends the delay early. `delay_seconds` or `eta` is the timeout.
            batch: The batch that the message is a part of.
            then: Follow-up messages that the cluster sends when this message has succeeded, or as their `when`
                says.

        Raises:
            TypeError: The body is neither bytes nor a JSON value.
            Busy: The queue stayed full until the timeout.

        Example::

            await queue.enqueue({"order": 7}, dedup_id="order-7", delay_seconds=60)
        """
        if not then:  # the body needs no copy, since it is encoded before the first wait
            body = as_copied(body)

        message = NewMessage(
            body=body,
            attributes=addressed(attributes, recipient_of(attributes)) if attributes is not None else {},
            group=group,
            priority=priority,
            delay_seconds=delay_seconds,
            eta=eta,
            dedup_id=dedup_id,
            dedup_until=dedup_until,
            replace_key=replace_key,
            expires_seconds=expires_seconds,
            wait_for=wait_for,
            batch=batch,
            then=then,
        )
        return await self._enqueue(message)

    def _enqueue(self, message: NewMessage) -> Awaitable[EnqueuedMessage]:
        self.client._loop.enter()
        return self.client._direct_enqueues.enqueue(self.name, message)

    async def enqueue_many(
        self,
        messages: Sequence[NewMessage],
        *,
        atomic: bool = True,
        request_id: RequestId = FRESH,
        request_seconds: float | None = None,
    ) -> Enqueued:
        """Enqueue all `messages` atomically, in this order. By default, nodes accept up to 1,000 per request.

        Args:
            atomic: If False, any number of messages is sent, in as many requests as they need. If a request fails,
                the earlier ones stay stored, and the error lists their messages in its attribute `enqueued`.
            request_id: Your own idempotency key, which makes it safe to repeat the call after OutcomeUnknown, or
                from another program.
            request_seconds: How long the node remembers the response for that key. The default is the node's
                default.

        Example::

            await queue.enqueue_many([NewMessage(body=number) for number in range(100)])
        """
        if not atomic:
            from raftq.client.producing.chunked_enqueue import enqueue_in_chunks  # few programs need it

            send = partial(self.client._enqueue, self.name, request_seconds=request_seconds)
            with DumpingOnce():
                return await enqueue_in_chunks(send, messages, request_id, self.client._batching)
        return await self.client.enqueue(self.name, messages, request_id=request_id, request_seconds=request_seconds)

    def consume(
        self,
        *,
        prefetch: int | None = None,
        lease_seconds: float = 30.0,
        groups: Sequence[str] | None = None,
        wait_for_queue: bool = False,
    ) -> Consumer:
        """Iterate over messages as they arrive. Many tasks may share one iterator.

        Args:
            prefetch: Number of messages to lease before a task asks for them. By default, it is as many as the
                tasks start within a tenth of a second, so that short jobs are fast and long jobs stay in the queue
                for other workers. In a loop that takes the next message right after an ack, the ack leases it.
            lease_seconds: How long other consumers wait for a message if this program dies. The work itself may
                take longer.
            groups: Lease only messages with one of these group keys. The queue needs `max_leased_per_group`.
            wait_for_queue: Treat a queue that does not exist as empty, instead of raising NotFound.

        Example::

            async for delivery in queue.consume():
                async with delivery:
                    print(delivery.body)
        """
        return Consumer(
            self.client,
            self.name,
            prefetch=prefetch,
            lease_seconds=lease_seconds,
            groups=groups,
            wait_for_queue=wait_for_queue,
        )

    async def stats(self, *, consistency: Consistency = "linearizable") -> Stats:
        """Return the queue's statistics: `ready`, `leased`, `delayed`, `bytes`, `oldest_ready_seconds`, `totals`
        and `rates`.

        Raises:
            NotFound: The queue does not exist.
        """
        return await self.client.stats(self.name, consistency=consistency)

    async def peek(
        self,
        *,
        state: str = "ready",
        limit: int = 100,
        cursor: str | None = None,
        group: str | None = None,
        consistency: Consistency = "linearizable",
    ) -> Page:
        """Return a page of ready, delayed or leased messages without leasing them. For the next page, pass
        `Page.cursor`.

        Args:
            state: "ready", "delayed" or "leased".
            limit: Maximum number of messages on the page.
            cursor: The `cursor` of the previous page. Omit it for the first page.
            group: Only messages with exactly this group key. A page may then be empty although more pages follow:
                continue until the cursor is None.

        Raises:
            NotFound: The queue does not exist.
        """
        return await self.client.peek(
            self.name, state=state, limit=limit, cursor=cursor, group=group, consistency=consistency
        )

    async def define(
        self, settings: QueueSettings | None = None, *, if_missing: bool = False, **given: Unpack[QueueChanges]
    ) -> QueueState:
        """Create the queue, or replace all of its settings. Omitted settings get their defaults. Existing messages
        are not affected. At the start of a program, call `define(if_missing=True)` and then `change`, which keeps the
        settings that others have made. Returns all settings.

        Args:
            settings: A `QueueSettings`.
            if_missing: Leave an existing queue unchanged, and return its settings. Logs a warning if they differ from
                the given ones, as they do if an enqueue has created the queue.
            **given: The settings as keyword arguments, instead of `settings`.

        Raises:
            TypeError: Both `settings` and keyword arguments are given.

        Example::

            await queue.define(dead_letter_queue="mails.dead", max_failures=5)
        """
        if settings is not None and given:
            raise TypeError("give all settings of the queue as a QueueSettings, or all as arguments")
        return await self.client.define_queue(self.name, given if settings is None else settings, if_missing=if_missing)

    async def settings(self, *, consistency: Consistency = "linearizable") -> QueueState:
        """Return the settings of the queue.

        Raises:
            NotFound: The queue does not exist.
        """
        return await self.client.queue_settings(self.name, consistency=consistency)

    async def change(self, **changes: Unpack[QueueChanges]) -> QueueState:
        """Change some settings of the queue, and return all settings.

        Args:
            **changes: Fields of `QueueSettings`. None restores a default.

        Raises:
            NotFound: The queue does not exist.
        """
        return await self.client.change_queue(self.name, changes)

    async def delete(self) -> None:
        """Delete the queue with its messages.

        Raises:
            NotFound: The queue does not exist. A retry after a lost response does not raise this, since the first
                attempt may have succeeded.
        """
        await self.client.delete_queue(self.name)

    async def pause(self, *, seconds: float | None = None, group: str | None = None) -> QueueState:
        """Pause the queue: no messages can be leased until `resume`, or for `seconds`.

        Args:
            group: Pause only the group with this key.

        Raises:
            NotFound: The queue does not exist.
            Refused: `group` is given, and the queue has no `max_leased_per_group`.
        """
        return await self.client.pause(self.name, seconds=seconds, group=group)

    async def resume(
        self, *, group: str | None = None, skip_failed: bool = False, failed_message: str | None = None
    ) -> QueueState:
        """Resume a paused queue, so that messages can be leased again.

        Args:
            group: Resume only the group with this key. Without it, paused groups stay paused.
            skip_failed: Let a `group` that has stopped at a failure continue without its failed messages. Their dead
                letters stay. The request is not repeated after a lost response, since the next message may have failed.
            failed_message: With `skip_failed`, skip only the message with this id. The request is refused unless the
                group is stopped at it. A pause of the group stays.

        Raises:
            NotFound: The queue does not exist.
        """
        return await self.client.resume(self.name, group=group, skip_failed=skip_failed, failed_message=failed_message)

    async def purge(self) -> int:
        """Delete all messages, including leased and delayed ones, and return their number.

        Raises:
            NotFound: The queue does not exist.
        """
        return await self.client.purge_queue(self.name)

    async def redrive(
        self,
        *,
        to: str | None = None,
        filter: Filter | None = None,  # noqa: A002 - the word of the API
        messages_per_second: int | None = None,
        max_redrives: int | None = None,
        limit: int | None = None,
    ) -> Redrive:
        """Start moving dead letters back to their source queues. The cluster continues in the background: see
        `redrive_state`.

        Args:
            to: Move all messages to this queue instead.
            filter: Move only messages whose attributes match, as in a subscription.
            messages_per_second: Maximum rate of the redrive.
            max_redrives: Skip messages that were already redriven this many times.
            limit: Maximum number of messages to move.

        Example::

            await client.queue("mails.dead").redrive(messages_per_second=100)
        """
        return await self.client.redrive(
            self.name,
            to=to,
            filter=filter,
            messages_per_second=messages_per_second,
            max_redrives=max_redrives,
            limit=limit,
        )

    async def redrive_state(self) -> Redrive:
        """Return the state of the last redrive.

        Raises:
            NotFound: There was no redrive.
        """
        return await self.client.redrive_state(self.name)

    async def cancel_redrive(self) -> Redrive:
        """Cancel the running redrive.

        Messages that were already moved are not moved back.

        Raises:
            NotFound: There was no redrive.
        """
        return await self.client.cancel_redrive(self.name)
