"""The publish commands, which fan messages out to the queues that are subscribed to a topic.

Every subscribed queue whose filter matches a message gets a copy, as if the message had been enqueued there, with the
queue's own delay and dedup window. A publish is atomic: everything is checked first, so all queues get their copies or
none does.
"""

from collections.abc import Iterable, Iterator, Sequence
from hashlib import sha256
from itertools import count as counting
from typing import Any, NamedTuple, override

import msgspec

from raftq.queues import message_format, retries, versions
from raftq.queues.command_base import Effect, QueueCommand, Refused, Reply, RequestKey, handles, ready_effects
from raftq.queues.dedup import ID_OWNERS
from raftq.queues.enqueue import (
    check_new_messages,
    count_packed,
    count_per_part,
    in_request_order,
    malformed,
    store,
    subset,
    weight_of_parts,
)
from raftq.queues.enqueue_part import EnqueuePart
from raftq.queues.features.message_options import AppliedOption, apply_options, validate_options
from raftq.queues.features.metadata import QueueMetadata
from raftq.queues.features.partition_routing import split_by_partition
from raftq.queues.features.partitions import PartitionedRecord, Partitions
from raftq.queues.features.topics import dedup_scopes, durable_subscriptions, filters, topics
from raftq.queues.features.topics.topics import TopicKey, Topics
from raftq.queues.invariants import raise_invariant_broken
from raftq.queues.records import QueueRecord
from raftq.queues.state import State
from raftq.replication.state_machine import Meta

#: Limits of one publish. `COPIES_MAX` limits the work: copying a plain message into one queue costs 1 (about 3 µs), and
#: the constants below add to that. `COPIED_BYTES_MAX` limits the size of the messages times the number of
#: subscriptions.
COPIES_MAX = 10_000
COPIED_BYTES_MAX = 16 * 1024 * 1024
#: Extra cost towards `COPIES_MAX` of each message, for each subscription that has a filter.
FILTER_COST = 1
#: Extra cost towards `COPIES_MAX` of a copy that has a dedup id, has a replace key, goes to a queue with a group limit,
#: or goes to a partitioned queue.
DEDUP_ID_COST = 1
REPLACE_KEY_COST = 5
GROUP_LIMIT_COST = 2
PARTITION_COST = 10
#: Extra cost towards `COPIES_MAX` of a copy with `dedup_until` (a unique job). It replaces `DEDUP_ID_COST`.
HELD_ID_COST = 6
#: Costs towards `COPIES_MAX`, per subscription. `EXTRA_PART_COST` is for each further combination of priority and delay
#: in the request, which needs a storage record of its own. `OPTION_COST` is for each message option.
EXTRA_PART_COST = 2
OPTION_COST = 6


class Publish(QueueCommand, tag=23):
    """Enqueue the messages into every subscribed queue whose filter matches them, or into none.

    The number of messages and their bytes, each times the number of subscriptions, are limited: see `COPIES_MAX`.
    """

    topic: TopicKey
    parts: list[EnqueuePart]
    request: RequestKey | None = None

    @override
    def needs_disk_space(self) -> bool:
        return True

    @override
    def request_scope(self, state: State) -> tuple[int, str] | None:
        topic = state.component(Topics).find(self.topic)
        return None if topic is None or self.request is None else (topic.number, self.request.id)


class PublishStripped(Publish, tag=34):
    """A publish that removes some attributes from the copies that go to certain queues."""

    since = versions.AWS
    retry_of = Publish
    #: If a queue or its subscription has a metadata entry of this name, its copies lack `attribute` and all attributes
    #: after it.
    metadata_name: str = ""
    attribute: str = ""


class PublishWithOptions(PublishStripped, tag=46):
    """A publish with two extras: message options, such as a TTL, which apply to the copy in each queue, and attribute
    values that filters see instead of the stored ones.
    """

    since = versions.MESSAGE_OPTIONS
    options: list[AppliedOption] = []
    #: Index of a message in the request -> JSON object with attributes that filters see instead of the stored ones.
    filter_attributes: dict[int, bytes] = {}


class PublishMatched(PublishWithOptions, tag=240):
    """A publish whose node has already matched the body filters, in steps. Parsing all bodies here could take seconds.

    It is refused with FILTERS_CHANGED if the topic has a body filter that `matches` lacks.
    """

    since = versions.MATCHED_PUBLISHES
    #: The `filter_digest` of a filter -> a byte for each message of `parts`, which is 1 if the message matches.
    matches: dict[bytes, bytes] = {}


