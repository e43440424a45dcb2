"""`Operations`: each operation of the HTTP API as one typed coroutine. `AsyncClient` inherits them.

This module knows paths, bodies and answers, and which requests are safe to repeat. `RequestSender` sends and repeats them. By
default, every change carries a new request id, so that a repeated request has one effect.
"""

from __future__ import annotations

import enum
import json
import secrets
from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from datetime import datetime
from functools import cached_property, partial
from pathlib import Path
from typing import Any, BinaryIO, Final, Literal, TypedDict, TypeVar, Unpack, cast, is_typeddict
from urllib.parse import quote, urlencode

import msgspec

from raftq.client.backups import save_backup
from raftq.client.batches import wait_for_completion, wait_for_jobs
from raftq.client.body_encoding import as_new_message, encode, prepare_messages
from raftq.client.codec import PayloadCodec
from raftq.client.dropped_message_warnings import BodyFilterCheck, warn_of_duplicate_parts, warn_of_own_duplicate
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
    Muted,
    NewMessage,
    NextMessage,
    Page,
    Producers,
    Published,
    Purged,
    QueueConsumer,
    QueueConsumers,
    Reasons,
    Redrive,
    Results,
    ScheduleRun,
    Settled,
    Token,
    Transacted,
)
from raftq.client.request_retries import ApiRequest, RequestSender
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
from raftq.client.tracing import producer_span
from raftq.client.transactions import Enqueue, Operation, to_api_operation, unsupported_field, without_field
from raftq.client.validation import check_fields, check_list, check_seconds, queue_name

T = TypeVar("T")


class Fresh(enum.Enum):
    """Default for `request_id`: generate a new id. With None, no id is sent, and a lost answer raises
    OutcomeUnknown."""

    FRESH = enum.auto()


FRESH: Final = Fresh.FRESH
RequestId = str | None | Fresh
#: How long nodes know a request id by default.
REQUEST_SECONDS = 300.0
#: With `stale`, the nodes take turns and answer from what they have applied. It needs no leader.
Consistency = Literal["linearizable", "stale"]


class RequestOptions(TypedDict, total=False):
    """Options of a change.

    request_id: requests with the same id have one effect together.
    request_seconds: how long the node keeps the first answer for repeated requests; None: the node's default.
    """

    request_id: RequestId
    request_seconds: float | None


class SettleOperations(ABC):
    """The operations that settle messages or extend their leases, for clients and streams."""

    async def ack(
        self,
        queue: str,
        receipts: Sequence[str],
        *,
        results: Sequence[Any] | None = None,
        **request: Unpack[RequestOptions],
    ) -> list[Settled]:
        """Ack messages: their work is done. Takes `request_id` and `request_seconds` like `enqueue`.

        results: what the work has returned: a JSON value for each receipt. Queues with `result_seconds` keep it."""
        return await self._settle(queue, "ack", receipts, {"results": results}, **request)

    async def nack(
        self,
        queue: str,
        receipts: Sequence[str],
        *,
        delay_seconds: float | None = None,
        reason: str | None = None,
        **request: Unpack[RequestOptions],
    ) -> list[Settled]:
        """Return messages to the queue and count a failure. They are ready again after `delay_seconds`; None: after the
        queue's `backoff`. They keep the reason until they fail again."""
        options = {"delay_seconds": delay_seconds, "reason": reason}
        return await self._settle(queue, "nack", receipts, options, **request)

    async def release(
        self,
        queue: str,
        receipts: Sequence[str],
        *,
        delay_seconds: float | None = None,
        **request: Unpack[RequestOptions],
    ) -> list[Settled]:
        """Return messages to the queue without counting a failure. They are ready again after `delay_seconds`."""
        return await self._settle(queue, "release", receipts, {"delay_seconds": delay_seconds}, **request)

    async def reject(
        self, queue: str, receipts: Sequence[str], *, reason: str | None = None, **request: Unpack[RequestOptions]
    ) -> list[Settled]:
        """Dead-letter messages at once, with the reason. Without a dead-letter queue they are discarded."""
        return await self._settle(queue, "reject", receipts, {"reason": reason}, **request)

    async def extend(
        self,
        queue: str,
        receipts: Sequence[str],
        *,
        lease_seconds: float | None = None,
        progress: Any = None,
        **request: Unpack[RequestOptions],
    ) -> list[Settled]:
        """Extend leases: they expire `lease_seconds` from now.

        progress: how far the work is, any JSON value. `job` shows it."""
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
                return (await self._send(queue, verb, {"receipts": receipts, **fields}, request)).results
            except Refused as error:
                field = unsupported_field(error)
                if field not in fields:
                    raise
                del fields[field]

    @abstractmethod
    async def _send(self, queue: str, verb: str, fields: dict[str, Any], request: RequestOptions) -> Results: ...


