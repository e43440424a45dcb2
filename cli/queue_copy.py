"""Recreates a queue from a backup (a `QueueCopy`) in a running cluster, using ordinary API requests, and reports what
could not be copied.

The copied messages are new messages in the target. Each request id is derived from the source and the position within
it, so rerunning an interrupted copy is idempotent. After a purge of the target, the request ids differ. Invariant:
everything in the source is either copied or listed in the `CopyReport`.
"""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from http import HTTPStatus
from typing import TYPE_CHECKING, Any, Final

import msgspec

from raftq.api.http import identifiers
from raftq.api.routes.queues import queue_response
from raftq.client.errors import Forbidden, NotFound, Refused
from raftq.client.models import NewMessage, NextMessage
from raftq.queues import message_format
from raftq.queues.commands import FollowUp, InBatch
from raftq.queues.features import message_options
from raftq.queues.features.batches.follow_ups import SendCondition
from raftq.queues.features.message_ttl import Expires
from raftq.queues.features.queue_export import MessageCopy, QueueCopy, SubscriptionCopy
from raftq.queues.reads import END
from raftq.requests import DELAY_SECONDS_MAX, ID_BYTES_MAX, NAME_CHARACTERS_MAX

if TYPE_CHECKING:
    from raftq.client.client import AsyncClient

#: Maximum number of messages in one request, including chained (`then`) messages, and their maximum total size.
_PAGE_MESSAGES: Final = 500
_PAGE_BYTES: Final = 256 * 1024
#: How long the cluster remembers the id of an enqueue request, so that a rerun adds no duplicates.
_REQUEST_SECONDS: Final = 3_600.0
#: Upper bound of the bytes that a copied message gains because it records a different sender name.
_SENDER_BYTES: Final = NAME_CHARACTERS_MAX + 16
#: HTTP statuses with which the cluster refuses the content of a message.
_BAD_CONTENT: Final = (HTTPStatus.REQUEST_ENTITY_TOO_LARGE, HTTPStatus.UNPROCESSABLE_ENTITY)

#: The kinds of data that a copy can omit, each with its label in the report. A count or details follow the label.
LEFT_OUT: Final = {
    "refused": "messages that the cluster refuses",
    "cancelled": "messages that were cancelled",
    "replaced": "messages that a newer one had replaced",
    "expired": "messages whose expires_seconds have passed",
    "duplicate": "messages whose dedup id another message of the queue has",
    "identity": "ids and enqueue times of messages (they get new ones, and retention starts again)",
    "lease": "leases (their messages are ready)",
    "attempts": "deliveries, failures, nack reasons and stories of messages that were tried",
    "retry_delay": "retry delays of messages that block their group (they are ready, to keep its order)",
    "progress": "progress of messages",
    "origin": "origins of dead letters (to redrive them, name a target)",
    "chain": "chains of dead letters (an ack of the copy would count as a success of the failed step)",
    "sender": "senders of messages",
    "batch": "memberships in batches (their messages no longer count for the batch)",
    "dedup_id": "dedup ids of messages (the queue may remember them from before, and would drop the messages)",
    "replace_key": "replace keys (the messages would replace newer ones in the queue)",
    "finished_dedup_id": "dedup ids of finished messages",
    "result": "outcomes and results of finished messages",
    "counters": "counters of the queue (they start again)",
    "redrive": "redrives that were running (start them again)",
    "pause_end": "the end of a timed pause (it needs version 0.5.0 on the nodes: resume the queue yourself)",
    "setting": "settings that differ in the existing queue, which keeps its own",
    "note": "SQS attributes, tags and muted causes",
    "subscription": "subscriptions to topics",
}


class CopyReport:
    def __init__(self) -> None:
        self.messages = 0
        #: Number of messages that an earlier run of the same copy enqueued. They are not counted in `messages`.
        self.restored_before = 0
        #: Names of the topics to which this copy subscribed the queue.
        self.subscribed: list[str] = []
        self._counts = Counter[str]()
        self._details: dict[str, list[str]] = {}

    def leave_out(self, kind: str, count: int = 1, *, detail: str = "") -> None:
        assert kind in LEFT_OUT, kind
        self._counts[kind] += count
        if detail:
            self._details.setdefault(kind, []).append(detail)

    def left_out(self) -> dict[str, dict[str, Any]]:
        """Return `text`, `count` and `details` for each kind of `LEFT_OUT` that occurred."""
        return {
            kind: {"text": text, "count": self._counts[kind], "details": self._details.get(kind, [])}
            for kind, text in LEFT_OUT.items()
            if self._counts[kind]
        }


