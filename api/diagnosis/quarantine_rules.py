"""Diagnostic rules about quarantines, and about messages that still wait in a holding queue after one has ended."""

from typing import Any

from raftq.api.diagnosis.cause_types import Finding, format_count, make_finding
from raftq.api.http import identifiers
from raftq.queues.features.quarantine.quarantines import holding_queue
from raftq.queues.views.view import QuarantineInfo, View


def find_all(view: View) -> list[Finding]:
    return [_quarantined(info) for info in view.quarantines()]


def find_for_queue(view: View, key: str) -> list[Finding]:
    """Return the causes of a queue or a partitioned name."""
    quarantine = view.queue_quarantine(key)
    if quarantine is None:
        return find_for_holding_queue(view, holding_queue(key))
    return [_quarantined(view.describe_quarantine(quarantine))]


def find_for_holding_queue(view: View, key: str) -> list[Finding]:
    """Return a finding if the holding queue has messages, and the quarantine that reported them has ended."""
    count = view.message_count(key)
    target = view.queue_held_for(key)
    if not count or view.queue_quarantine(target) is not None:
        return []
    facts: dict[str, Any] = {"queue": identifiers.queue_name(key), "target": identifiers.queue_name(target)}
    wait = format_count(count, "message waits", "messages wait")
    return [make_finding("held-messages", key, None, wait=wait, waiting=count, **facts)]


def _quarantined(info: QuarantineInfo) -> Finding:
    kind_option = "" if info.kind == "queue" else f"--kind {info.kind} "
    lift = f"`raftq quarantine lift {kind_option}{info.name}` after an upgrade that fixes the defect."
    advice = f"Run {lift}"
    facts: dict[str, Any] = {"wait": ""} if info.kind == "task" else {"wait": "", info.kind: info.name}
    if info.kind == "queue":
        advice = f"Move the messages to a new queue with `raftq move {info.name} --to NEW`. Or run {lift}"
        if not info.messages and not info.held_messages:
            advice = (
                f"There is nothing to move. Point its programs at another queue, and run `raftq queues delete "
                f"{info.name}`. Or run `raftq quarantine lift {info.name}`: if the defect recurs, a new "
                "quarantine begins."
            )
        held = f", and {info.held_messages:,} more in `{info.holding_queue}`" if info.held_messages else ""
        facts["wait"] = f" {format_count(info.messages, 'message waits', 'messages wait')}{held}."
        facts["waiting"] = info.messages + info.held_messages
    return make_finding(
        "quarantined",
        info.key,
        info.since_ms,
        owner=f"{'background task' if info.kind == 'task' else info.kind} `{info.name}`",
        entry=info.entry,
        error=f"{info.error} at {info.place}",
        release=info.release,
        advice=advice,
        **facts,
    )
