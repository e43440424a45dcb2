"""The client's methods that enqueue, lease, inspect and delete messages."""

import json
from collections.abc import AsyncIterator, Callable, Iterable, Mapping, Sequence
from functools import partial
from typing import Any, Literal, Unpack
from urllib.parse import urlencode

import msgspec
from msgspec import UNSET

from raftq.client.connection.ack_with_lease import AckWithLease
from raftq.client.connection.api_request import ApiRequest, AttemptFailure, PollRequest
from raftq.client.connection.nodes.cluster_identity import (
    ClusterIdentity,
    FormerReceipts,
    only_at_issuer,
    required_cluster,
)
from raftq.client.connection.request_ids import FRESH, RequestId, RequestOptions, reply_cache_seconds, request_fields
from raftq.client.encoding import kinds
from raftq.client.encoding.body_encoding import as_new_message, encode, prepare_messages
from raftq.client.encoding.tracing import producer_span
from raftq.client.errors import Forbidden, NotFound, RaftqError, Refused
from raftq.client.log import Log, RateLimitedLog
from raftq.client.models import (
    AllManaged,
    Attribute,
    EditedMessage,
    Enqueued,
    Leased,
    LeasedMessages,
    LeasesEnded,
    Managed,
    Message,
    NewMessage,
    NextMessage,
    Page,
    Results,
    Settled,
    Transacted,
)
from raftq.client.operations.base import BaseOperations, Consistency, message_path, queue_path
from raftq.client.operations.message_pages import search_pages
from raftq.client.operations.settle import SettleOperations
from raftq.client.producing.dropped_message_warnings import reads_body, warn_of_duplicate_parts, warn_of_own_duplicate
from raftq.client.settings import Filter, QueueState
from raftq.client.transactions import (
    Enqueue,
    Operation,
    receipts_in,
    receipts_of,
    to_api_operation,
)
from raftq.client.validation import check_list, check_seconds, read_ids

#: By default, a node accepts this many message ids in one request.
IDS_MAX = 1000

_log = Log("raftq.client")
_limited_log = RateLimitedLog(_log)


class _StoredContent(msgspec.Struct):
    """The content of a message, which no codec has decoded."""

    raw: msgspec.Raw = msgspec.field(name="body")
    attributes: dict[str, Attribute] = {}


