"""The diagnostic rule for jobs that workers leave to another release of their program, as after a rollback."""

from collections.abc import Iterator
from contextlib import suppress
from itertools import islice
from typing import Final

import msgspec

from raftq.api.diagnosis.cause_types import Finding, format_list, make_finding, shorten
from raftq.api.http import identifiers
from raftq.queues.views.view import View
from raftq.requests import UNFIT_KEY, UnfitWait

_RECORDS_MAX: Final = 100
#: Each lookup may read a large message.
_LOOKUPS_MAX: Final = 10
_KINDS_MAX: Final = 5
#: A shorter wait may be part of an ordinary deployment.
_STUCK_MS: Final = 600_000


class _Progress(msgspec.Struct):
    wait: UnfitWait = msgspec.field(name=UNFIT_KEY)


def find(view: View, key: str, now_ms: int) -> Finding | None:
    """Call this for queues that have delayed messages."""
    if view.settings(key) is None:  # the queue was deleted during the search
        return None

    waits: dict[str, UnfitWait] = {}
    candidates = ((position, wait) for position, wait in _stored_waits(view, key) if wait.kind not in waits)
    for position, wait in islice(candidates, _LOOKUPS_MAX):
        message, _ = view.search(key, *position)
        if message is not None and message.deliveries == wait.last_delivery:  # a later worker may have run the job
            waits[wait.kind] = wait
    if not waits:
        return None

    oldest = min(waits.values(), key=lambda wait: wait.since_ms)
    since_ms = min(max(oldest.since_ms, 0), now_ms)  # it comes from a worker's clock
    whole = view.names(key)[-1]
    return make_finding(
        "unfit-jobs",
        key,
        since_ms,
        level="stuck" if now_ms - since_ms >= _STUCK_MS else "look",
        queue=identifiers.queue_name(key),
        partitioned_queue=None if whole == key else identifiers.queue_name(whole),
        names=format_list([f"`{shorten(kind)}`" for kind in sorted(waits)[:_KINDS_MAX]]),
    )


def _stored_waits(view: View, key: str) -> Iterator[tuple[tuple[int, int], UnfitWait]]:
    queue_number = view.number_of(key)
    for position, progress in view.progress_sample(key, _RECORDS_MAX).items():
        if UNFIT_KEY.encode() not in progress or view.state_of((queue_number, *position)) != "delayed":
            continue
        with suppress(msgspec.DecodeError):
            wait = msgspec.json.decode(progress, type=_Progress).wait
            if wait.id == identifiers.message_id(queue_number, *position):  # a moved message keeps its progress
                yield position, wait
