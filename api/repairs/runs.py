"""Shared code of replay and undo: a run that enqueues archived messages page by page, one page for each request.

The state of a run is replicated, so any node can take the next step, and the client needs to remember nothing. A step
first saves the bounds of its page, then enqueues the page with a request id made of that state's number, and then saves
the result. Invariant: of two steps that save the same state number, the second continues with the state of the first.
So a page never changes its bounds, and repeating its enqueue returns the first results. Across runs, and across kinds
of repairs, the state machine recognizes each copy by its identity.
"""

import asyncio
import hashlib
import math
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from datetime import UTC, datetime
from typing import Any, Final

import msgspec

from raftq.api.http import identifiers, problems
from raftq.api.http.problems import Problem
from raftq.api.interfaces import Archive
from raftq.api.repairs import queue_copy
from raftq.api.repairs.decisions import TargetMark
from raftq.api.repairs.internal_requests import InternalRequests
from raftq.api.repairs.page_sender import Outgoing, PageSender
from raftq.api.repairs.queue_copy import CopyReport
from raftq.api.repairs.run_schemas import LeftOut, RunRequest
from raftq.api.request import auth
from raftq.api.request.context import RequestContext
from raftq.api.request.proposals import propose
from raftq.api.request.reads import require_queue
from raftq.api.routes.messages.copies import CopyResult
from raftq.queues import commands, replies
from raftq.queues.views.view import View

#: The start of the request ids of undos and replays.
ARCHIVE_RUN: Final = "archive"
#: The kinds of `queue_copy.LEFT_OUT` that count whole messages.
_SKIPPED: Final = (
    "refused",
    "cancelled",
    "replaced",
    "expired",
    "part",
    "body",
    "repeated",
    "gone",
    "duplicate",
    "copy",
    "dead_letter",
    "forgotten",
)
#: The state machine applies a page at once, and also records each copy. More would block the event loop for too long.
_STEP_COPIES_MAX: Final = 400
#: A saved state has at most this many details of each kind, of at most this length.
_DETAILS_MAX = 20
_DETAIL_CHARACTERS_MAX = 300


class Run(msgspec.Struct, kw_only=True):
    """The saved state of a run. It is stored and read by other nodes, so a new field needs a default."""

    number: int
    #: A log index from the start of the run, which makes its request ids unique.
    start_index: int
    #: Everything up to this position is enqueued or skipped.
    cursor: tuple[int, int]
    #: The last position of the page that may or may not be enqueued. None between two pages.
    page_end: tuple[int, int] | None = None
    is_done: bool = False
    report: CopyReport = msgspec.field(default_factory=CopyReport)
    #: None if a node up to 0.9.0 has taken the last step.
    target: TargetMark | None = None
    #: Part of the identities of the run's copies, see `copy_identities`. None if a release up to 0.10.0 began the run.
    salt: str | None = None

    @property
    def may_have_enqueued(self) -> bool:
        return self.report.messages > 0 or self.page_end is not None

    def progress(self, wait_seconds: float) -> dict[str, Any]:
        """Return the fields that the responses of replay and undo share."""
        return {
            "run": self.number,
            "done": self.is_done,
            "wait_seconds": 0.0 if self.is_done else wait_seconds,
            "enqueued": self.report.messages,
            "skipped": sum(self.report.counts.get(kind, 0) for kind in _SKIPPED),
            "left_out": {kind: LeftOut(**fields) for kind, fields in self.report.left_out().items()},
        }


