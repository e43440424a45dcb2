"""Rules about the commands that concurrent requests share, and about the retries of those requests."""

from typing import Any

from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, precondition, rule

from raftq.queues import message_format, versions
from raftq.queues.commands import (
    Ack,
    AckSingles,
    Attempt,
    CheckAttempts,
    DeliveredMessage,
    Enqueue,
    EnqueuePart,
    EnqueueSingles,
    Lease,
    LeaseSingles,
    RequestKey,
    Slots,
)
from raftq.queues.repeated_requests import sdk_request_id
from raftq.queues.replies import SinglesLeased
from raftq.replication.commands import SetVersion
from tests.queues.model.strategies import IDS, QUEUES, small

#: (group key, dedup id, request id) of one request.
_REQUESTS = st.tuples(st.sampled_from([b"", b"a", b"b"]), IDS, st.sampled_from(["", "", "x", "zé", *"12345678"]))


class CoalescingRules(RuleBasedStateMachine):
    @rule(
        queue=QUEUES,
        calls=st.lists(st.tuples(st.sampled_from("ab"), st.integers(0, 3), st.booleans()), min_size=2, max_size=6),
        keep_ms=st.sampled_from([1_000, 60_000, 900_000]),
    )
    def forked_sdks_send_with_one_id(self: Any, queue: str, calls: Any, keep_ms: int) -> None:
        self.do(SetVersion(versions.SDK_REQUESTS))
        for content, attempt, is_shared in calls:
            name, parts = sdk_request_id("x", content, attempt), small(b"sent")
            alone = Enqueue(queue, parts, RequestKey(name, keep_ms))
            self.do(EnqueueSingles(queue, parts[0], [name], keep_ms) if is_shared else alone)

    @rule(attempts=st.lists(st.builds(Attempt, st.sampled_from([0, 0, 0, 1]), st.integers(0, 1), st.integers(0, 2))))
    def attempts_are_checked_together_and_alone(self: Any, attempts: list[Attempt]) -> None:
        self.do(SetVersion(CheckAttempts.since))
        self.do(CheckAttempts(attempts[:3]))
        for attempt in attempts[:3]:
            self.do(CheckAttempts([attempt]))

    @rule(
        queue=QUEUES,
        requests=st.lists(_REQUESTS, min_size=1, max_size=5),
        priority=st.sampled_from([0, 0, 9]),
        delay_ms=st.sampled_from([None, None, 0, 500]),
        has_dedup_ids=st.booleans(),
        keep_ms=st.sampled_from([1_000, 60_000, 900_000]),
    )
    def singles_are_enqueued_and_retried(
        self: Any, queue: str, requests: Any, priority: int, delay_ms: int | None, has_dedup_ids: bool, keep_ms: int
    ) -> None:
        groups, dedup_ids, ids = map(list, zip(*requests, strict=True))
        blob = message_format.pack([message_format.pack_message(b"1", group=group) for group in groups])
        part = EnqueuePart(priority, delay_ms, blob, dedup_ids=dedup_ids if has_dedup_ids else None)
        self.do(SetVersion(EnqueueSingles.since))
        self.do(Enqueue(queue, small(b"before")))
        for _ in range(2):
            self.do(EnqueueSingles(queue, part, ids, keep_ms))
        for request_id in filter(None, ids):
            self.do(Enqueue(queue, small(b"retry"), RequestKey(request_id, keep_ms)))

    @rule(
        queue=QUEUES,
        ids=st.lists(st.sampled_from(["", "", "x", "zé", *"12345678"]), min_size=1, max_size=5),
        enqueued=st.integers(0, 4),
        lease_ms=st.sampled_from([None, 100, 60_000]),
        bytes_max=st.sampled_from([1, 8 << 20, 8 << 20]),
        keep_ms=st.sampled_from([1_000, 60_000, 900_000]),
        is_retried=st.booleans(),
    )
    def singles_are_leased(
        self: Any,
        queue: str,
        ids: list[str],
        enqueued: int,
        lease_ms: Any,
        bytes_max: int,
        keep_ms: int,
        is_retried: bool,
    ) -> None:
        self.do(SetVersion(LeaseSingles.since))
        if enqueued:
            self.do(Enqueue(queue, small(b"job", enqueued)))
        workers = [f"worker {at}" for at in range(len(ids))]
        command = LeaseSingles(queue, len(ids), lease_ms, None, bytes_max, False, None, False, ids, keep_ms, workers)
        for _ in range(1 + is_retried):
            reply = self.do(command)
            for lease in reply.replies if isinstance(reply, SinglesLeased) else ():
                [taken] = lease.ranges
                self.leases.append((queue, lease.queue_number, lease.lease_id, 1))
                self.delivered[lease.lease_id] = [DeliveredMessage(taken.priority, taken.first, taken.deliveries)]
        for request_id in filter(None, ids if is_retried else ()):
            self.do(Lease(queue, 1, request=RequestKey(request_id, keep_ms)))

    @precondition(lambda self: self.leases)
    @rule(
        requests=st.lists(
            st.tuples(st.integers(1, 6), st.sampled_from([0, 0, 0, 1]), st.sampled_from(["", *"12345678"])),
            min_size=1,
            max_size=5,
        ),
        keep_ms=st.sampled_from([1_000, 60_000, 900_000]),
    )
    def singles_are_acked_and_retried(self: Any, requests: Any, keep_ms: int) -> None:
        queue, number, _, _ = self.leases[-1]
        receipts = [Slots(self.leases[-back:][0][2], [slot]) for back, slot, _ in requests]
        ids = [request_id for _, _, request_id in requests]
        self.do(SetVersion(AckSingles.since))
        for _ in range(2):
            self.do(AckSingles(queue, number, receipts, None, ids, keep_ms))
        for receipt, request_id in zip(receipts, ids, strict=True):
            self.do(Ack(queue, number, [receipt], RequestKey(request_id, keep_ms) if request_id else None))
