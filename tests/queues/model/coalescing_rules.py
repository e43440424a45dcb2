"""Rules about coalesced enqueues. The model applies them one by one, so these compare the two ways."""

from __future__ import annotations

from typing import Any

from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, rule

from raftq.queues import message_format
from raftq.queues.commands import Attempt, CheckAttempts, Enqueue, EnqueuePart, EnqueueSingles, RequestKey
from raftq.replication.commands import SetVersion
from tests.queues.model.strategies import IDS, QUEUES, small

#: (group key, dedup id, request id) of one request.
_REQUESTS = st.tuples(st.sampled_from([b"", b"a", b"b"]), IDS, st.sampled_from(["", "", "x", "zé", *"12345678"]))


class CoalescingRules(RuleBasedStateMachine):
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