class QueueCopier:
    """Copies one queue into the queue `target`.

    `source_id` identifies the source's content: equal ids mean equal messages.
    """

    def __init__(self, client: AsyncClient, source: QueueCopy, target: str, source_id: str) -> None:
        self._client, self._source, self._target, self._source_id = client, source, target, source_id
        self.report = CopyReport()
        self._keeps_partitions = self._keeps_dedup_ids = self._keeps_replace_keys = True
        self._is_target_partitioned = source.info.partitions is not None
        #: Cache of the internal queue number of the target or of its partitions, by name.
        self._queue_numbers: dict[str, str] = {}
        #: For each queue number: the sequence number that the next message would have got before this copy added any.
        self._first_new_sequence: dict[int, int] = {}

    async def create(self) -> None:
        """Create the target queue, which must not exist, and copy into it."""
        info, settings = self._source.info, self._settings()
        # A queue can hold more than its limits allow: dead letters ignore the limits, and they may have been lowered.
        # Such limits are set after the copy.
        count = info.ready + info.delayed + info.leased
        needed = {"max_messages": count, "max_bytes": info.bytes + count * _SENDER_BYTES}
        deferred_limits = {name: settings[name] for name, need in needed.items() if (settings[name] or need) < need}
        # Unset settings are left out, because older nodes refuse the names that they do not know.
        initial = {name: value for name, value in settings.items() if value is not None and name not in deferred_limits}
        await self._client.define_queue(self._target, initial)
        if self._source.archive_mode != "on":
            await self._client.set_archive_mode(self._target, self._source.archive_mode)
        await self._copy_pause()
        await self._copy_content()
        if deferred_limits:
            await self._client.change_queue(self._target, deferred_limits)

    async def add(self) -> None:
        """Copy into an existing queue, which keeps its own settings and messages."""
        settings, stats = self._settings(), await self._client.stats(self._target)
        existing = await self._client.read(f"/v1/queues/{self._target}", dict[str, Any])
        for name, value in settings.items():
            if existing.get(name) != value:
                self.report.leave_out("setting", detail=f"{name} was {msgspec.json.encode(value).decode()}")
        if (mode := self._source.archive_mode) != "on" and (
            await self._client.archive_settings(self._target)
        ).mode != mode:
            self.report.leave_out("setting", detail=f"archive was {mode}")
        self._keeps_partitions = existing.get("partitions") == settings["partitions"]
        self._is_target_partitioned = existing.get("partitions") is not None
        self._keeps_dedup_ids = not stats["totals"]["enqueued"]  # dedup ids are remembered even after a purge
        self._keeps_replace_keys = not stats["ready"] + stats["delayed"] + stats["leased"]
        for partition in range(existing.get("partitions") or 1):
            await self._target_queue_number(partition)  # fills `_first_new_sequence`
        await self._copy_content()
        # the token cannot read messages, so use the `enqueued` counter to tell how many are new
        if not self._first_new_sequence:
            added = (await self._client.stats(self._target))["totals"]["enqueued"] - stats["totals"]["enqueued"]
            repeated = max(self.report.messages - max(added, 0), 0)
            self.report.messages -= repeated
            self.report.restored_before += repeated

    async def _copy_pause(self) -> None:
        """Pause the target as an operator. A timed pause keeps its end time, and is dropped if that has passed."""
        pause = self._source.pause
        if pause is None:
            return
        if pause.until_ms is None:
            await self._client.pause(self._target)
        elif (seconds := pause.until_ms / 1000 - time.time()) >= 1:
            try:
                await self._client.pause(self._target, seconds=min(seconds, DELAY_SECONDS_MAX))
            except Refused as error:
                if error.status not in (HTTPStatus.CONFLICT, HTTPStatus.UNPROCESSABLE_ENTITY):
                    raise
                await self._client.pause(self._target)
                self.report.leave_out("pause_end")

    def _settings(self) -> dict[str, Any]:
        info = self._source.info
        settings: dict[str, Any] = msgspec.to_builtins(queue_response("", info.settings, info.options, info.partitions))
        del settings["name"]
        if self._source.pause is not None and self._source.pause.until_ms is not None:
            settings["paused"] = False  # a timed pause is not a setting
        # only the SQS API can set a lease of 0 seconds
        return settings | {"lease_seconds": max(settings["lease_seconds"], 0.001)}

    async def _copy_content(self) -> None:
        source, report = self._source, self.report
        await self._copy_metadata()
        position = 0
        for page in _paginate(source.messages):
            await self._send(page, f"restore-{self._source_id}-{source.info.number}-{position}")
            position += len(page)
        # subscribe last, so that newly published messages come after the copied ones
        for subscription in source.subscriptions:
            await self._subscribe(subscription)
        report.leave_out("finished_dedup_id", source.finished_dedup_ids)
        report.leave_out("result", source.results)
        report.leave_out("redrive", source.is_redriving)
        if source.info.enqueued:
            report.leave_out("counters", detail=f"enqueued was {source.info.enqueued:,}, acked {source.info.acked:,}")

    async def _copy_metadata(self) -> None:
        metadata = self._source.metadata
        if not metadata:
            return
        try:
            stored = await self._client.initialize_notes(self._target, metadata)
        except NotFound:
            self.report.leave_out("note", len(metadata), detail="they need version 0.5.0 on the nodes")
            return
        for name, text in metadata.items():
            if stored.get(name) != text:
                self.report.leave_out("note", detail=f"{name} was {text}, the existing queue keeps its own")

    async def _subscribe(self, subscription: SubscriptionCopy) -> None:
        topic, queue = identifiers.queue_name(subscription.topic), identifiers.queue_name(subscription.queue)
        reason = ""
        try:
            if self._target != identifiers.queue_name(self._source.info.key):
                reason = f"a queue with another name is not subscribed. Its filter was {subscription.filter.decode()}"
            elif any(item["queue"] == queue for item in await self._client.subscriptions(topic)):
                return
            elif subscription.metadata:
                reason = "subscribe the queue again with an SNS client"
            else:
                await self._client.subscribe(topic, queue, msgspec.json.decode(subscription.filter))
        except NotFound:
            reason = "the topic does not exist"
        except Forbidden as error:
            reason = error.detail
        if reason:
            self.report.leave_out("subscription", detail=f"{topic}: {reason}")
        else:
            self.report.subscribed.append(topic)

    async def _send(self, page: Sequence[MessageCopy], request_id: str) -> None:
        """Enqueue a page of messages of one partition.

        If the cluster refuses the page, retry each message alone, so that one bad message does not block the others.
        """
        for item in page:
            if item.obsolete is not None:
                self.report.leave_out(item.obsolete)
        if await self._enqueue([item for item in page if item.obsolete is None], request_id) is None:
            return
        for index, item in enumerate(page):
            if item.obsolete is None and (error := await self._enqueue([item], f"{request_id}-{index}")) is not None:
                message_id = identifiers.message_id(item.queue_number, item.message.priority, item.message.number)
                self.report.leave_out("refused", detail=f"{message_id}: {error.detail}")

    async def _enqueue(self, copies: Sequence[MessageCopy], request_id: str) -> Refused | None:
        """Enqueue the messages in one request.

        Return the error if the cluster refuses a message's content, and raise any other error.
        """
        if not copies:
            return None
        partition = copies[0].partition if self._keeps_partitions else None
        queue = self._target if partition is None else f"{self._target}.{partition}"
        request_id = f"{request_id}-{await self._target_queue_number(partition)}"
        messages = [self._new_message(item) for item in copies]
        try:
            sent = await self._client.enqueue(queue, messages, request_id=request_id, request_seconds=_REQUEST_SECONDS)
        except Refused as error:
            if error.status not in _BAD_CONTENT:
                raise
            return error
        duplicates = sum([item.duplicate for item in sent.messages])
        repeated = sum([not item.duplicate and self._existed_before(item.id) for item in sent.messages])
        self.report.messages += len(sent.messages) - duplicates - repeated
        self.report.restored_before += repeated
        self.report.leave_out("duplicate", duplicates)
        self.report.leave_out("identity", len(sent.messages) - duplicates)
        for copy, message in zip(copies, messages, strict=True):
            for kind, count in _losses(copy, message).items():
                if count:
                    self.report.leave_out(kind, count)
        return None

    def _existed_before(self, message_id: str) -> bool:
        """Return whether an earlier run enqueued this message.

        A repeated request responds with the original message ids.
        """
        parsed_id = identifiers.parse_message_id(message_id)
        return parsed_id is not None and parsed_id[2] < self._first_new_sequence.get(parsed_id[0], 0)

    async def _target_queue_number(self, partition: int | None) -> str:
        """Return the internal queue number of the target or of its partition, or "" if the token may not read messages.

        The number goes into the request ids, because a purge changes it. The cluster remembers request ids across a
        purge, so without the number, the requests of an earlier copy would count as already done.
        """
        queue = f"{self._target}.{partition or 0}" if self._is_target_partitioned else self._target
        if queue not in self._queue_numbers:
            self._queue_numbers[queue] = ""
            with suppress(Forbidden):
                page = await self._client.peek(queue, state="any", limit=1, cursor=END)
                number, _, next_message = (page.cursor or "").partition("-")
                self._queue_numbers[queue] = number
                if next_message.isdecimal():
                    self._first_new_sequence[int(number)] = int(next_message)
        return self._queue_numbers[queue]

    def _new_message(self, copy: MessageCopy) -> NewMessage:
        due_ms = None if copy.blocks_group else copy.message.due_ms
        # A dedup id with `dedup_until` is safe to keep: it is not remembered after its message is gone. An id that is
        # longer than clients may send was generated by a node.
        keeps_id = self._keeps_dedup_ids or copy.dedup_until is not None
        keeps_id = keeps_id and len((copy.dedup_id or "").encode()) <= ID_BYTES_MAX
        # The copy of a dead letter is an ordinary message, so an ack would continue its chain. Drop the chain.
        is_dead_letter = message_format.extension_of(copy.message.data).dead is not None
        return NewMessage(
            **_content_fields(copy.message.data),
            priority=copy.message.priority,
            delay_seconds=None if due_ms else 0.0,
            eta=datetime.fromtimestamp(due_ms / 1000, UTC) if due_ms else None,
            dedup_id=copy.dedup_id if keeps_id else None,
            dedup_until=copy.dedup_until,
            replace_key=copy.replace_key if self._keeps_replace_keys else None,
            expires_seconds=None if copy.expires_ms is None else max(copy.expires_ms / 1000 - time.time(), 0.001),
            then=[_next_message(follow_up) for follow_up in ([] if is_dead_letter else copy.then)],
        )


