"""The client's methods for the HTTP API: one typed coroutine per operation. `AsyncClient` inherits them.

This module knows the paths, request bodies and response types, and which requests are idempotent. `RequestSender` sends
and retries them. By default, every write carries a new request id, so that a retried request takes effect only once.
"""

from __future__ import annotations

import enum
import json
import math
import secrets
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Mapping, Sequence
from datetime import datetime
from functools import cached_property, partial
from pathlib import Path
from typing import Any, BinaryIO, Final, Literal, TypedDict, TypeVar, Unpack, cast, is_typeddict
from urllib.parse import quote, urlencode

import msgspec

from raftq.client.connection.request_retries import ApiRequest, RequestSender
from raftq.client.encoding.body_encoding import as_new_message, encode, prepare_messages
from raftq.client.encoding.codec import PayloadCodec
from raftq.client.encoding.tracing import producer_span
from raftq.client.errors import NotFound, OutcomeUnknown, Refused
from raftq.client.models import (
    Activity,
    AllManaged,
    BackedUp,
    BatchState,
    Cancelled,
    Cause,
    Causes,
    Changed,
    Cluster,
    Enqueued,
    Grant,
    GroupState,
    Job,
    Leased,
    LeasedMessage,
    LeasesEnded,
    Led,
    MadeToken,
    Managed,
    Message,
    MessageStory,
    MoveStep,
    Muted,
    NewMessage,
    NextMessage,
    Page,
    Producers,
    Published,
    Purged,
    Quarantine,
    Quarantines,
    QueueConsumer,
    QueueConsumers,
    Reasons,
    Redrive,
    Results,
    ScheduleRun,
    Settled,
    Token,
    Transacted,
    VerificationStarted,
    with_checkpoints,
)
from raftq.client.operations.backups import save_backup
from raftq.client.pauses import PauseLength, pause_length_seconds, warn_of_unpaused_group
from raftq.client.producing.batches import wait_for_completion, wait_for_jobs
from raftq.client.producing.dropped_message_warnings import (
    BodyFilterCheck,
    warn_of_duplicate_parts,
    warn_of_own_duplicate,
)
from raftq.client.producing.job_poller import JobPoller
from raftq.client.producing.watch import Watch
from raftq.client.settings import (
    Filter,
    QueueSettings,
    QueueState,
    Schedule,
    ScheduleState,
    SubscriptionState,
    TopicState,
)
from raftq.client.stats import Stats
from raftq.client.transactions import (
    Enqueue,
    Operation,
    fields_for_older_node,
    to_api_operation,
    unsupported_field,
    without_field,
)
from raftq.client.validation import check_fields, check_list, check_message_id, check_seconds, queue_name

T = TypeVar("T")


class Fresh(enum.Enum):
    """Sentinel default of `request_id`: generate a new id.

    With None, no id is sent, and a lost response raises OutcomeUnknown.
    """

    FRESH = enum.auto()


FRESH: Final = Fresh.FRESH
RequestId = str | None | Fresh
#: How long nodes remember a request id by default, to deduplicate retries.
REQUEST_SECONDS = 300.0
#: Consistency of a read. `stale` reads go to the nodes round robin, are served from each node's applied state, and need
#: no leader.
Consistency = Literal["linearizable", "stale"]


class RequestOptions(TypedDict, total=False):
    """Options that make a write idempotent.

    request_id: the idempotency key. Requests with the same id take effect only once.
    request_seconds: how long the node caches the first response for retries; None: the node's default.
    """

    request_id: RequestId
    request_seconds: float | None


class SettleOperations(ABC):
    """The operations that settle messages or extend their leases. Shared by the client and its WebSocket streams."""

    async def ack(
        self,
        queue: str,
        receipts: Sequence[str],
        *,
        results: Sequence[Any] | None = None,
        **request: Unpack[RequestOptions],
    ) -> list[Settled]:
        """Ack messages: their work is done. Returns one result for each receipt.

        Args:
            receipts: The receipts of the leases.
            results: The job results, one JSON value per receipt. Queues with `result_seconds` store them.
        """
        return await self._settle(queue, "ack", receipts, {"results": results}, **request)

    async def nack(
        self,
        queue: str,
        receipts: Sequence[str],
        *,
        delay_seconds: float | None = None,
        reason: str | None = None,
        traceback: str | None = None,
        **request: Unpack[RequestOptions],
    ) -> list[Settled]:
        """Return messages to the queue and count a failure.

        Args:
            receipts: The receipts of the leases.
            delay_seconds: Time until the messages are ready again. The default is the queue's `backoff`.
            reason: Why the work failed. It is stored with each message until its next failure.
            traceback: Where the work failed. It is stored with the messages that this nack dead-letters.
        """
        options = {"delay_seconds": delay_seconds, "reason": reason, "traceback": traceback}
        return await self._settle(queue, "nack", receipts, options, **request)

    async def release(
        self,
        queue: str,
        receipts: Sequence[str],
        *,
        delay_seconds: float | None = None,
        pause_seconds: PauseLength | None = None,
        pause_group: str | None = None,
        reason: str | None = None,
        **request: Unpack[RequestOptions],
    ) -> list[Settled]:
        """Return messages to the queue without counting a failure. They become ready after `delay_seconds`.

        Args:
            receipts: The receipts of the leases.
            pause_seconds: Also pause the queue for this time, as `PauseQueue` does.
            pause_group: With `pause_seconds`, pause only the group with this key.
            reason: Why the work failed, if it did. No retry is used, but statistics and `raftq why` show the failure.
        """
        pause = None if pause_seconds is None else pause_length_seconds(pause_seconds)
        options = {"delay_seconds": delay_seconds, "pause_seconds": pause, "pause_group": pause_group, "reason": reason}
        return await self._settle(queue, "release", receipts, options, **request)

    async def reject(
        self,
        queue: str,
        receipts: Sequence[str],
        *,
        reason: str | None = None,
        traceback: str | None = None,
        **request: Unpack[RequestOptions],
    ) -> list[Settled]:
        """Dead-letter messages at once. Without a dead-letter queue they are discarded.

        Args:
            receipts: The receipts of the leases.
            reason: Why the messages are rejected. It is stored with the dead letters.
            traceback: Where the work failed. It is stored with the dead letters too.
        """
        return await self._settle(queue, "reject", receipts, {"reason": reason, "traceback": traceback}, **request)

    async def extend(
        self,
        queue: str,
        receipts: Sequence[str],
        *,
        lease_seconds: float | None = None,
        progress: Any = None,
        **request: Unpack[RequestOptions],
    ) -> list[Settled]:
        """Extend leases, so that they expire `lease_seconds` from now.

        Args:
            receipts: The receipts of the leases.
            progress: A progress report, any JSON value. The `job` method shows it.
        """
        options = {"lease_seconds": lease_seconds, "progress": progress}
        return await self._settle(queue, "extend", receipts, options, **request)

    async def _settle(
        self,
        queue: str,
        verb: str,
        receipts: Sequence[str],
        options: Mapping[str, Any] | None = None,
        **request: Unpack[RequestOptions],
    ) -> list[Settled]:
        check_list("receipts", receipts, "[message.receipt]")
        fields = {name: value for name, value in (options or {}).items() if value is not None}
        while True:
            try:
                response = await self._send(queue, verb, {"receipts": receipts, **fields}, request)
            except Refused as error:
                field = unsupported_field(error)
                if field is None or field not in fields:
                    raise
                if "pause_group" in fields and field.startswith("pause_"):
                    warn_of_unpaused_group(queue, "a node has a version before 0.6.0")
                fields = fields_for_older_node(fields, field)
            else:
                if response.group_not_paused is not None:
                    warn_of_unpaused_group(queue, response.group_not_paused)
                return response.results

    @abstractmethod
    async def _send(self, queue: str, verb: str, fields: dict[str, Any], request: RequestOptions) -> Results: ...