class RunStore[R: Run]:
    """Loads and saves the states of the runs that have one `identity`, and enqueues their pages."""

    def __init__(self, ctx: RequestContext, view: View, kind: type[R], identity: object) -> None:
        self._ctx = ctx
        self._kind = kind
        self.name = hashlib.sha256(msgspec.json.encode([kind.__name__, identity])).hexdigest()[:32]
        self._number, value = view.replay_state(self.name)
        self.latest: R | None = None if value is None else msgspec.msgpack.decode(value, type=kind)

    async def save(self, run: R, *, is_change: bool = False) -> bool:
        """Save the next state. Return False if another request was first: `latest` is then that request's state.

        `is_change`: saving is the purpose of the request, so a later error must not say that nothing was applied.
        """
        for details in run.report.details.values():
            details[:] = [detail[:_DETAIL_CHARACTERS_MAX] for detail in details[:_DETAILS_MAX]]
        self._number += 1
        command = commands.SaveReplayState.numbered(self.name, self._number, msgspec.msgpack.encode(run))
        changed = self._ctx.changed
        reply, _ = await propose(self._ctx, command, replies.ReplayStateSaved, self._ctx.queue)
        self._ctx.changed = changed or (is_change and not reply.repeated)  # a saved state alone changes no queue
        self.latest = msgspec.msgpack.decode(reply.value, type=self._kind)
        return not reply.repeated

    async def enqueue(
        self, run: R, page: Sequence[Outgoing | None], on_result: Callable[[Outgoing, CopyResult], None] | None = None
    ) -> None:
        """Enqueue the page of the latest state, and add the results to the report."""
        await asyncio.sleep(0)  # building the page has taken a while
        sender = PageSender(InternalRequests(self._ctx).enqueue, Problem, run.report, on_result)
        await sender.send(page, f"{ARCHIVE_RUN}-{self.name}-{run.start_index}-{self._number}")


def check_preconditions(ctx: RequestContext, view: View, target: str | None = None) -> Archive:
    """Check the rights, and that a run is possible now. Return the node's archive. Raises Problem 403 or 409."""
    name = ctx.parameters[0]
    archive = ctx.shared.archive
    auth.require(ctx, "read", name)
    auth.require(ctx, "produce", name)
    if archive is None or not archive.enabled:
        detail = "The archive is off, so no message was kept: restore a backup. To keep them, set archive_seconds."
        raise Problem("conflict", detail, reason="archive-off")
    # The usual refusal of a quarantined queue is temporary, and would make the client wait.
    if view.queue_quarantine(identifiers.queue_key(target or name, "to")) is not None:
        detail = (
            f"{target or name} is quarantined, and takes no messages: lift the quarantine or delete the queue first."
        )
        raise Problem("conflict", detail, reason="quarantined")
    return archive


def page_messages_max(ctx: RequestContext, request: RunRequest) -> int:
    per_second = math.ceil(request.messages_per_second or 1e9)
    return min(_STEP_COPIES_MAX, queue_copy.PAGE_MESSAGES, ctx.node.limits.batch_messages, per_second)


def pause_seconds(request: RunRequest, enqueued: int) -> float:
    return 0.0 if request.messages_per_second is None else enqueued / request.messages_per_second


def count_fitting(ctx: RequestContext, page: Iterable[Outgoing | None]) -> int:
    """Return how many of the first messages fit into the limits of their queues. None is a skipped message.

    Raises Problem 429 if the first does not fit, and 404 if the queue does not exist.
    """
    view = ctx.node.replica.stale()
    count = 0
    messages = Counter[str]()
    sizes = Counter[str]()
    for item in page:
        if item is not None:
            key = identifiers.queue_key(item.queue)
            if key not in messages:
                info = require_queue(view, key)
                settings = info.settings
                messages[key] = (settings.max_messages or 1 << 62) - info.ready - info.leased - info.delayed
                sizes[key] = (settings.max_bytes or 1 << 62) - info.bytes
            messages[key] -= 1
            sizes[key] -= item.size + (0 if ctx.token is None else len(ctx.token.name.encode()) + 16)
            is_full = min(messages[key], sizes[key]) < 0
            if is_full and not view.has_copy(key, bytes.fromhex(item.fields["identity"])):
                if count:
                    break
                limit = "max_messages" if messages[key] < 0 else "max_bytes"
                raise problems.from_refusal("full", f"the next message would exceed {limit}", key)
        count += 1
    return count


def time_text(wall_ms: int) -> str:
    return f"{datetime.fromtimestamp(wall_ms // 1000, UTC):%Y-%m-%d %H:%M:%S} UTC"


def incomplete(detail: str) -> Problem:
    advice = "If nodes are down, start them. To go on without these messages, add --partial (in the API, `partial`)."
    return Problem("conflict", f"{detail}. {advice}", reason="archive-gap")
