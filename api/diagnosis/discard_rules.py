"""The diagnostic rule for messages that were discarded long after their retention had ended."""

from __future__ import annotations

from collections.abc import Container, Iterator
from datetime import UTC, datetime
from typing import Final

from raftq.api.diagnosis.cause_types import Finding, format_count, format_time, make_finding
from raftq.api.http import identifiers
from raftq.queues.views.view import View

SHOWN_MS: Final = 86_400_000


def find(view: View, now_ms: int, keys: Container[str] | None = None) -> Iterator[Finding]:
    for key, discard in view.late_discards().items():
        if now_ms - discard.at_ms >= SHOWN_MS or (keys is not None and key not in keys) or not view.settings(key):
            continue
        name, messages = identifiers.queue_name(key), format_count(discard.messages, "message", "messages")
        if discard.dead_letter_queue is None:
            since = f"{datetime.fromtimestamp(discard.at_ms // 1000, UTC):%Y-%m-%dT%H:%M:%SZ}"
            did = f"discarded {messages}"
            advice = f"While the archive has them, `raftq archive replay {name} --outcome expired --since {since}` "
            advice += "enqueues them again."
        else:
            target = identifiers.queue_name(discard.dead_letter_queue)
            did = f"dead-lettered {messages}"
            advice = f"`raftq queues redrive {target} --origin {name}` moves the queue's dead letters back."
        time = format_time(discard.at_ms, now_ms)
        yield make_finding("discarded-messages", key, discard.at_ms, queue=name, time=time, did=did, advice=advice)