class Operations(SettleOperations):
    _caller: RequestSender
    _coding = PayloadCodec()

    @cached_property
    def _body_filters(self) -> BodyFilterCheck:
        return BodyFilterCheck()

    async def enqueue(
        self,
        queue: str,
        messages: Sequence[NewMessage],
        *,
        request_id: RequestId = FRESH,
        request_seconds: float | None = None,
    ) -> Enqueued:
        """Enqueue all of `messages`, in this order, or none.

        request_seconds: how long the node keeps the first answer for repeated requests; None: the node's default.
        """
        check_list("messages", messages, "[NewMessage(body=...)]")
        if NextMessage in map(type, messages):
            messages = [as_new_message(message, queue) for message in messages]
        with producer_span(queue, len(messages)):
            body = {"messages": prepare_messages(messages), **request_fields(request_id, request_seconds)}
            enqueued = await self._post(_queue(queue, "/messages"), body, Enqueued)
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
        """Lease up to `max` messages. If none is ready, wait up to `wait_seconds` for the first.

        groups: lease only messages with one of these group keys. The queue needs `max_leased_per_group`.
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
        consistency: Consistency = "linearizable",
    ) -> Page:
        """Return a page of the queue's messages without leasing them. For the next page, pass `Page.cursor`.

        text: only messages with this text in the body, the attributes, the group key, the name of their batch or the
            reason of their failure.
        filter: only messages whose attributes match, as in a subscription.
        reason: only messages that failed for this reason, as `reasons` returns it. Numbers and ids in it do not matter.
        With `text`, `filter` or `reason`, a page may be empty although more follow: continue until the cursor is None.
        """
        if reason == "":  # without this parameter, all messages would be found
            raise ValueError("reason must not be empty: give one that `reasons` returns")
        accepts = json.dumps(dict(filter)) if filter else None
        query = {"state": state, "limit": limit, "cursor": cursor, "text": text, "filter": accepts, "reason": reason}
        return await self._get(_queue(queue, "/messages"), Page, consistency, **query)

    async def reasons(self, queue: str, *, consistency: Consistency = "linearizable") -> Reasons:
        """Count why the first 10,000 messages of a queue have failed: usually dead letters. Raises NotFound."""
        return await self._get(_queue(queue, "/reasons"), Reasons, consistency)

    async def message(self, queue: str, message_id: str, *, consistency: Consistency = "linearizable") -> Message:
        """Return one message that is in its queue. Raises NotFound: `job` may say how it has ended."""
        return await self._get(_message(queue, message_id), Message, consistency)

    async def job(self, queue: str, message_id: str, *, wait_seconds: float = 0.0) -> Job:
        """Return where a message is, or how it has ended. The first id also finds a message after it was dead-lettered
        and redriven. Raises NotFound.

        wait_seconds: return once the message has ended, or after this time. The queue needs `result_seconds`."""
        try:
            return await wait_for_completion(self._exchange, _message(queue, message_id), Job, wait_seconds)
        except Refused as error:
            if wait_seconds or error.fields.get("field") != "query.wait":
                raise
            return await self._get(_message(queue, message_id), Job, "linearizable")  # an older node leads

    async def story(self, message_id: str) -> MessageStory:
        """Return what has happened to a message: its sender, its attempts, its dead letters and redrives, and its end.
        Each id that it has had finds it. Raises NotFound, also while an older node leads."""
        return await self._get(f"/v1/messages/{quote(message_id, safe='')}/story", MessageStory, "linearizable")

    async def jobs(self, queue: str, ids: Sequence[str], *, wait_seconds: float = 0.0) -> list[Job]:
        """Return where many messages are, or how they have ended, in the order of the ids. The jobs have no bodies, and
        the state `unknown` where `job` raises NotFound. Raises NotFound if there is no such queue.

        wait_seconds: return once all have ended, or after this time. The queue needs `result_seconds`."""
        check_list("ids", ids, "[message.id]")
        return await wait_for_jobs(self._exchange, _queue(queue, "/jobs"), ids, wait_seconds)

    async def cancel_message(self, queue: str, message_id: str) -> bool:
        """Let a message not be delivered again. Return True if it waited and is removed. Return False if it is leased:
        its worker learns it, but may still ack it. Raises NotFound, except after a lost answer, and Refused if its work
        is done."""
        path = f"{_message(queue, message_id)}/cancel"
        try:
            return (await self._exchange(ApiRequest("POST", path, idempotent=True), Cancelled, {})).state == "dead"
        except OutcomeUnknown as error:
            if not isinstance(error.__cause__, NotFound):
                raise
            return True

    async def delete_message(self, queue: str, message_id: str) -> None:
        """Delete a ready message, or cancel a delayed one. Raises Refused if the message is leased, and NotFound,
        except after a lost answer: the first attempt may have deleted it."""
        await self._delete(_message(queue, message_id))

    async def delete_messages(self, queue: str, ids: Sequence[str], **request: Unpack[RequestOptions]) -> list[Managed]:
        """Delete the messages with these ids that are ready or delayed. Takes `request_id` and `request_seconds` like
        `enqueue`."""
        return await self._manage(queue, "delete", ids, **request)

    async def make_ready(self, queue: str, ids: Sequence[str], **request: Unpack[RequestOptions]) -> list[Managed]:
        """Make delayed messages ready now."""
        return await self._manage(queue, "ready", ids, **request)

    async def redrive_messages(
        self, queue: str, ids: Sequence[str], *, to: str | None = None, **request: Unpack[RequestOptions]
    ) -> list[Managed]:
        """Move these messages back to the queues that they come from, or to the queue `to`."""
        return await self._manage(queue, "redrive", ids, to, **request)

    async def stats(self, queue: str | None = None, *, consistency: Consistency = "linearizable") -> Stats:
        """Return the counts of one queue, or of all queues together: `ready`, `leased`, `delayed`, `bytes`,
        `oldest_ready_seconds`, `totals` and `rates`. Raises NotFound."""
        return await self._get("/v1/stats" if queue is None else _queue(queue, "/stats"), Stats, consistency)

    async def history(self, queue: str | None = None, *, range_seconds: float | None = None) -> dict[str, Any]:
        """Return the last hour of one queue, or of all together, as one node saw it. `ready`, `leased`, `delayed`,
        `enqueued`, `acked`, `failed` and `dead_lettered` have a value for each minute. Raises NotFound.

        range_seconds: another time than the hour, up to a day. The answer then has `step_seconds`, the time from one
        value to the next, and `marks`: new leaders, restarts of nodes, pauses of the queue."""
        path = "/v1/history" if queue is None else _queue(queue, "/history")
        return await self._get(path, dict[str, Any], range=range_seconds)

    async def consumers(self, queue: str) -> list[QueueConsumer]:
        """Return the workers that hold messages of the queue, or asked for some in the last ten minutes. Raises
        NotFound."""
        return (await self._get(_queue(queue, "/consumers"), QueueConsumers)).consumers

    async def producers(self, queue: str | None = None) -> Producers:
        """Return which programs enqueued in the last hour, and how many messages: into a queue, or into all."""
        return await self._get("/v1/producers", Producers, queue=queue)

    async def groups(self, queue: str, *, consistency: Consistency = "linearizable") -> list[GroupState]:
        """Return the group keys of a queue with `fair` or `max_leased_per_group`, each with its counts and the worker
        that holds its first message. Those of which no message can be leased come first. Raises NotFound, and Refused
        for another queue."""
        return await self._list(_queue(queue, "/groups"), "groups", GroupState, consistency)

    async def end_leases(
        self, queue: str, *, ids: Sequence[str] | None = None, group: str | None = None, worker: str | None = None
    ) -> LeasesEnded:
        """Take leased messages from a worker that hangs: those with these ids, or of this group key, or of this worker.
        They are ready again, without a failure. The worker may still be running, so the work may be done twice. Raises
        NotFound."""
        if [ids, group, worker].count(None) != 2:
            raise TypeError("give exactly one of ids, group and worker")
        if ids is not None:
            check_list("ids", ids, "[message.id]")
        wanted = {"ids": ids, "group": group, "worker": worker}
        body = {name: value for name, value in wanted.items() if value is not None}
        return await self._post(_queue(queue, "/leases/end"), body, LeasesEnded)

    async def causes(self, queue: str | None = None) -> list[Cause]:
        """Return why work is stuck or deserves a look, the worst first: for one queue, or for all queues and nodes. Any
        node answers, even without a majority. Raises NotFound, also if the node is older than this method."""
        return (await self._get("/v1/causes" if queue is None else _queue(queue, "/causes"), Causes)).causes

    async def muted_causes(self, queue: str) -> list[str]:
        """Return the types of causes that are muted for the queue. Raises NotFound."""
        return (await self._get(_queue(queue, "/causes"), Causes)).muted

    async def mute_causes(self, queue: str, types: Sequence[str]) -> list[str]:
        """Mute exactly these types of causes for the queue: they are as you want them, and are not listed. Returns the
        muted types. Raises NotFound."""
        check_list("types", types, '["paused"]')
        return (await self._put(_queue(queue, "/muted"), {"types": types}, Muted)).muted

    async def queues(self, *, prefix: str = "", consistency: Consistency = "linearizable") -> list[QueueState]:
        """Return all queues whose names begin with `prefix`, sorted by name."""
        return await self._list("/v1/queues", "queues", QueueState, consistency, prefix=prefix)

    async def queue_settings(self, queue: str, *, consistency: Consistency = "linearizable") -> QueueState:
        """Return the settings of a queue. Raises NotFound."""
        return await self._get(_queue(queue), QueueState, consistency)

    async def define_queue(
        self, queue: str, settings: QueueSettings | Mapping[str, Any] | None = None, *, if_missing: bool = False
    ) -> QueueState:
        """Create a queue, or replace all of its settings. Settings that are left out get their defaults. Messages stay,
        and so does a pause made with `pause`, unless a mapping names `paused`. Returns all settings.

        settings: a QueueSettings, or a mapping with the API's field names.
        if_missing: leave an existing queue unchanged, and return its settings.
        """
        path = _queue(queue, "?if_missing=true" if if_missing else "")
        return await self._put(path, settings or {}, QueueState)

    async def change_queue(self, queue: str, settings: Mapping[str, Any]) -> QueueState:
        """Change only these settings of a queue; None restores a default. Returns all settings. Raises NotFound."""
        return await self._exchange(ApiRequest("PATCH", _queue(queue), idempotent=True), QueueState, dict(settings))

    async def initialize_notes(self, queue: str, notes: Mapping[str, str]) -> dict[str, str]:
        """Give a restored queue the notes of its backup: SQS attributes, tags and muted causes. A queue that has notes
        keeps its own. Returns the queue's notes. Raises NotFound."""
        found = await self._put(_queue(queue, "/notes"), {"notes": dict(notes)}, dict[str, Any])
        return dict(found["notes"])

    async def delete_queue(self, queue: str) -> None:
        """Delete a queue with its messages. Raises NotFound, except after a lost answer: the first attempt may have
        deleted it."""
        await self._delete(_queue(queue))

    async def purge_queue(self, queue: str, **request: Unpack[RequestOptions]) -> int:
        """Delete all messages of a queue, including leased and delayed ones, and return their number. Takes
        `request_id` and `request_seconds` like `enqueue`. Raises NotFound."""
        return (await self._post(_queue(queue, "/purge"), request_fields(**request), Purged)).messages

    async def pause(self, queue: str) -> QueueState:
        """Let no more messages be leased until `resume`. Returns the queue's settings. Raises NotFound."""
        return await self._exchange(ApiRequest("POST", _queue(queue, "/pause"), idempotent=True), QueueState, {})

    async def resume(self, queue: str) -> QueueState:
        """Let messages be leased again. Returns the queue's settings. Raises NotFound."""
        return await self._exchange(ApiRequest("POST", _queue(queue, "/resume"), idempotent=True), QueueState, {})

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
        """Start to move dead letters back to the queues that they come from, or all messages to the queue `to`. The
        cluster continues by itself: see `redrive_state`. Takes `request_id` and `request_seconds` like `enqueue`.

        filter: move only messages whose attributes match, as in a subscription.
        max_redrives: skip messages that were redriven this often.
        limit: maximum number of messages to move.
        """
        body = {
            "to": to,
            "filter": dict(filter or {}),
            "messages_per_second": messages_per_second,
            "max_redrives": max_redrives,
            "limit": limit,
        }
        return await self._post(_queue(queue, "/redrive"), body | request_fields(**request), Redrive)

    async def redrive_state(self, queue: str) -> Redrive:
        """Return the state of the queue's last redrive. Raises NotFound if there was none."""
        return await self._get(_queue(queue, "/redrive"), Redrive)

    async def cancel_redrive(self, queue: str) -> Redrive:
        """End the queue's redrive. Messages that were moved stay there. Raises NotFound if there was none."""
        return await self._exchange(ApiRequest("DELETE", _queue(queue, "/redrive"), idempotent=True), Redrive)

    async def transact(
        self, operations: Sequence[Operation], *, request_id: RequestId = FRESH, request_seconds: float | None = None
    ) -> Transacted:
        """Do all of the operations, in this order, or none: `[Ack("orders", [receipt]), Enqueue("invoices",
        [NewMessage(body=1)])]`. Nack, Release and Reject are possible, too. Raises Refused, whose
        `fields["operations"]` name the operations that are not possible."""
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
        """Enqueue each message into every subscribed queue whose filter matches. Either all of this happens or nothing.
        Raises NotFound if there is no such topic."""
        check_list("messages", messages, "[NewMessage(body=...)]")
        with producer_span(topic, len(messages)):
            body = {"messages": prepare_messages(messages), **request_fields(request_id, request_seconds)}
            published = await self._post(_topic(topic, "/messages"), body, Published)
        if self._coding.is_used:
            await self._body_filters.after_publish(topic, published, self.subscriptions)
        return published

    async def batches(self, *, prefix: str = "", consistency: Consistency = "linearizable") -> list[BatchState]:
        """Return all batches whose names begin with `prefix`, sorted by name. One that has ended is kept for a day."""
        return await self._list("/v1/batches", "batches", BatchState, consistency, prefix=prefix)

    async def topics(self, *, prefix: str = "", consistency: Consistency = "linearizable") -> list[TopicState]:
        """Return all topics whose names begin with `prefix`, sorted by name."""
        return await self._list("/v1/topics", "topics", TopicState, consistency, prefix=prefix)

    async def define_topic(self, topic: str, *, partitions: int | None = None) -> TopicState:
        """Create a topic, unless it exists.

        partitions: partitions of each queue that a subscription creates from now on; None: unchanged.
        """
        return await self._put(_topic(topic), {"partitions": partitions} if partitions else {}, TopicState)

    async def delete_topic(self, topic: str) -> None:
        """Delete a topic with its subscriptions. Raises NotFound like `delete_queue`."""
        await self._delete(_topic(topic))

    async def subscriptions(self, topic: str, *, consistency: Consistency = "linearizable") -> list[SubscriptionState]:
        """Return the subscriptions of a topic, sorted by queue. Raises NotFound."""
        found = await self._get(_topic(topic, "/subscriptions"), dict[str, Any], consistency)
        return cast("list[SubscriptionState]", found["subscriptions"])

    async def subscribe(self, topic: str, queue: str, filter: Filter | None = None) -> None:  # noqa: A002
        """Subscribe a queue to a topic, or change its filter. The queue is created if it is missing. Raises NotFound if
        there is no such topic.

        filter: such as `{"color": ["red", {"prefix": "dark-"}], "n": [{"numeric": [">=", 1]}]}`; None: all messages.
        """
        await self._put(_subscription(topic, queue), {"filter": dict(filter or {})}, Any)

    async def unsubscribe(self, topic: str, queue: str) -> None:
        """End a subscription. Raises NotFound like `delete_queue`."""
        await self._delete(_subscription(topic, queue))

    async def define_schedule(self, schedule: str, given: Schedule | Mapping[str, Any]) -> ScheduleState:
        """Create or replace a schedule: `Schedule(cron="30 2 * * *", time_zone="Europe/Berlin", queue="reports",
        message=NewMessage(body=1))`, or a mapping with the API's field names. A pause made with `pause_schedule` stays,
        unless a mapping has `"paused": False`. Returns its state. Raises NotFound if there is no such topic."""
        return await self._put(_schedule(schedule), given, ScheduleState)

    async def schedule(self, schedule: str, *, consistency: Consistency = "linearizable") -> ScheduleState:
        """Return the state of a schedule. Raises NotFound."""
        return await self._get(_schedule(schedule), ScheduleState, consistency)

    async def schedules(self, *, prefix: str = "", consistency: Consistency = "linearizable") -> list[ScheduleState]:
        """Return all schedules whose names begin with `prefix`, sorted by name."""
        return await self._list("/v1/schedules", "schedules", ScheduleState, consistency, prefix=prefix)

    async def pause_schedule(self, schedule: str) -> ScheduleState:
        """Stop the ticks of a schedule until `resume_schedule`, even if a program defines it again. Returns its state.
        Raises NotFound."""
        return await self._exchange(
            ApiRequest("POST", _schedule(schedule, "/pause"), idempotent=True), ScheduleState, {}
        )

    async def resume_schedule(self, schedule: str) -> ScheduleState:
        """Let a paused schedule tick again from now on. Returns its state. Raises NotFound."""
        return await self._exchange(
            ApiRequest("POST", _schedule(schedule, "/resume"), idempotent=True), ScheduleState, {}
        )

    async def run_schedule(self, schedule: str, **request: Unpack[RequestOptions]) -> ScheduleRun:
        """Enqueue or publish the message of a schedule now. Its ticks stay as they are, and it may be paused. Takes
        `request_id` and `request_seconds` like `enqueue`. Raises NotFound."""
        return await self._post(_schedule(schedule, "/run"), request_fields(**request), ScheduleRun)

    async def delete_schedule(self, schedule: str) -> None:
        """Delete a schedule. Messages that it has enqueued stay. Raises NotFound like `delete_queue`."""
        await self._delete(_schedule(schedule))

    async def cluster(self, *, of_leader: bool = False) -> Cluster:
        """Return the cluster as one node sees it.

        of_leader: ask the leader if there is one. Only the leader knows the log index of each node.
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
        """Return the last actions of operators on all nodes: who deleted, purged, paused or changed what.

        queue: only what was done to this queue.
        since, until: only what was done in this time.
        nodes: also new leaders and restarts of nodes.
        causes: also why work was stuck in this time. `did` is then the type of the cause.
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

    async def add_node(self, node: str, peer_address: str, *, replaces: str | None = None) -> int:
        """Add a node as a learner, and return the index of the change. Once the node has caught up, it votes, and the
        node `replaces` is removed. If both have the same name, the node starts again with an empty folder.

        Raises OutcomeUnknown if the answer was lost: check `cluster` before you repeat it.
        """
        body = {"id": node, "peer_address": peer_address, "replaces": replaces}
        return (await self._post("/v1/cluster/nodes", body, Changed)).index

    async def remove_node(self, node: str) -> int | None:
        """Remove a node, and return the index of the change. A leader transfers leadership first. Raises NotFound.
        Returns None if an answer was lost and the first attempt may have removed the node."""
        response = await self._delete(f"/v1/cluster/nodes/{quote(node, safe='')}")
        return None if response is None else _decode(response, Changed).index

    async def transfer(self, node: str | None = None) -> str:
        """Transfer leadership to `node`, or to the follower with the longest log. Returns the new leader."""
        api_request = ApiRequest("POST", "/v1/cluster/leader", idempotent=node is not None)
        return (await self._exchange(api_request, Led, {"node": node})).leader

    async def create_token(
        self, name: str, grants: Sequence[Grant], *, namespace: str = "default", expires_seconds: float | None = None
    ) -> MadeToken:
        """Create a token that allows what any of the grants allows. Only this answer contains its text: save it.

        Raises OutcomeUnknown if the answer was lost: revoke the token if `tokens` has it, and create another one.

        namespace: namespace of the grants; `*`: all.
        expires_seconds: lifetime of the token; None: until it is revoked.
        """
        check_list("grants", grants, '[Grant(scope="produce", names="orders.*")]')
        body = {"name": name, "grants": grants, "namespace": namespace, "expires_seconds": expires_seconds}
        return await self._post("/v1/tokens", body, MadeToken)

    async def tokens(self) -> list[Token]:
        """Return all tokens, including expired ones, sorted by id."""
        return await self._list("/v1/tokens", "tokens", Token, "linearizable")

    async def token(self, token_id: str) -> Token:
        """Return one token, without its text. Raises NotFound."""
        return await self._get(f"/v1/tokens/{quote(token_id, safe='')}", Token)

    async def revoke_token(self, token_id: str) -> None:
        """Revoke a token. Nodes refuse it from then on, and its streams end. Raises NotFound like `delete_queue`."""
        await self._delete(f"/v1/tokens/{quote(token_id, safe='')}")

    async def backup(self, target: Path | BinaryIO, *, silent_seconds: float = 600.0) -> BackedUp:
        """Save a backup of everything that one node has applied: the first of the client's `urls` that can make one.

        Raises Refused, Unavailable, and OSError for `target`.

        target: a path gets the complete backup or stays unchanged. A file object may get a part of it.
        silent_seconds: how long the node may need before it sends the first byte.
        """
        return await save_backup(target, partial(self._caller.download, "/v1/cluster/snapshot", silent_seconds))

    async def read(self, path: str, kind: type[T]) -> T:
        """Return the answer to any GET request of the API: `read("/v1/topics?prefix=a", dict)`."""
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
        """Return the answer, or None if the first answer was lost and the thing does not exist now."""
        try:
            return await self._caller.call(ApiRequest("DELETE", path, idempotent=True))
        except OutcomeUnknown as error:
            if not isinstance(error.__cause__, NotFound):
                raise
            return None

    async def _exchange(self, api_request: ApiRequest, kind: type[T], value: Any = None) -> T:
        """Send `call`, with `value` as its body unless that is None, and decode the answer."""
        if isinstance(value, Mapping):
            check_fields(value)
        body = api_request.body if value is None else self._coding.encode(value)
        return self._coding.decode(_decode(await self._caller.call(api_request._replace(body=body)), kind))

    async def _list(self, path: str, field: str, kind: type[T], consistency: Consistency, **query: Any) -> list[T]:
        """Return the items of all pages. Each page has them in `field`."""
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
    """Return the options of a change as fields of its body."""
    if request_id is None:
        return {}
    check_seconds(request_seconds=request_seconds)
    fields: dict[str, Any] = {"request_id": secrets.token_hex(16) if request_id is FRESH else request_id}
    return fields if request_seconds is None else {**fields, "request_seconds": request_seconds}


