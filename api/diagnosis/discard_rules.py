"""Diagnostic rules for messages that were discarded, or that were removed long after their retention had ended."""

from collections.abc import Container, Iterator, Sequence
from datetime import UTC, datetime
from typing import Final

from raftq.api.diagnosis.cause_types import Finding, format_count, format_list, format_time, make_finding, shorten
from raftq.api.http import identifiers
from raftq.queues.views.trackers.discards import EPISODE_GAP_MS, QueueDiscards
from raftq.queues.views.trackers.incidents import IncidentReads
from raftq.queues.views.view import View

SHOWN_MS: Final = 86_400_000


def find(view: View, now_ms: int, records: Sequence[tuple[str, QueueDiscards]], *, detailed: bool) -> Iterator[Finding]:
    for key, record in records:
        if view.settings(key) is None or now_ms - record.last_ms >= (SHOWN_MS if detailed else EPISODE_GAP_MS):
            continue
        if not detailed and _has_dead_letter_queue(view, key):
            continue
        late = view.late_discards().get(key)
        if late is not None and late.at_ms == record.since_ms and late.messages == record.count:
            continue  # `find_late` reports the same messages
        expired = record.expired - record.dead_letters
        dead_letters = format_count(record.dead_letters, "dead letter", "dead letters")
        kinds = {
            format_count(record.rejected, "was rejected", "were rejected"): record.rejected,
            f"{record.failed:,} failed too often": record.failed,
            f"{expired:,} expired": expired,
            f"{dead_letters} outlived the queue's retention": record.dead_letters,
        }
        yield make_finding(
            "discarded-jobs",
            key,
            record.since_ms,
            queue=identifiers.queue_name(key),
            messages=format_count(record.count, "message", "messages"),
            since=format_time(record.since_ms, now_ms),
            because="" if record.dead_letters == record.count else ", because it had no `dead_letter_queue`",
            kinds=format_list([text for text, count in kinds.items() if count]),
            of_handler=f", for `{shorten(record.handler)}`," if record.handler else "",
            latest=format_time(record.last_ms, now_ms),
            reason=record.reason or None,
            last=f' after "{shorten(record.reason)}"' if record.reason else "",
            advice=_advice(view, key, record),
        )


def _has_dead_letter_queue(view: View, key: str) -> bool:
    return (settings := view.settings(key)) is not None and settings.dead_letter_queue is not None


def _advice(view: View, key: str, record: QueueDiscards) -> str:
    name = identifiers.queue_name(key)
    mode = view.archive_mode(key).mode
    advice = "The queue now has a dead-letter queue."
    if record.dead_letters == record.count:
        advice = "If their end is intended, no action is needed. Otherwise, redrive sooner, "
        advice += f"or keep them longer with `raftq queues set {name} --retention-seconds SECONDS`."
    elif not _has_dead_letter_queue(view, key):
        advice = f"`raftq queues set {name} --dead-letter-queue {name}.dead` keeps such messages from now on."
    if mode == "off":
        return f"{advice} The queue's archive is off, so the producer must send them again."
    # The filters never change during an incident: other filters would start a second replay, which is refused.
    selection = f"{name} --outcome dropped --outcome expired --since {_timestamp(record.since_ms)}"
    advice += f" While the archive has them, `raftq archive list {selection}` shows them."
    if mode == "no-bodies":
        return f"{advice} It has no bodies, so the producer must send them again."
    advice += f" After you have fixed the reason, `raftq archive replay {selection}` enqueues them again."
    return advice + _way_back(view, key) if record.dead_letters else advice


def _way_back(view: View, key: str) -> str:
    """Say how replayed dead letters reach their queue. They have no origin, so a plain redrive skips them."""
    name = identifiers.queue_name(key)
    if (inheritance := view.inheritance(key)) is not None:
        source = identifiers.queue_name(inheritance.source)
        return f" Then `raftq queues redrive {name} --to {source}` moves all messages of `{name}` to `{source}`."

    return (
        f" The copies wait in `{name}` without their origin, which the archive's list shows. "
        f"Find their ids with `raftq messages peek {name}`, and run `raftq messages redrive {name} ID... --to QUEUE`."
    )


def _timestamp(ms: int) -> str:
    return f"{datetime.fromtimestamp(ms // 1000, UTC):%Y-%m-%dT%H:%M:%SZ}"


def find_late(view: View, now_ms: int, keys: Container[str] | None = None) -> Iterator[Finding]:
    for key, discard in view.late_discards().items():
        if now_ms - discard.at_ms >= SHOWN_MS or (keys is not None and key not in keys) or not view.settings(key):
            continue
        if (record := IncidentReads(view).discards().get(key)) is not None and record.is_celery_queue:
            continue
        name = identifiers.queue_name(key)
        messages = format_count(discard.messages, "message", "messages")
        if discard.dead_letter_queue is None:
            since = _timestamp(discard.at_ms)
            did = f"discarded {messages}"
            advice = f"While the archive has them, `raftq archive replay {name} --outcome expired --since {since}` "
            advice += "enqueues them again."
            if record is not None and record.dead_letters:
                advice += _way_back(view, key)
        else:
            target = identifiers.queue_name(discard.dead_letter_queue)
            did = f"dead-lettered {messages}"
            advice = f"`raftq queues redrive {target} --origin {name}` moves the queue's dead letters back."
        time = format_time(discard.at_ms, now_ms)
        yield make_finding("discarded-messages", key, discard.at_ms, queue=name, time=time, did=did, advice=advice)
