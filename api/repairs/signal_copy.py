"""Copies the stored signals of a queue page by page, for a restore and an undo."""

from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Any

from raftq.api.repairs.queue_copy import CopyReport
from raftq.queues.features import signal_copies
from raftq.queues.features.signals import SignalCopy

#: Sends signals to `POST /v1/queues/{queue}/signals/copies`, and returns the response.
Send = Callable[[list[dict[str, Any]]], Awaitable[Mapping[str, int]]]


async def send_page(send: Send, signals: Sequence[SignalCopy], start: int, report: CopyReport) -> int:
    """Send signals from the index `start` on, and return the index of the next signal."""
    page = []
    size = 0
    for item in signals[start : start + signal_copies.STEP_SIGNALS_MAX]:
        page.append(_fields(item))
        size += len(item.value)
        if size >= signal_copies.STEP_BYTES_MAX:
            break
    response = await send(page)
    report.signals += response["copied"]
    report.leave_out("signal_value", response["different"])
    report.leave_out("signal", response["refused"])
    return start + response["taken"]


def _fields(copy: SignalCopy) -> dict[str, Any]:
    return {
        "name": copy.name,
        "value_json": copy.value.decode(),
        "expires_at_ms": copy.due_ms,
        "sent_at_ms": copy.sent_ms,
        "delivered": copy.is_delivered,
    }