class Operations(SettleOperations):
    _caller: RequestSender
    _coding = PayloadCodec()

    @cached_property
    def _body_filters(self) -> BodyFilterCheck:
        return BodyFilterCheck()

    @abstractmethod
    async def _check_recipients(self, request: Any) -> None:
        """Raise ValueError if a message of the request would not reach the handler that built it."""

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
        return await self._enqueue(queue, messages, request_id=request_id, request_seconds=request_seconds)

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
            path, cache_seconds = _queue(queue, "/messages"), reply_cache_seconds(body)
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
        request_id: RequestId = FRESH,
        request_seconds: float | None = None,
    ) -> list[LeasedMessage]:
        """Lease messages. You must settle them, or extend their leases, yourself. `Queue.consume` does both for
        you.

        Args:
            max: Maximum number of messages.
            lease_seconds: Duration of the leases. The default is the queue's `lease_seconds`.
            wait_seconds: If no message is ready, wait up to this long for the first one.
            groups: Lease only messages with one of these group keys. The queue needs `max_leased_per_group`.

        Raises:
            NotFound: The queue does not exist.

        Example::

            for message in await client.lease("mails", max=10, wait_seconds=20):
                print(message.body)
                await client.ack("mails", [message.receipt])
        """
        check_seconds(wait_seconds=wait_seconds, lease_seconds=lease_seconds)
        body = {"max": max, **request_fields(request_id, request_seconds)}
        if lease_seconds is not None:
            body["lease_seconds"] = lease_seconds
        check_list("groups", groups, '["ada"]')
        if groups is not None:
            body["groups"] = list(groups)

        def build_request(wait_seconds: float) -> tuple[str, bytes]:
            return _queue(queue, "/lease"), encode({**body, "wait_seconds": wait_seconds})

        api_request = ApiRequest(
            "POST",
            *build_request(wait_seconds),
            reply_cache_seconds=reply_cache_seconds(body),
            wait_seconds=wait_seconds,
            for_retry=build_request,
        )
        return (await self._exchange(api_request, Leased)).messages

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
        consistency: Consistency = "linearizable",
    ) -> Page:
        """Return a page of the queue's messages without leasing them. For the next page, pass `Page.cursor`.

        With `text`, `filter`, `reason`, `group` or `batch`, a page may be empty although more pages follow: continue
        until the cursor is None.

        Args:
            state: "ready", "delayed" or "leased".
            limit: Maximum number of messages on the page.
            cursor: The `cursor` of the previous page. Omit it for the first page.
            text: Only messages with this text in their body, attributes, group key, batch name or failure reason.
            filter: Only messages whose attributes match, as in a subscription.
            reason: Only messages that failed for this reason, as `reasons` returns it. Numbers and ids in the
                reason are ignored.
            group: Only messages with exactly this group key.
            batch: Only parts of the batch with exactly this name.

        Raises:
            NotFound: The queue does not exist.
        """
        # An empty parameter would be left out of the query, so all messages would match.
        if reason == "":
            raise ValueError("reason must not be empty: give one that `reasons` returns")
        if "" in (group, batch):
            raise ValueError(f"{'group' if group == '' else 'batch'} must not be empty: name one, or leave it out")
        accepts = json.dumps(dict(filter)) if filter else None
        query = {"state": state, "limit": limit, "cursor": cursor, "text": text, "filter": accepts, "reason": reason}
        try:
            return await self._get(_queue(queue, "/messages"), Page, consistency, group=group, batch=batch, **query)
        except Refused as error:
            name, is_unknown, _ = error.detail.removeprefix("query.").partition(": is not a query parameter")
            if not is_unknown or name not in ("group", "batch"):
                raise
            detail = f"The node is older than 0.6.0, and cannot filter by {name}: upgrade the cluster."
            raise Refused(error.status, error.fields | {"detail": detail}) from None

    async def reasons(self, queue: str, *, consistency: Consistency = "linearizable") -> Reasons:
        """Count the failure reasons of the first 10,000 messages of a queue, usually a dead-letter queue.

        Raises:
            NotFound: The queue does not exist.
        """
        return await self._get(_queue(queue, "/reasons"), Reasons, consistency)

    async def message(self, queue: str, message_id: str, *, consistency: Consistency = "linearizable") -> Message:
        """Return a message that is still in its queue.

        Raises:
            NotFound: The message is not in the queue. `job` may then report its outcome.
        """
        return await self._get(_message(queue, message_id), Message, consistency)

    async def job(self, queue: str, message_id: str, *, wait_seconds: float = 0.0) -> Job:
        """Return the current state of a message, or its final outcome. The original id still finds a message after
        it was dead-lettered and redriven.

        Args:
            wait_seconds: Wait up to this long for the message to complete. The queue needs `result_seconds`.

        Raises:
            NotFound: There is no such message, or its outcome is no longer stored.

        Example::

            job = await client.job("exports", message_id, wait_seconds=10)
            print(job.state, job.result)
        """
        try:
            job = await wait_for_completion(self._exchange, _message(queue, message_id), Job, wait_seconds)
        except Refused as error:
            if wait_seconds or error.fields.get("field") != "query.wait":
                raise
            # The leader is too old to know the `wait` parameter. No waiting was requested, so retry without it.
            job = await self._get(_message(queue, message_id), Job, "linearizable")
        return with_checkpoints(job)

    async def story(self, message_id: str) -> MessageStory:
        """Return the history of a message: its sender, its attempts, when it was dead-lettered or redriven, and its
        outcome. Any id that the message has had finds it.

        Raises:
            NotFound: The message is unknown, or the leader is too old for this request.
        """
        return await self._get(f"/v1/messages/{quote(message_id, safe='')}/story", MessageStory, "linearizable")

    def watch(self, queue: str, message_id: str) -> AsyncIterator[Job]:
        """Yield the state of a message now, and again whenever its state or progress has changed. The last item is
        its outcome: `acked` or `dead`. The queue needs `result_seconds`.

        The outcome is seen at once, and other changes within a second.

        Raises:
            NotFound: There is no such message, or its outcome is no longer stored.

        Example::

            async for job in client.watch("exports", message_id):
                print(job.state, job.progress)
        """
        return Watch(partial(job_poller(queue, message_id).poll, self._exchange))

    async def jobs(self, queue: str, ids: Sequence[str], *, wait_seconds: float = 0.0) -> list[Job]:
        """Return the state or final outcome of many messages, in the order of the ids. The jobs have no bodies, and
        have the state `unknown` where `job` would raise NotFound.

        Args:
            ids: The ids of the messages.
            wait_seconds: Wait up to this long for all messages to complete. The queue needs `result_seconds`.

        Raises:
            NotFound: The queue does not exist.
        """
        check_list("ids", ids, "[message.id]")
        ids = list(ids)
        for message_id in ids:
            check_message_id(message_id)
        jobs = await wait_for_jobs(self._exchange, _queue(queue, "/jobs"), ids, wait_seconds)
        return [with_checkpoints(job) for job in jobs]

    async def cancel_message(self, queue: str, message_id: str) -> bool:
        """Cancel a message, so that it is not delivered again.

        Return True if it was waiting and is now removed. Return False if it is leased: its worker is notified, but
        may still ack it.

        Raises:
            Refused: The message was already acked.
            NotFound: The message does not exist. A retry after a lost response does not raise this, since the first
                attempt may have succeeded.
        """
        path = f"{_message(queue, message_id)}/cancel"
        try:
            return (await self._exchange(ApiRequest("POST", path, idempotent=True), Cancelled, {})).state == "dead"
        except OutcomeUnknown as error:
            if not isinstance(error.__cause__, NotFound):
                raise
            return True

    async def delete_message(self, queue: str, message_id: str) -> None:
        """Delete a ready or delayed message.

        Raises:
            Refused: The message is leased.
            NotFound: The message does not exist. A retry after a lost response does not raise this, since the first
                attempt may have succeeded.
        """
        await self._delete(_message(queue, message_id))

    async def delete_messages(self, queue: str, ids: Sequence[str], **request: Unpack[RequestOptions]) -> list[Managed]:
        """Delete the ready or delayed messages with these `ids`. Returns one result for each id."""
        return await self._manage(queue, "delete", ids, **request)

    async def make_ready(self, queue: str, ids: Sequence[str], **request: Unpack[RequestOptions]) -> list[Managed]:
        """Make the delayed messages with these `ids` ready now. Returns one result for each id."""
        return await self._manage(queue, "ready", ids, **request)

    async def redrive_messages(
        self, queue: str, ids: Sequence[str], *, to: str | None = None, **request: Unpack[RequestOptions]
    ) -> list[Managed]:
        """Move the messages with these `ids` back to their source queues, or to the queue `to`. Returns one result
        for each id.
        """
        return await self._manage(queue, "redrive", ids, to, **request)

    async def stats(self, queue: str | None = None, *, consistency: Consistency = "linearizable") -> Stats:
        """Return the statistics of one queue, or of all queues together: `ready`, `leased`, `delayed`, `bytes`,
        `oldest_ready_seconds`, `totals` and `rates`.

        Raises:
            NotFound: The queue does not exist.
        """
        return await self._get("/v1/stats" if queue is None else _queue(queue, "/stats"), Stats, consistency)

    async def history(self, queue: str | None = None, *, range_seconds: float | None = None) -> dict[str, Any]:
        """Return time series for the last hour of one queue, or of all queues together, as one node recorded them.
        `ready`, `leased`, `delayed`, `enqueued`, `acked`, `failed` and `dead_lettered` have one value per minute.

        Args:
            range_seconds: A different time range, up to a day. The response then also has `step_seconds`, the
                interval between values, and `marks`: leader changes, node restarts and pauses of the queue.

        Raises:
            NotFound: The queue does not exist.
        """
        path = "/v1/history" if queue is None else _queue(queue, "/history")
        return await self._get(path, dict[str, Any], range=range_seconds)

    async def consumers(self, queue: str) -> list[QueueConsumer]:
        """Return the workers that hold messages of the queue, or sent it a lease request in the last ten minutes.

        Raises:
            NotFound: The queue does not exist.
        """
        return (await self._get(_queue(queue, "/consumers"), QueueConsumers)).consumers

    async def producers(self, queue: str | None = None) -> Producers:
        """Return the programs that enqueued into one queue, or into any queue, in the last hour, with their message
        counts.
        """
        return await self._get("/v1/producers", Producers, queue=queue)

    async def groups(self, queue: str, *, consistency: Consistency = "linearizable") -> list[GroupState]:
        """Return the group keys of a queue with `fair` or `max_leased_per_group`, each with its counts and the
        worker that holds its first message. Groups from which no message can be leased come first.

        Raises:
            NotFound: The queue does not exist.
            Refused: The queue has neither of the two settings.
        """
        return await self._list(_queue(queue, "/groups"), "groups", GroupState, consistency)

    async def end_leases(
        self, queue: str, *, ids: Sequence[str] | None = None, group: str | None = None, worker: str | None = None
    ) -> LeasesEnded:
        """Take leased messages away from a worker that hangs, selected by id, by group key or by worker.

        They become ready again without counting a failure. The worker may still be running, so the work may be done
        twice.

        Args:
            ids: End the leases of these messages.
            group: End the leases of the messages with this group key.
            worker: End the leases of the worker with this name.

        Raises:
            TypeError: The call does not have exactly one of `ids`, `group` and `worker`.
            NotFound: The queue does not exist.
        """
        if [ids, group, worker].count(None) != 2:
            raise TypeError("give exactly one of ids, group and worker")
        if ids is not None:
            check_list("ids", ids, "[message.id]")
        wanted = {"ids": ids, "group": group, "worker": worker}
        body = {name: value for name, value in wanted.items() if value is not None}
        return await self._post(_queue(queue, "/leases/end"), body, LeasesEnded)

    async def causes(self, queue: str | None = None) -> list[Cause]:
        """Return the reasons why work is stuck or deserves attention, worst first, for one queue or for all queues
        and nodes. Any node can respond, even without a quorum.

        Raises:
            NotFound: The queue does not exist, or the node is too old for this request.

        Example::

            for cause in await client.causes():
                print(cause.text, cause.help)
        """
        return (await self._get("/v1/causes" if queue is None else _queue(queue, "/causes"), Causes)).causes

    async def quarantines(self) -> list[Quarantine]:
        """Return the queues, topics, batches and schedules that a defect of raftq has stopped, the oldest first."""
        return (await self._get("/v1/quarantines", Quarantines)).quarantines

    async def lift_quarantine(self, name: str, *, kind: str = "queue") -> Quarantine:
        """Lift a quarantine, so that the quarantined object runs again. This needs a cluster token.

        Messages in the `holding_queue` of the result stay there until they are moved.

        Args:
            name: The name of the quarantined object.
            kind: "queue", "topic", "batch", "schedule" or "task".

        Raises:
            NotFound: There is no such quarantine.
        """
        path = f"/v1/quarantines/{quote(kind, safe='')}/{quote(name, safe='')}"
        return await self._exchange(ApiRequest("DELETE", path, idempotent=True), Quarantine)

    async def muted_causes(self, queue: str) -> list[str]:
        """Return the types of causes that are muted for the queue.

        Raises:
            NotFound: The queue does not exist.
        """
        return (await self._get(_queue(queue, "/causes"), Causes)).muted

    async def mute_causes(self, queue: str, types: Sequence[str]) -> list[str]:
        """Set the types of causes that are muted for the queue, because those conditions are intended.

        Muted causes are not listed. Returns the muted types.

        Args:
            types: Values of `Cause.type`, such as `["paused"]`.

        Raises:
            NotFound: The queue does not exist.
        """
        check_list("types", types, '["paused"]')
        return (await self._put(_queue(queue, "/muted"), {"types": types}, Muted)).muted

    async def queues(self, *, prefix: str = "", consistency: Consistency = "linearizable") -> list[QueueState]:
        """Return all queues whose names begin with `prefix`, sorted by name."""
        return await self._list("/v1/queues", "queues", QueueState, consistency, prefix=prefix)

    async def queue_settings(self, queue: str, *, consistency: Consistency = "linearizable") -> QueueState:
        """Return the settings of a queue.

        Raises:
            NotFound: The queue does not exist.
        """
        return await self._get(_queue(queue), QueueState, consistency)

    async def define_queue(
        self, queue: str, settings: QueueSettings | Mapping[str, Any] | None = None, *, if_missing: bool = False
    ) -> QueueState:
        """Create a queue, or replace all of its settings. Omitted settings get their defaults. Existing messages
        are not affected, and a queue paused with `pause` stays paused unless a mapping sets `paused`. Returns all
        settings.

        Args:
            settings: A QueueSettings, or a mapping with the API's field names.
            if_missing: Leave an existing queue unchanged, and return its settings.
        """
        path = _queue(queue, "?if_missing=true" if if_missing else "")
        return await self._put(path, settings or {}, QueueState)

    async def change_queue(self, queue: str, settings: Mapping[str, Any]) -> QueueState:
        """Change some settings of a queue, and return all settings.

        Args:
            settings: Fields of `QueueSettings` with their new values. None restores a default.

        Raises:
            NotFound: The queue does not exist.
        """
        return await self._exchange(ApiRequest("PATCH", _queue(queue), idempotent=True), QueueState, dict(settings))

    async def initialize_notes(self, queue: str, notes: Mapping[str, str]) -> dict[str, str]:
        """Restore a queue's metadata ("notes") from a backup: SQS attributes, tags and muted causes.

        A queue that already has metadata is left unchanged. Returns the queue's metadata.

        Args:
            notes: The metadata from the backup.

        Raises:
            NotFound: The queue does not exist.
        """
        found = await self._put(_queue(queue, "/notes"), {"notes": dict(notes)}, dict[str, Any])
        return dict(found["notes"])

    async def delete_queue(self, queue: str) -> None:
        """Delete a queue with its messages.

        Raises:
            NotFound: The queue does not exist. A retry after a lost response does not raise this, since the first
                attempt may have succeeded.
        """
        await self._delete(_queue(queue))

    async def purge_queue(self, queue: str, **request: Unpack[RequestOptions]) -> int:
        """Delete all messages of a queue, including leased and delayed ones, and return their number.

        Raises:
            NotFound: The queue does not exist.
        """
        return (await self._post(_queue(queue, "/purge"), request_fields(**request), Purged)).messages

    async def pause(self, queue: str, *, seconds: float | None = None, group: str | None = None) -> QueueState:
        """Pause a queue: no messages can be leased until `resume`. Returns the queue's settings.

        Args:
            seconds: Resume the queue after this time. The new pause replaces the current one, even if that is
                longer.
            group: Pause only the group with this key, in all partitions.

        Raises:
            NotFound: The queue does not exist.
            Refused: `group` is given, and the queue has no `max_leased_per_group`.
        """
        check_seconds(seconds=seconds)
        fields: dict[str, Any] = {} if seconds in (None, math.inf) else {"seconds": seconds}
        fields |= {} if group is None else {"group": group}
        return await self._change_pause(_queue(queue, "/pause"), fields)

    async def resume(self, queue: str, *, group: str | None = None) -> QueueState:
        """Resume a paused queue, so that messages can be leased again.

        Returns the queue's settings.

        Args:
            group: Resume only the group with this key. Without it, paused groups stay paused.

        Raises:
            NotFound: The queue does not exist.
        """
        fields = {} if group is None else {"group": group}
        return await self._change_pause(_queue(queue, "/resume"), fields)

    async def _change_pause(self, path: str, fields: dict[str, Any]) -> QueueState:
        try:
            return await self._exchange(ApiRequest("POST", path, idempotent=True), QueueState, fields)
        except Refused as error:
            if not error.detail.startswith("group: there is no such field"):
                raise
            detail = "Pausing or resuming a group needs raftq 0.6.0: upgrade every node."
            raise Refused(409, {"detail": detail, "reason": "version"}) from error

    async def redrive(
        self,
        queue: str,
        *,
        to: str | None = None,
        filter: Filter | None = None,  # noqa: A002 - the word of the API
        messages_per_second: int | None = None,
        max_redrives: int | None = None,
        limit: int | None = None,
        **request: Unpack[RequestOptions],
    ) -> Redrive:
        """Start moving dead letters back to their source queues. The cluster continues in the background: see
        `redrive_state`.

        Args:
            to: Move all messages to this queue instead.
            filter: Move only messages whose attributes match, as in a subscription.
            messages_per_second: Maximum rate of the redrive.
            max_redrives: Skip messages that were already redriven this many times.
            limit: Maximum number of messages to move.
        """
        body = {
            "to": to,
            "filter": dict(filter or {}),
            "messages_per_second": messages_per_second,
            "max_redrives": max_redrives,
            "limit": limit,
        }
        return await self._post(_queue(queue, "/redrive"), body | request_fields(**request), Redrive)

    async def move_messages(self, queue: str, *, to: str, **request: Unpack[RequestOptions]) -> MoveStep:
        """Move the next messages of a quarantined queue, or of one without leased messages, to the queue `to`. Call
        it until `done` is true: no message is moved twice.
        """
        return await self._post(_queue(queue, "/move"), {"to": to} | request_fields(**request), MoveStep)

    async def redrive_state(self, queue: str) -> Redrive:
        """Return the state of the queue's last redrive.

        Raises:
            NotFound: There was no redrive.
        """
        return await self._get(_queue(queue, "/redrive"), Redrive)

    async def cancel_redrive(self, queue: str) -> Redrive:
        """Cancel the queue's running redrive.

        Messages that were already moved are not moved back.

        Raises:
            NotFound: There was no redrive.
        """
        return await self._exchange(ApiRequest("DELETE", _queue(queue, "/redrive"), idempotent=True), Redrive)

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
        while True:
            try:
                done = await self._post("/v1/transactions", {"operations": encoded, **request}, Transacted)
                break
            except Refused as error:
                field = unsupported_field(error)
                if field is None:
                    raise
                encoded = [without_field(operation, field) for operation in encoded]
        for operation, result in zip(encoded, done.operations, strict=False):
            if isinstance(enqueue := operation.get("enqueue"), Enqueue):
                warn_of_duplicate_parts(enqueue.queue, enqueue.messages, result.messages)
        return done

    async def publish(
        self,
        topic: str,
        messages: Sequence[NewMessage],
        *,
        request_id: RequestId = FRESH,
        request_seconds: float | None = None,
    ) -> Published:
        """Atomically enqueue each of the `messages` into every subscribed queue whose filter matches it.

        Raises:
            NotFound: The topic does not exist.

        Example::

            await client.publish("news", [NewMessage(body="hello", attributes={"language": "en"})])
        """
        check_list("messages", messages, "[NewMessage(body=...)]")
        if NextMessage in map(type, messages):
            raise ValueError("a handler's message is for its own queue, not for a topic: publish NewMessage(body=...)")
        with producer_span(topic, len(messages)):
            body = {"messages": prepare_messages(messages), **request_fields(request_id, request_seconds)}
            published = await self._post(_topic(topic, "/messages"), body, Published)
        if self._coding.is_used:
            await self._body_filters.after_publish(topic, published, self.subscriptions)
        return published

    async def batches(self, *, prefix: str = "", consistency: Consistency = "linearizable") -> list[BatchState]:
        """Return all batches whose names begin with `prefix`, sorted by name. A completed batch is listed for a day."""
        return await self._list("/v1/batches", "batches", BatchState, consistency, prefix=prefix)

    async def topics(self, *, prefix: str = "", consistency: Consistency = "linearizable") -> list[TopicState]:
        """Return all topics whose names begin with `prefix`, sorted by name."""
        return await self._list("/v1/topics", "topics", TopicState, consistency, prefix=prefix)

    async def define_topic(self, topic: str, *, partitions: int | None = None) -> TopicState:
        """Create a topic, unless it exists.

        Args:
            partitions: Number of partitions of each queue that a subscription creates from now on. If omitted, the
                number is unchanged.
        """
        return await self._put(_topic(topic), {"partitions": partitions} if partitions else {}, TopicState)

    async def delete_topic(self, topic: str) -> None:
        """Delete a topic with its subscriptions.

        Raises:
            NotFound: The topic does not exist. A retry after a lost response does not raise this, since the first
                attempt may have succeeded.
        """
        await self._delete(_topic(topic))

    async def subscriptions(self, topic: str, *, consistency: Consistency = "linearizable") -> list[SubscriptionState]:
        """Return the subscriptions of a topic, sorted by queue.

        Raises:
            NotFound: The topic does not exist.
        """
        found = await self._get(_topic(topic, "/subscriptions"), dict[str, Any], consistency)
        return cast("list[SubscriptionState]", found["subscriptions"])

    async def subscribe(self, topic: str, queue: str, filter: Filter | None = None) -> None:  # noqa: A002
        """Subscribe a queue to a topic, or change its filter. The queue is created if it is missing.

        Args:
            filter: The values that each attribute may have. Without a filter, the queue gets all messages.

        Raises:
            NotFound: The topic does not exist.

        Example::

            await client.subscribe("news", "alerts", {"language": ["de", {"prefix": "en"}]})
        """
        await self._put(_subscription(topic, queue), {"filter": dict(filter or {})}, Any)

    async def unsubscribe(self, topic: str, queue: str) -> None:
        """Remove a queue's subscription to a topic.

        Raises:
            NotFound: The subscription does not exist. A retry after a lost response does not raise this, since the
                first attempt may have succeeded.
        """
        await self._delete(_subscription(topic, queue))

    async def define_schedule(self, schedule: str, given: Schedule | Mapping[str, Any]) -> ScheduleState:
        """Create or replace a schedule, and return its state. A schedule paused with `pause_schedule` stays paused,
        unless a mapping has `"paused": False`.

        Args:
            given: A `Schedule`, or a mapping with the API's field names.

        Raises:
            NotFound: The schedule names a topic that does not exist.

        Example::

            nightly = Schedule(cron="30 2 * * *", queue="reports", message=NewMessage(body=1))
            await client.define_schedule("nightly", nightly)
        """
        return await self._put(_schedule(schedule), given, ScheduleState)

    async def schedule(self, schedule: str, *, consistency: Consistency = "linearizable") -> ScheduleState:
        """Return the state of a schedule.

        Raises:
            NotFound: The schedule does not exist.
        """
        return await self._get(_schedule(schedule), ScheduleState, consistency)

    async def schedules(self, *, prefix: str = "", consistency: Consistency = "linearizable") -> list[ScheduleState]:
        """Return all schedules whose names begin with `prefix`, sorted by name."""
        return await self._list("/v1/schedules", "schedules", ScheduleState, consistency, prefix=prefix)

    async def pause_schedule(self, schedule: str) -> ScheduleState:
        """Pause a schedule until `resume_schedule`, even if a program defines it again.

        Returns its state.

        Raises:
            NotFound: The schedule does not exist.
        """
        return await self._exchange(
            ApiRequest("POST", _schedule(schedule, "/pause"), idempotent=True), ScheduleState, {}
        )

    async def resume_schedule(self, schedule: str) -> ScheduleState:
        """Resume a paused schedule from now on. Returns its state.

        Raises:
            NotFound: The schedule does not exist.
        """
        return await self._exchange(
            ApiRequest("POST", _schedule(schedule, "/resume"), idempotent=True), ScheduleState, {}
        )

    async def run_schedule(self, schedule: str, **request: Unpack[RequestOptions]) -> ScheduleRun:
        """Enqueue or publish a schedule's message now.

        This does not affect its regular ticks, and also works while it is paused.

        Raises:
            NotFound: The schedule does not exist.
        """
        return await self._post(_schedule(schedule, "/run"), request_fields(**request), ScheduleRun)

    async def delete_schedule(self, schedule: str) -> None:
        """Delete a schedule. Messages that it has already enqueued are not affected.

        Raises:
            NotFound: The schedule does not exist. A retry after a lost response does not raise this, since the
                first attempt may have succeeded.
        """
        await self._delete(_schedule(schedule))

    async def cluster(self, *, of_leader: bool = False) -> Cluster:
        """Return the members and the leader of the cluster, as one node sees them.

        Args:
            of_leader: Query the leader if there is one. Only the leader knows the log index of each node.
        """
        if of_leader and self._caller.discovery.leader is None:
            await self._caller.discovery.refresh()
            await self._caller.probe_leader()
        return await self._get("/v1/cluster", Cluster)

    async def activity(
        self,
        *,
        queue: str | None = None,
        limit: int = 100,
        since: datetime | None = None,
        until: datetime | None = None,
        nodes: bool = False,
        causes: bool = False,
    ) -> Activity:
        """Return the audit log of all nodes: who recently deleted, purged, paused or changed what.

        Args:
            queue: Only actions on this queue.
            limit: Maximum number of actions.
            since, until: Only actions in this time range.
            nodes: Also list leader changes and node restarts.
            causes: Also list why work was stuck in this time range. `did` is then the type of the cause.
        """
        since_ms, until_ms = (None if bound is None else round(bound.timestamp() * 1000) for bound in (since, until))
        query = {
            "queue": queue,
            "limit": limit,
            "since_ms": since_ms,
            "until_ms": until_ms,
            "nodes": "true" if nodes else None,
            "causes": "true" if causes else None,
        }
        return await self._get("/v1/activity", Activity, "linearizable", **query)

    async def add_node(
        self, node: str, peer_address: str, *, replaces: str | None = None, standby: bool = False
    ) -> int:
        """Add a node as a learner, and return the log index of the change. Once the node has caught up, it becomes a
        voter, and the node `replaces` is removed. If both have the same name, the node starts again with an empty data
        folder.

        With `standby`, the node stores the whole log, and does not vote unless you promote it. A node that replaces a
        standby is always a standby.

        Args:
            peer_address: The host and port at which the other nodes reach the new node.

        Raises:
            OutcomeUnknown: The response was lost. Check `cluster` before you retry.
        """
        body: dict[str, Any] = {"id": node, "peer_address": peer_address, "replaces": replaces}
        if standby:  # older nodes refuse the field
            body["standby"] = True
        return (await self._post("/v1/cluster/nodes", body, Changed)).index

    async def promote_nodes(self, *nodes: str) -> int:
        """Turn standbys into voters, and return the log index of the change.

        Args:
            *nodes: The names of the standbys. Nodes that already vote are skipped.

        Raises:
            Refused: A standby has not caught up, or the cluster has no leader.
        """
        api_request = ApiRequest("POST", "/v1/cluster/promote", idempotent=True)
        return (await self._exchange(api_request, Changed, {"nodes": nodes})).index

    async def demote_nodes(self, *nodes: str) -> int:
        """Turn voters into standbys, and return the log index of the change. A leader transfers leadership first.

        Args:
            *nodes: The names of the voters. Nodes that are already standbys are skipped.

        Raises:
            Refused: Too few of the remaining voters respond.
        """
        api_request = ApiRequest("POST", "/v1/cluster/demote", idempotent=True)
        return (await self._exchange(api_request, Changed, {"nodes": nodes})).index

    async def remove_node(self, node: str) -> int | None:
        """Remove a node, and return the log index of the change.

        A leader transfers leadership first. Returns None if a response was lost and the first attempt may have
        removed the node.

        Raises:
            NotFound: The node is not a member.
        """
        response = await self._delete(f"/v1/cluster/nodes/{quote(node, safe='')}")
        return None if response is None else _decode(response, Changed).index

    async def void_entry(self, index: int, *, without: Sequence[str] = ()) -> int:
        """End the halt at the log entry `index` by skipping it and all commands after it. Read `Halt.risk` first.

        The nodes `without` are removed from the cluster. Returns the index of the first entry that is applied again.
        """
        return (await self._post("/v1/cluster/void", {"index": index, "without": list(without)}, Changed)).index

    async def transfer(self, node: str | None = None) -> str:
        """Transfer leadership to `node`, or to the follower with the longest log. Returns the new leader."""
        api_request = ApiRequest("POST", "/v1/cluster/leader", idempotent=node is not None)
        return (await self._exchange(api_request, Led, {"node": node})).leader

    async def start_verification(self) -> int:
        """Start a verification of the data of all nodes, and return its log index.

        It has ended when the `verification` of `cluster()` has at least this index.
        """
        return (
            await self._exchange(ApiRequest("POST", "/v1/cluster/verify", idempotent=True), VerificationStarted)
        ).index

    async def create_token(
        self, name: str, grants: Sequence[Grant], *, namespace: str = "default", expires_seconds: float | None = None
    ) -> MadeToken:
        """Create a token that allows what any of the grants allows. Only this response contains the token's secret,
        so save it.

        Args:
            name: A name for the token, which the audit log shows.
            grants: The permissions of the token.
            namespace: Namespace of the grants; `*`: all namespaces.
            expires_seconds: Lifetime of the token. By default, the token is valid until it is revoked.

        Raises:
            OutcomeUnknown: The response was lost. Revoke the token if `tokens` lists it, and create another one.

        Example::

            created = await client.create_token("shop", [Grant(scope="produce", names="orders.*")])
            print(created.token)
        """
        check_list("grants", grants, '[Grant(scope="produce", names="orders.*")]')
        body = {"name": name, "grants": grants, "namespace": namespace, "expires_seconds": expires_seconds}
        return await self._post("/v1/tokens", body, MadeToken)

    async def tokens(self) -> list[Token]:
        """Return all tokens, including expired ones, sorted by id."""
        return await self._list("/v1/tokens", "tokens", Token, "linearizable")

    async def token(self, token_id: str) -> Token:
        """Return the metadata of the token with this `token_id`, without its secret.

        Raises:
            NotFound: The token does not exist.
        """
        return await self._get(f"/v1/tokens/{quote(token_id, safe='')}", Token)

    async def revoke_token(self, token_id: str) -> None:
        """Revoke the token with this `token_id`. Nodes refuse it from then on, and close its streams.

        Raises:
            NotFound: The token does not exist. A retry after a lost response does not raise this, since the first
                attempt may have succeeded.
        """
        await self._delete(f"/v1/tokens/{quote(token_id, safe='')}")

    async def backup(self, target: Path | BinaryIO, *, silent_seconds: float = 600.0) -> BackedUp:
        """Save a backup of everything that one node has applied, from the first of the client's `urls` that can
        make one.

        Args:
            target: A path either gets the complete backup or stays unchanged. After an error, a file object may
                contain a partial backup.
            silent_seconds: How long the node may take to send the first byte.

        Raises:
            OSError: The target cannot be written.
        """
        return await save_backup(target, partial(self._caller.download, "/v1/cluster/snapshot", silent_seconds))

    async def read(self, path: str, kind: type[T]) -> T:
        """Send a GET request for any `path` of the API, and decode the response as the type `kind`.

        Example::

            await client.read("/v1/topics?prefix=a", dict)
        """
        return await self._get(path, kind)

    async def _send(self, queue: str, verb: str, fields: dict[str, Any], request: RequestOptions) -> Results:
        return await self._post(_queue(queue, f"/{verb}"), fields | request_fields(**request), Results)

    async def _manage(
        self, queue: str, action: str, ids: Sequence[str], to: str | None = None, **request: Unpack[RequestOptions]
    ) -> list[Managed]:
        check_list("ids", ids, "[message.id]")
        body = {"ids": ids, **({} if to is None else {"to": to}), **request_fields(**request)}
        return (await self._post(_queue(queue, f"/messages/{action}"), body, AllManaged)).results

    async def _post(self, path: str, body: dict[str, Any], kind: type[T]) -> T:
        return await self._exchange(ApiRequest("POST", path, reply_cache_seconds=reply_cache_seconds(body)), kind, body)

    async def _put(self, path: str, value: Any, kind: type[T]) -> T:
        return await self._exchange(ApiRequest("PUT", path, idempotent=True), kind, value)

    async def _get(self, path: str, kind: type[T], consistency: Consistency = "linearizable", **query: Any) -> T:
        stale = consistency == "stale"
        parameters = {name: value for name, value in query.items() if value not in (None, "")}
        text = urlencode(parameters | {"consistency": consistency} if stale else parameters)
        api_request = ApiRequest("GET", f"{path}?{text}" if text else path, idempotent=True, any_node=stale)
        return await self._exchange(api_request, kind)

    async def _delete(self, path: str) -> bytes | None:
        """Send a DELETE and return the response body.

        Return None if the first response was lost and a retry finds the resource gone.
        """
        try:
            return await self._caller.call(ApiRequest("DELETE", path, idempotent=True))
        except OutcomeUnknown as error:
            if not isinstance(error.__cause__, NotFound):
                raise
            return None

    async def _exchange(self, api_request: ApiRequest, kind: type[T], value: Any = None) -> T:
        """Send the request, with `value` as its body unless that is None, and decode the response as `kind`."""
        if isinstance(value, Mapping):
            check_fields(value)
        await self._check_recipients(value)
        body = api_request.body if value is None else self._coding.encode(value)
        return self._coding.decode(_decode(await self._caller.call(api_request._replace(body=body)), kind))

    async def _list(self, path: str, field: str, kind: type[T], consistency: Consistency, **query: Any) -> list[T]:
        """Fetch all pages of a listing and return their items. `field` is the key of the items in each page."""
        found: list[T] = []
        cursor = None
        while True:
            page = await self._get(path, dict[str, Any], consistency, limit=500, cursor=cursor, **query)
            items = page[field]
            found += items if is_typeddict(kind) else msgspec.convert(items, list[kind])  # type: ignore[valid-type]
            cursor = page.get("cursor")
            if cursor is None:
                return found