def reply_cache_seconds(body: Mapping[str, Any]) -> float:
    """Return how long nodes know the id of a request with this body."""
    return body.get("request_seconds", REQUEST_SECONDS) if "request_id" in body else 0.0


def _queue(queue: str, rest: str = "") -> str:
    return f"/v1/queues/{queue_name(queue)}{rest}"


def _message(queue: str, message_id: str) -> str:
    return _queue(queue, f"/messages/{quote(message_id, safe='')}")


def _topic(topic: str, rest: str = "") -> str:
    return f"/v1/topics/{queue_name(topic)}{rest}"


def _schedule(schedule: str, rest: str = "") -> str:
    return f"/v1/schedules/{queue_name(schedule)}{rest}"


def _subscription(topic: str, queue: str) -> str:
    return _topic(topic, f"/subscriptions/{queue_name(queue)}")


def _decode(data: bytes, kind: type[T]) -> T:
    # Accept any fields for a TypedDict: newer nodes send more of them, and older ones fewer.
    strict: Any = dict[str, Any] if is_typeddict(kind) else kind
    try:
        return cast("T", msgspec.msgpack.decode(data, type=strict))
    except msgspec.DecodeError as error:
        # The status was a success, so something may have happened.
        what = f"the answer is not from raftq ({error}), it begins with {data[:30]!r}"
        raise OutcomeUnknown(f"{what}: check that the URL is that of a node") from error
