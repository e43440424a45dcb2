"""The diagnostic rule for a queue that refuses producers because its own dead letters are full.

Such a queue is often empty, and the search over all queues skips empty ones. So that search begins at `QUEUE.dead`.
"""

from collections.abc import Iterable, Iterator
from typing import Final

from msgspec.structs import replace

from raftq.api.diagnosis.cause_types import Finding, make_finding
from raftq.api.http import identifiers
from raftq.queues.views.view import View

SUFFIX: Final = ".dead"
_DEAD_LETTERS_HELP: Final = (
    "They hold back the producers of their queue. Fix the reason, then return or delete them one by one, or by reason."
)


def find_for_sources(view: View, keys: Iterable[str]) -> Iterator[Finding]:
    """keys: the queues that may be held back. A partitioned queue is judged as a whole."""
    for key in keys:
        if (full := view.full_dead_letters(key)) is not None:
            yield make_finding(
                "full-dead-letters",
                key,
                None,
                queue=identifiers.queue_name(key),
                dead=identifiers.queue_name(full.key),
                has=f"{full.bytes:,}",
                most=f"{full.max_bytes:,}",
            )


def find_for_dead_letter_queues(view: View, keys: Iterable[str]) -> Iterator[Finding]:
    """keys: the queues or partitions that may hold back their sources."""
    for key in keys:
        whole_key = view.names(key)[-1]
        gets_dead_letters = key in (whole_key, f"{whole_key}.0")
        if gets_dead_letters and whole_key.endswith(SUFFIX):
            yield from find_for_sources(view, [whole_key.removesuffix(SUFFIX)])


def without_harmful_advice(view: View, findings: Iterable[Finding]) -> Iterator[Finding]:
    """Yield the findings. For a `QUEUE.dead` that holds back its source, they advise no purge and no whole redrive.

    An operator would follow that advice in haste. In a strict queue, a purge loses the job at which a group has
    stopped, and a whole redrive runs the jobs that were skipped.
    """
    for finding in findings:
        has_such_advice = finding.cause.type in ("full", "dead-letters")
        holds_back = has_such_advice and any(find_for_dead_letter_queues(view, [finding.key or ""]))
        if not holds_back:
            yield finding
        elif finding.cause.type == "dead-letters":  # `full-dead-letters` replaces `full`
            cause, redacted = (replace(item, help=_DEAD_LETTERS_HELP) for item in (finding.cause, finding.redacted))
            yield replace(finding, cause=cause, redacted=redacted)