def request_fields(request_id: RequestId = FRESH, request_seconds: float | None = None) -> dict[str, Any]:
    """Return the `request_id` and `request_seconds` fields for the body of a write."""
    if request_id is None:
        return {}
    check_seconds(request_seconds=request_seconds)
    fields: dict[str, Any] = {"request_id": secrets.token_hex(16) if request_id is FRESH else request_id}
    return fields if request_seconds is None else {**fields, "request_seconds": request_seconds}


def reply_cache_seconds(body: Mapping[str, Any]) -> float:
    """Return how long nodes remember the request id in this request body, or 0 if it has none."""
    return body.get("request_seconds", REQUEST_SECONDS) if "request_id" in body else 0.0


def _queue(queue: str, rest: str = "") -> str:
    return f"/v1/queues/{queue_name(queue)}{rest}"


def _message(queue: str, message_id: str) -> str:
    check_message_id(message_id)
    return _queue(queue, f"/messages/{quote(message_id, safe='')}")


def _topic(topic: str, rest: str = "") -> str:
    return f"/v1/topics/{queue_name(topic)}{rest}"


def _schedule(schedule: str, rest: str = "") -> str:
    return f"/v1/schedules/{queue_name(schedule)}{rest}"


def _subscription(topic: str, queue: str) -> str:
    return _topic(topic, f"/subscriptions/{queue_name(queue)}")


def _decode(data: bytes, kind: type[T]) -> T:
    # Decode a TypedDict as a plain dict, without checking its fields, because newer nodes send more fields and older
    # nodes fewer.
    strict: Any = dict[str, Any] if is_typeddict(kind) else kind
    try:
        return cast("T", msgspec.msgpack.decode(data, type=strict))
    except msgspec.DecodeError as error:
        # The body is unreadable, but the HTTP status was a success, so the request may have been applied.
        what = f"the answer is not from raftq ({error}), it begins with {data[:30]!r}"
        raise OutcomeUnknown(f"{what}: check that the URL is that of a node") from error


def job_poller(queue: str, message_id: str) -> JobPoller:
    return JobPoller(_message(queue, message_id))