FILTERS_CHANGED = "filters_changed"


def filter_digest(text: bytes) -> bytes:
    return sha256(text).digest()


class Published(Reply, tag=15):
    #: For each message in request order: the number of queues that it was enqueued into.
    queues: list[int]
    #: For each message: the number of queues that already had its dedup id. Empty if there were no duplicates.
    duplicates: list[int]
    repeated: bool = False


class _Copy(NamedTuple):
    """The messages of a publish that go to one queue."""

    queue: QueueRecord
    parts: list[EnqueuePart]
    counts: list[int]
    #: Index of each copied message within the publish, counted across all `EnqueuePart`s of the command.
    positions: list[int]
    #: See `dedup_scopes.second_scope`.
    second_scope: str | None = None


def _weight(state: State, command: Publish) -> int:
    targets = durable_subscriptions.targets(state, command.topic)
    filtering = sum([1 + count_packed(part) // 8 for part in command.parts])
    weight = 1 + sum([filtering + weight_of_parts(state, queue, command.parts) for queue, _, _ in targets])
    if isinstance(command, PublishMatched):
        return weight
    # Filters on the body must parse and index it. About 512 bytes take as long as a small enqueue, which is the unit of
    # a command's estimated cost (its weight).
    blobs = [part.blob for part in command.parts if message_format.count_valid(part.blob)]
    indexing = sum(map(message_format.plain_blob_size, blobs)) // 512
    if indexing and any(topics.cached_filter(subscription.filter).reads_body for _, subscription, _ in targets):
        weight += indexing
    return weight


@handles(Publish, PublishStripped, PublishWithOptions, PublishMatched, weight=_weight)
def publish(
    state: State, meta: Meta, command: Publish, is_from_producer: bool = True
) -> tuple[Published | Refused, list[Effect]]:
    counts = count_per_part(command.parts)
    if 0 in counts:
        return malformed(counts), []
    if (
        isinstance(command, PublishWithOptions)
        and (refused := validate_options(state, command.options, sum(counts))) is not None
    ):
        return refused, []
    topic = state.component(Topics).find(command.topic)
    if topic is None:
        return topics.unknown_topic(command.topic), []
    subscriptions = durable_subscriptions.targets(state, topic.key)
    size = sum(message_format.plain_blob_size(part.blob) for part in command.parts)
    message_filters = [topics.cached_filter(subscription.filter) for _, subscription, _ in subscriptions]
    filter_count = sum(not message_filter.matches_all for message_filter in message_filters)
    options = len(command.options) if isinstance(command, PublishWithOptions) else 0
    cost = (sum(counts) + EXTRA_PART_COST * (len(counts) - 1) + OPTION_COST * options) * len(subscriptions)
    cost += FILTER_COST * sum(counts) * filter_count
    if cost > COPIES_MAX or size * len(subscriptions) > COPIED_BYTES_MAX:
        return too_large(len(subscriptions)), []
    parts = [msgspec.structs.replace(part, request_indexes=None) for part in command.parts]
    all_matches = _match(state, command, [subscription.filter for _, subscription, _ in subscriptions], sum(counts))
    if all_matches is None:
        return Refused(FILTERS_CHANGED, "the filters of the topic have changed"), []
    # Only SNS sets this name, which ends with the topic's name.
    is_from_fifo_topic = isinstance(command, PublishStripped) and command.metadata_name.endswith(".fifo")
    stripped: list[EnqueuePart] = []
    copies = []
    rotated: list[PartitionedRecord] = []
    for (key, _, metadata), matches in zip(subscriptions, all_matches, strict=True):
        receiver = state.receiver_key(key) if state.diverted else key
        if receiver != key:
            retries.get_or_create_queue(state, meta, receiver)
        queue = state.queues.get(state.first_queue_key(receiver))
        if queue is None:
            raise_invariant_broken(f"{key} is subscribed to {topic.key}, and there is no such queue")
        queue_parts = parts
        if isinstance(command, PublishStripped) and command.metadata_name in {
            *metadata,
            *state.component(QueueMetadata).get(key),
        }:
            queue_parts = stripped = stripped or [_strip_attributes(part, command.attribute) for part in parts]
        if is_from_fifo_topic and dedup_scopes.has_only_topic_scope(state, key):
            queue_parts = [dedup_scopes.with_topic_scope(part, topic.key) for part in queue_parts]
        if matches is None:
            copy = _Copy(queue, queue_parts, counts, list(range(sum(counts))))
        else:
            copy = _filter_messages(queue, queue_parts, counts, matches)
        if is_from_fifo_topic:
            copy = copy._replace(second_scope=dedup_scopes.second_scope(state, topic.key, key))
        record = state.component(Partitions).get(receiver)
        cost += _cost(copy, partitioned=record is not None)
        if cost > COPIES_MAX:
            return too_large(len(subscriptions)), []
        if copy.positions and record is None:
            copies.append(copy)
        elif copy.positions and record is not None and _split_by_partition(state, record, copy, copies):
            rotated.append(record)
    reply, effects = _store(state, meta, command, topic.key, copies, sum(counts), is_from_producer)
    for record in rotated if isinstance(reply, Published) else []:
        record.next_enqueue_partition = (record.next_enqueue_partition + 1) % record.count
        state.component(Partitions).put(record)
    return reply, effects


def _split_by_partition(state: State, record: PartitionedRecord, copy: _Copy, copies: list[_Copy]) -> bool:
    """Split `copy` by partition, and append the results to `copies`.

    Return whether any message was assigned round robin.
    """
    found, uses_round_robin = split_by_partition(record, copy.parts, record.next_enqueue_partition)
    for partition, parts, positions in found:
        queue = state.queues.get(record.partitions[partition])
        assert queue is not None, record
        indexes = [copy.positions[at] for at in positions]
        copies.append(_Copy(queue, parts, count_per_part(parts), indexes, copy.second_scope))
    return uses_round_robin


def _cost(copy: _Copy, *, partitioned: bool) -> int:
    """Return the extra cost of these copies, which counts against COPIES_MAX."""
    grouped = copy.queue.settings.max_leased_per_group is not None
    cost = (GROUP_LIMIT_COST * grouped + PARTITION_COST * partitioned) * len(copy.positions)
    for part in copy.parts:
        cost += sum(
            [
                HELD_ID_COST if item[:2] in ID_OWNERS else DEDUP_ID_COST
                for item in part.dedup_ids or ()
                if item is not None
            ]
        )
        cost += sum([REPLACE_KEY_COST for item in part.replace_keys or () if item is not None])
    return cost


def too_large(subscriptions: int) -> Refused:
    detail = (
        f"the topic has {subscriptions} subscriptions: over all of them one publish makes at most {COPIES_MAX:,} "
        f"copies and {COPIED_BYTES_MAX:,} bytes. A message counts 1, or {1 + FILTER_COST} where there is a filter; "
        f"{DEDUP_ID_COST} more with a dedup_id, {HELD_ID_COST} with dedup_until, "
        f"{REPLACE_KEY_COST} with a replace_key, {GROUP_LIMIT_COST} in a queue with max_leased_per_group, "
        f"{PARTITION_COST} in one with partitions; each further priority or delay counts "
        f"{EXTRA_PART_COST}, and each expires_seconds {OPTION_COST}. "
        "Publish fewer at once"
    )
    return Refused("too_large", detail)


def _match(state: State, command: Publish, texts: list[bytes], count: int) -> list[Sequence[int] | None] | None:
    """Return for each filter which of the `count` messages it matches, or None for a filter without conditions.

    Return None instead of the list if the command was matched against other filters.
    """
    all_matches: list[Sequence[int] | None] = []
    unmatched: list[tuple[filters.Filter, list[int]]] = []
    for text in texts:
        message_filter = topics.cached_filter(text)
        if message_filter.matches_all:
            all_matches.append(None)
        elif message_filter.reads_body and isinstance(command, PublishMatched):
            carried = command.matches.get(filter_digest(text), b"")
            if len(carried) != count:
                return None
            all_matches.append(carried)
        else:
            matches: list[int] = []
            unmatched.append((message_filter, matches))
            all_matches.append(matches)
    reads_body = any(message_filter.reads_body for message_filter, _ in unmatched)
    for attributes, message in filter_inputs(command) if unmatched else ():
        parsed_body = filters.parse_body(message.body, state.cluster.version) if reads_body else None
        for message_filter, matches in unmatched:
            matches.append(message_filter.matches_parsed(attributes, parsed_body))
    return all_matches


def filter_inputs(command: Publish) -> Iterator[tuple[dict[str, Any], message_format.UnpackedMessage]]:
    """Yield each message of the command's parts, after the attributes that filters see."""
    at = counting()
    for part in command.parts:
        for position, data in zip(part.request_indexes or at, message_format.unpack(part.blob), strict=False):
            message = message_format.unpack_message(data)
            attributes = filters.parse_attributes(message.attributes)
            if isinstance(command, PublishWithOptions) and position in command.filter_attributes:
                attributes |= filters.parse_attributes(command.filter_attributes[position])
            yield attributes, message


def _strip_attributes(part: EnqueuePart, attribute: str) -> EnqueuePart:
    """Return a copy of the messages in `part`, each without `attribute` and all attributes after it."""
    found = []
    for message in message_format.unpack(part.blob):
        # `"name":` can occur in the JSON only as the attribute's key, because quotes inside strings are escaped.
        before, name, _ = message_format.unpack_message(message).attributes.partition(b'"%b":' % attribute.encode())
        kept = before[:-1] + b"}" if len(before) > len(b"{") else b""
        found.append(message_format.with_attributes(message, kept) if name else message)
    return msgspec.structs.replace(part, blob=message_format.pack(found))


def _filter_messages(queue: QueueRecord, parts: list[EnqueuePart], counts: list[int], matches: Sequence[int]) -> _Copy:
    copy = _Copy(queue, [], [], [])
    before = 0
    for part, count in zip(parts, counts, strict=True):
        kept = [at for at in range(count) if matches[before + at]]
        if kept:
            copy.parts.append(subset(part, kept, count))
            copy.counts.append(len(kept))
            copy.positions.extend(before + at for at in kept)
        before += count
    return copy


def _merge_by_queue(copies: list[_Copy]) -> Iterable[_Copy]:
    """Merge the copies that go to the same queue.

    That happens if both a partitioned queue and one of its partitions are subscribed.
    """
    found: dict[int, _Copy] = {}
    for copy in copies:
        merged = found.setdefault(copy.queue.number, _Copy(copy.queue, [], [], []))
        merged.parts.extend(copy.parts)
        merged.counts.extend(copy.counts)
    return found.values()


def _store(
    state: State, meta: Meta, command: Publish, topic: str, copies: list[_Copy], count: int, is_from_producer: bool
) -> tuple[Published | Refused, list[Effect]]:
    scopes: dict[int, dedup_scopes.TwoScopes] = {}
    for index, copy in enumerate(copies):
        if copy.second_scope is not None:
            scopes[index] = dedup_scopes.TwoScopes(state, meta, topic, copy.queue, copy.second_scope)
            copies[index] = copy._replace(parts=list(map(scopes[index].apply, copy.parts)))
    for merged in _merge_by_queue(copies):
        refused = check_new_messages(state, meta, merged.queue, merged.parts, merged.counts, is_from_producer)
        if refused is not None:
            return Refused(refused.reason, refused.detail, merged.queue.key), []
    stored = [0] * count
    duplicates = [0] * count
    effects: list[Effect] = []
    for index, copy in enumerate(copies):
        ready = copy.queue.leasable
        reply = store(state, meta, copy.queue, copy.parts, copy.counts)
        if index in scopes:
            scopes[index].claim(reply)
        is_duplicate = (
            [False] * len(copy.positions)
            if reply.positions is None
            else [duplicate for _, _, duplicate in reply.positions]
        )
        for at, duplicate in zip(copy.positions, is_duplicate, strict=True):
            (duplicates if duplicate else stored)[at] += 1
        if isinstance(command, PublishWithOptions):
            found = dict(zip(copy.positions, reply.messages(), strict=True))
            messages = in_request_order(command.parts, [found.get(at) for at in range(count)])
            apply_options(state, meta, command.options, command.parts, messages)
        effects += ready_effects(state, copy.queue, ready)
    record = state.component(Topics).find(topic)
    assert record is not None, topic
    record.published += count
    state.component(Topics).put(record)
    order = in_request_order(command.parts, list(range(count)))
    return Published([stored[at] for at in order], [duplicates[at] for at in order] if any(duplicates) else []), effects