def _content_fields(data: bytes) -> dict[str, Any]:
    """Unpack a stored message into the body, encoding, attributes and group fields of a new message."""
    content = message_format.unpack_message(data)
    is_text = content.kind != message_format.BINARY
    return {
        "body": content.body.decode() if is_text else content.body,
        "encoding": "json" if is_text else None,
        "attributes": msgspec.json.decode(content.attributes or b"{}"),
        "group": content.group or None,
    }


def _next_message(follow_up: FollowUp) -> NextMessage:
    part = follow_up.part
    fields = _content_fields(message_format.unpack(part.blob)[0])
    if follow_up.takes_result:
        del fields["body"], fields["encoding"]
    for option in map(message_options.decode, follow_up.options):
        if isinstance(option, InBatch):
            fields["then"] = [_next_message(item) for item in option.then]
        elif isinstance(option, Expires):
            fields["expires_seconds"] = option.after_ms / 1000
        elif isinstance(option, SendCondition):
            fields["when"] = option.when
    return NextMessage(
        **fields,
        queue=identifiers.queue_name(follow_up.queue),
        priority=part.priority,
        delay_seconds=None if part.delay_ms is None else part.delay_ms / 1000,
        takes_result=follow_up.takes_result,
    )


def _chain_options(then: Sequence[FollowUp]) -> Iterator[InBatch]:
    """Yield the `InBatch` option of each chained message, at any depth, that has a batch or a `then` of its own."""
    for option in [message_options.decode(raw) for follow_up in then for raw in follow_up.options]:
        if isinstance(option, InBatch):
            yield option
            yield from _chain_options(option.then)