class MessageOperations(BaseOperations, SettleOperations):
    async def enqueue(
        self,
        queue: str,
        messages: Sequence[NewMessage],
        *,
        request_id: RequestId = FRESH,
        request_seconds: float | None = None,
    ) -> Enqueued:
        """Enqueue all `messages` atomically, in this order. By default, nodes accept up to 1,000 per request.

        Example::

            await client.enqueue("mails", [NewMessage(body="ada"), NewMessage(body="bob")])
        """
        try:
            return await self._enqueue(queue, messages, request_id=request_id, request_seconds=request_seconds)
        except Refused as error:
            if error.fields.get("reason") == "too_many_items":  # not a note, which `str` would leave out
                error.args = (f"{error} To let a queue's enqueue_many send several requests, pass atomic=False.",)
            raise

    async def _enqueue(
        self,
        queue: str,
        messages: Sequence[NewMessage],
        *,
        request_id: RequestId,
        request_seconds: float | None,
        waits_if_full: bool = True,
    ) -> Enqueued:
        check_list("messages", messages, "[NewMessage(body=...)]")
        if NextMessage in map(type, messages):
            messages = [as_new_message(message, queue) for message in messages]
        with producer_span(queue, len(messages)):
            body = {"messages": prepare_messages(messages), **request_fields(request_id, request_seconds)}
            path = queue_path(queue, "/messages")
            cache_seconds = reply_cache_seconds(body)
            request = ApiRequest("POST", path, reply_cache_seconds=cache_seconds, waits_if_full=waits_if_full)
            enqueued = await self._exchange(request, Enqueued, body)
        warn_of_own_duplicate(queue, enqueued.messages)
        warn_of_duplicate_parts(queue, messages, enqueued.messages)
        return enqueued

    async def lease(
        self,
        queue: str,
        *,
        max: int = 1,  # noqa: A002 - the word of the API
        lease_seconds: float | None = None,
        wait_seconds: float = 0.0,
        groups: Sequence[str] | None = None,
        ack: Sequence[str] = (),
        wait_for_queue: bool = False,
        request_id: RequestId = FRESH,
        request_seconds: float | None = None,
    ) -> LeasedMessages:
        """Lease messages. You must settle them, or extend their leases, yourself. `Queue.consume` does both for
        you.

        Args:
            max: Maximum number of messages.
            lease_seconds: Duration of the leases. The default is the queue's `lease_seconds`.
            wait_seconds: If no message is ready, wait up to this long for the first one.
            groups: Lease only messages with one of these group keys. The queue needs `max_leased_per_group`.
            ack: Receipts of finished jobs, to ack in the same request. They are acked at once, even if the lease
                then waits or fails. Their results are in the attribute `acked` of the returned list. If an error
                has results in `acked`, only the lease has failed.
            wait_for_queue: Treat a queue that does not exist as empty, instead of raising NotFound.

        Raises:
            NotFound: The queue does not exist.

        Example::

            for message in await client.lease("mails", max=10, wait_seconds=20):
                print(message.body)
                await client.ack("mails", [message.receipt])
        """
        check_seconds(wait_seconds=wait_seconds, lease_seconds=lease_seconds)
        check_list("groups", groups, '["ada"]')
        check_list("ack", ack, "[message.receipt]")
        keys = None if groups is None else list(groups)
        fields: dict[str, Any] = {"max": max, "lease_seconds": lease_seconds, "groups": keys}
        if wait_for_queue:
            fields["wait_for_queue"] = True
        messages = await self._lease(queue, fields, list(ack or ()), wait_seconds, request_id, request_seconds)
        is_for_consumer = required_cluster.get() is not None  # its deliveries know their cluster
        if not is_for_consumer:
            self._cluster_identity.record_receipts(message.receipt for message in messages)
        return messages

    async def _lease(
        self,
        queue: str,
        fields: dict[str, Any],
        receipts: list[str],
        wait_seconds: float,
        request_id: RequestId,
        request_seconds: float | None,
    ) -> LeasedMessages:
        acked: list[Settled] = []
        if receipts:
            request: dict[str, Any] = {"request_id": request_id, "request_seconds": request_seconds}
            try:
                with only_at_issuer(self._cluster_identity, receipts):
                    return await self._lease_with_ack(queue, receipts, wait_seconds=wait_seconds, **request, **fields)
            except FormerReceipts as error:
                acked = list(getattr(error.__cause__, "acked", ())) or await self.ack(queue, receipts)

        fields |= request_fields(request_id, request_seconds)
        try:
            leased = await self._send_lease(queue, fields, wait_seconds, request_id)
        except RaftqError as error:
            error.acked = acked or error.acked
            raise
        messages = LeasedMessages(leased.messages)
        if acked:
            messages.acked = acked
        return messages

    @property
    def _cluster_identity(self) -> ClusterIdentity:
        return self._caller.discovery.cluster

    async def _lease_with_ack(
        self,
        queue: str,
        receipts: Sequence[str],
        on_acked: Callable[[list[Settled]], None] | None = None,
        *,
        wait_seconds: float = 0.0,
        request_id: RequestId,
        request_seconds: float | None,
        **fields: Any,
    ) -> LeasedMessages:
        """`lease` with receipts to ack. For `on_acked`, see `AckWithLease`."""
        call = AckWithLease(on_acked)
        fields |= request_fields(request_id, request_seconds) | {"ack": list(receipts)}
        leased = await call.send(self._send_lease(queue, fields, wait_seconds, request_id, call.on_failure))
        messages = LeasedMessages(leased.messages)
        messages.acked = call.results
        return messages

    async def _send_lease(
        self,
        queue: str,
        fields: dict[str, Any],
        wait_seconds: float,
        request_id: RequestId,
        on_failure: Callable[[AttemptFailure], None] | None = None,
    ) -> Leased:
        """`request_id` is the caller's argument. The id to send is in `fields`."""
        body = {name: value for name, value in fields.items() if value is not None}

        def build_request(wait_seconds: float) -> PollRequest:
            return PollRequest(queue_path(queue, "/lease"), encode({**body, "wait_seconds": wait_seconds}))

        first_poll = build_request(wait_seconds)
        callers_id = request_id if isinstance(request_id, str) else None
        api_request = ApiRequest(
            "POST",
            first_poll.path,
            first_poll.body,
            reply_cache_seconds=reply_cache_seconds(body),
            wait_seconds=wait_seconds,
            for_retry=build_request,
            lease_request_id=callers_id,
            on_failure=on_failure,
        )
        return await self._exchange(api_request, Leased)

    async def transact(
        self, operations: Sequence[Operation], *, request_id: RequestId = FRESH, request_seconds: float | None = None
    ) -> Transacted:
        """Apply several operations atomically: either all of them take effect, or none.

        Args:
            operations: `Enqueue`, `Ack`, `Nack`, `Release` and `Reject` objects. They are applied in this order.

        Raises:
            Refused: An operation is not possible. `fields["operations"]` of the exception lists these operations.

        Example::

            await client.transact([
                Ack("orders", [message.receipt]),
                Enqueue("invoices", [NewMessage(body=message.body)]),
            ])
        """
        check_list("operations", operations, '[Enqueue("jobs", [NewMessage(body=1)])]')
        encoded = [to_api_operation(operation) for operation in operations]
        request = request_fields(request_id, request_seconds)
        receipts = [receipt for operation in encoded for receipt in receipts_of(operation)]
        try:
            with only_at_issuer(self._cluster_identity, receipts):
                done = await self._post("/v1/transactions", {"operations": encoded, **request}, Transacted)
        except FormerReceipts:
            from raftq.client.operations import former_receipts  # imported lazily: few clients leave a cluster

            raise former_receipts.transaction_refusal(self._cluster_identity, encoded) from None
        for operation, result in zip(encoded, done.operations, strict=False):
            if isinstance(enqueue := operation.get("enqueue"), Enqueue):
                warn_of_duplicate_parts(enqueue.queue, enqueue.messages, result.messages)
        return done

    async def peek(
        self,
        queue: str,
        *,
        state: str = "ready",
        limit: int = 100,
        cursor: str | None = None,
        text: str | None = None,
        filter: Filter | None = None,  # noqa: A002 - the word of the API
        reason: str | None = None,
        group: str | None = None,
        batch: str | None = None,
        origin: str | None = None,
        newest: bool = False,
        wait_seconds: float = 0.0,
        consistency: Consistency = "linearizable",
    ) -> Page:
        """Return a page of the queue's messages without leasing them. For the next page, pass `Page.cursor`.

        With `text`, `filter`, `reason`, `group`, `batch` or `origin`, a page may be empty although more pages follow.
        To get all matches, use `find`. Nodes cannot search the bodies and failure reasons that a codec has encoded, so
        a client with a codec logs a warning for such a search.

        Args:
            state: "ready", "delayed", "leased" or "any". With "any", the last page has a cursor for later messages.
            limit: Maximum number of messages on the page.
            cursor: The `cursor` of the previous page. Omit it for the first page.
            text: Only messages with this text in their body, attributes, group key, batch name or failure reason.
            filter: Only messages whose attributes match, as in a subscription.
            reason: Only messages that failed for this reason, as `reasons` returns it. Ids, times and other
                numbers in the reason are ignored, except status codes and error codes.
            group: Only messages with exactly this group key.
            batch: Only parts of the batch with exactly this name.
            origin: Only dead letters that came from this queue.
            newest: Begin with the newest message, in the state "ready" or "any". A page may then be empty too.
            wait_seconds: With the state "any", wait up to this long until the queue has a message after `cursor`.

        Raises:
            NotFound: The queue does not exist.
        """
        # An empty parameter would be left out of the query, so all messages would match.
        if reason == "":
            raise ValueError("reason must not be empty: give one that `reasons` returns")
        names = {"group": group, "batch": batch, "origin": origin}
        if empty := [name for name, value in names.items() if value == ""]:
            raise ValueError(f"{empty[0]} must not be empty: name one, or leave it out")
        accepts = json.dumps(dict(filter)) if filter else None
        if self._coding.is_used:
            _warn_of_encoded_search(queue, {"text=": text, "reason=": reason, "a `$body` filter": reads_body(filter)})

        query = {"state": state, "limit": limit, "cursor": cursor, "text": text, "filter": accepts, "reason": reason}
        check_seconds(wait_seconds=wait_seconds)
        is_stale = consistency == "stale"
        query = {**names, **query, "consistency": consistency if is_stale else None}
        if newest:
            query["newest"] = "true"
        given = {name: value for name, value in query.items() if value not in (None, "")}

        def build_request(seconds: float) -> PollRequest:
            wait = {"wait": f"{seconds:.3f}"} if seconds else {}
            return PollRequest(queue_path(queue, f"/messages?{urlencode(given | wait)}"), None)

        request = ApiRequest(
            "GET",
            *build_request(wait_seconds),
            idempotent=True,
            any_node=is_stale,
            wait_seconds=wait_seconds,
            for_retry=build_request if wait_seconds else None,
        )
        return await self._exchange(request, Page)

    def find(
        self,
        queue: str,
        *,
        state: Literal["any", "ready", "delayed", "leased"] = "any",
        text: str | None = None,
        filter: Filter | None = None,  # noqa: A002 - the word of the API
        reason: str | None = None,
        group: str | None = None,
        batch: str | None = None,
        origin: str | None = None,
    ) -> AsyncIterator[Message]:
        """Yield all matching messages of the queue, from all pages and partitions, without leasing them.

        The search begins when you request its first message, and yields nothing that is written later. So a loop may
        edit or copy what it finds. The result is no snapshot: a message may finish or change its state at any time.

        Args:
            state: By default, messages in all states match. Leased ones then show 0 `deliveries` and `failures`.
            text, filter, reason, group, batch, origin: As for `peek`. Without any, all messages match.

        Raises:
            NotFound: The queue does not exist.

        Example::

            ids = [message.id async for message in client.find("mails", filter={"user": [7]})]
            await client.delete_messages("mails", ids)
        """
        pages = self._find_pages(
            queue, state=state, text=text, filter=filter, reason=reason, group=group, batch=batch, origin=origin
        )
        return _messages_of(pages)

    def _find_pages(self, queue: str, *, state: str, **conditions: Any) -> AsyncIterator[list[Message]]:
        """Check the conditions of `find` at once, and return the pages of its search. A page may be empty."""
        # A condition that is empty by mistake must not match everything, since callers delete what they find.
        has_empty_filter = conditions["filter"] is not None and not conditions["filter"]
        if conditions["text"] == "" or has_empty_filter:
            raise ValueError("text and filter must not be empty: to find all messages, leave them out")
        return self._search(queue, state, conditions)

    async def _search(self, queue: str, state: str, conditions: Mapping[str, Any]) -> AsyncIterator[list[Message]]:
        partitions = (await self._get(queue_path(queue), QueueState)).get("partitions")
        queues = [f"{queue}.{index}" for index in range(partitions)] if partitions else [queue]
        async for page in search_pages(self.peek, queues, state, conditions):
            yield page

    async def message(self, queue: str, message_id: str, *, consistency: Consistency = "linearizable") -> Message:
        """Return a message that is still in its queue.

        Raises:
            NotFound: The message is not in the queue. `job` may then report its outcome.
        """
        return await self._get(message_path(queue, message_id), Message, consistency)

    async def delete_message(self, queue: str, message_id: str) -> None:
        """Delete a ready or delayed message.

        Raises:
            Refused: The message is leased.
            NotFound: The message does not exist. A retry after a lost response does not raise this, since the first
                attempt may have succeeded.
        """
        await self._delete(message_path(queue, message_id))

    async def delete_messages(self, queue: str, ids: Iterable[str], **request: Unpack[RequestOptions]) -> list[Managed]:
        """Delete the ready or delayed messages with these `ids`. Returns one result for each id.

        More than 1,000 ids take several requests, unless you pass a `request_id`. If one of them fails, the
        exception's attribute `results` has the results of the earlier ones.
        """
        return await self._manage(queue, "delete", ids, **request)

    async def make_ready(self, queue: str, ids: Iterable[str], **request: Unpack[RequestOptions]) -> list[Managed]:
        """Make the delayed messages with these `ids` ready now. Otherwise like `delete_messages`."""
        return await self._manage(queue, "ready", ids, **request)

    async def redrive_messages(
        self, queue: str, ids: Iterable[str], *, to: str | None = None, **request: Unpack[RequestOptions]
    ) -> list[Managed]:
        """Move the messages with these `ids` back to their source queues, or to the queue `to`. Otherwise like
        `delete_messages`.
        """
        return await self._manage(queue, "redrive", ids, to, **request)

    async def edit_message(
        self,
        queue: str,
        message_id: str,
        *,
        body: Any = UNSET,
        attributes: Mapping[str, Attribute] | None = None,
        group: str | None = None,
        priority: int | None = None,
        drop_checkpoints: bool = False,
        reorder: bool = False,
        **request: Unpack[RequestOptions],
    ) -> EditedMessage:
        """Replace a dead letter or a waiting message by an edited copy, atomically. What you omit stays as it is.

        The copy of a dead letter goes to the queue that it came from, and any other copy to the end of its own queue.
        It keeps the job's checkpoints, its next steps and its batch.

        Args:
            body: The new body. It is encrypted only if the old body is, and this client then needs the codec. If
                it has no `raftq-types`, it gets those of the old body, so that a task's arguments keep their types.
            attributes: Replaces all attributes.
            group: The new group key, or "" for none.
            priority: The new priority.
            drop_checkpoints: Drop the checkpoints and the progress that were saved for the old body. `job` shows them.
            reorder: Allow the edit of a message in an ordered group, whose later messages then run first.

        Raises:
            NotFound: The message is not in the queue, or the queue of a dead letter does not exist.
            Refused: The message is leased.
            TypeError: The class of the body is not the kind of the message, so another handler would get it.
            ValueError: The body does not match the `raftq-types` of the old one.
        """
        changes: dict[str, Any] = {"drop_checkpoints": drop_checkpoints, "reorder": reorder, "priority": priority}
        changes |= {} if body is UNSET else {"body": await self._edited_body(queue, message_id, body, attributes)}
        changes |= {} if attributes is None else {"attributes": attributes}
        changes |= {} if group is None else {"group": group or None}
        path = f"{message_path(queue, message_id)}/edit"
        return await self._post(path, changes | request_fields(**request), EditedMessage)

    async def _edited_body(
        self, queue: str, message_id: str, body: Any, attributes: Mapping[str, Attribute] | None
    ) -> Any:
        """Compare the new body with the stored message, and return what to send. Raises like `edit_message`."""
        from raftq.client.encoding import edited_calls  # imported lazily: few programs edit messages

        kind = kinds.kind_of_value(body)
        needs_check = kind is not None or self._coding.is_used
        if not (needs_check or edited_calls.may_lack_notes(body)):
            return body
        try:
            stored = await self._get(message_path(queue, message_id), _StoredContent)
        except NotFound:  # the edit reports this, unless it repeats a request that has succeeded
            return body
        except Forbidden:  # a job that has lost its notes does not run, so they need no warning
            if needs_check:
                _log.warning_once(f"the token cannot read {queue}, so edits do not check the old body's kind and codec")
            return body

        if kind is not None:
            kinds.check_edited_kind(kind, stored.attributes if attributes is None else attributes)

        old_body = msgspec.msgpack.decode(stored.raw)
        if kinds.KIND in stored.attributes:
            decoded = self._coding.decode({"body": old_body})["body"]
            body = edited_calls.with_notes_of(decoded, body)
        return self._coding.for_edit(body, old_body, stored.attributes)

    async def end_leases(
        self, queue: str, *, ids: Iterable[str] | None = None, group: str | None = None, worker: str | None = None
    ) -> LeasesEnded:
        """Take leased messages away from a worker that hangs, selected by id, by group key or by worker.

        They become ready again without counting a failure. The worker may still be running, so the work may be done
        twice. A cancelled message is removed instead, and a started Celery task without `acks_late` becomes a dead
        letter.

        Args:
            ids: End the leases of these messages.
            group: End the leases of the messages with this group key.
            worker: End the leases of the worker with this name.

        Raises:
            TypeError: The call does not have exactly one of `ids`, `group` and `worker`.
            NotFound: The queue does not exist.
        """
        if ids is not None:
            ids = await read_ids(ids)
        if [ids, group, worker].count(None) != 2:
            raise TypeError("give exactly one of ids, group and worker")
        wanted = {"ids": ids, "group": group, "worker": worker}
        body = {name: value for name, value in wanted.items() if value is not None}
        return await self._post(queue_path(queue, "/leases/end"), body, LeasesEnded)

    async def _send(self, queue: str, verb: str, fields: dict[str, Any], request: RequestOptions) -> Results:
        body = fields | request_fields(**request)
        is_background = body.pop("background", False)  # it travels as a header
        api_request = ApiRequest(
            "POST",
            queue_path(queue, f"/{verb}"),
            reply_cache_seconds=reply_cache_seconds(body),
            is_background=is_background,
        )
        try:
            with only_at_issuer(self._cluster_identity, receipts_in(fields)):
                return await self._exchange(api_request, Results, body)
        except FormerReceipts:
            from raftq.client.operations import former_receipts  # imported lazily: few clients leave a cluster

            return await former_receipts.settle_others(
                self._cluster_identity, fields, partial(self._send, queue, verb, request=request)
            )

    async def _manage(
        self, queue: str, action: str, ids: Iterable[str], to: str | None = None, **request: Unpack[RequestOptions]
    ) -> list[Managed]:
        wanted = await read_ids(ids)
        path = queue_path(queue, f"/messages/{action}")
        target = {} if to is None else {"to": to}

        # The caller's own id stands for one request, which a node refuses if it has too many ids.
        has_own_id = isinstance(request.get("request_id"), str)
        count = len(wanted) if has_own_id else IDS_MAX
        results: list[Managed] = []
        while chunk := wanted[len(results) : len(results) + count]:
            try:
                results += (
                    await self._post(path, {"ids": chunk, **target, **request_fields(**request)}, AllManaged)
                ).results
            except RaftqError as error:
                is_about_count = isinstance(error, Refused) and error.fields.get("field") == "ids"
                has_lower_limit = is_about_count and len(chunk) > 1
                if has_own_id or not has_lower_limit:
                    _note_earlier_results(error, results, len(wanted))
                    raise
                count = len(chunk) // 2
        return results


def _warn_of_encoded_search(queue: str, conditions: Mapping[str, object]) -> None:
    """`conditions` has the names and values of the conditions that read what a codec encodes."""
    if used := [name for name, value in conditions.items() if value]:
        _limited_log.warning(
            f"a search with {' and '.join(used)} misses the bodies and failure reasons that this client's codec has "
            "encoded, because nodes cannot read them. Filter by attributes instead, or leave the condition out and "
            "test each message that `find` yields",
            f" (queue: {queue})",
        )


def _note_earlier_results(error: RaftqError, results: list[Managed], count: int) -> None:
    error.results = results
    if results:
        done = sum(result.status == "done" for result in results)
        error.add_note(f"Earlier requests handled the first {len(results):,} of {count:,} ids, and changed {done:,}.")


async def _messages_of(pages: AsyncIterator[list[Message]]) -> AsyncIterator[Message]:
    async for page in pages:
        for message in page:
            yield message