def _losses(copy: MessageCopy, sent: NewMessage) -> dict[str, int]:
    """Count what the copy of one message has lost, for each kind in `LEFT_OUT`."""
    message, extension = copy.message, message_format.extension_of(copy.message.data)
    return {
        "lease": message.state == "leased",
        "attempts": bool(message.deliveries or message.nack_reason or extension.redriven or message.state == "leased"),
        "retry_delay": copy.blocks_group,
        "progress": bool(copy.progress),
        "origin": extension.dead is not None,
        "chain": bool(copy.then and not sent.then),
        "sender": extension.sender is not None,
        "batch": (copy.batch is not None) + sum([option.batch is not None for option in _chain_options(copy.then)]),
        "dedup_id": sent.dedup_id != copy.dedup_id,
        "replace_key": sent.replace_key != copy.replace_key,
    }


def _paginate(messages: Iterable[MessageCopy]) -> Iterator[list[MessageCopy]]:
    """Split the messages into pages of one request and one partition each.

    The split is deterministic: it does not depend on the time or the target.
    """
    page: list[MessageCopy] = []
    count = size = 0
    for item in messages:
        added = 1 + len(item.then) + sum([len(option.then) for option in _chain_options(item.then)])
        if page and (count + added > _PAGE_MESSAGES or size >= _PAGE_BYTES or item.partition != page[0].partition):
            yield page
            page, count, size = [], 0, 0
        page.append(item)
        count += added
        size += len(item.message.data) + (len(msgspec.msgpack.encode(item.then)) if item.then else 0)
    if page:
        yield page
