"""Says what the purge or deletion of a queue does beyond its messages, for the prompt and for the result."""

from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

import msgspec

from raftq.cli.archive.output import format_count
from raftq.cli.common.connection import call_cluster
from raftq.cli.common.suggested_commands import suggest
from raftq.cli.common.table_output import format_seconds
from raftq.client.connection.api_request import ApiRequest
from raftq.client.errors import Forbidden, NotFound, Refused

if TYPE_CHECKING:
    from raftq.client.client import AsyncClient
    from raftq.client.operations.archive import ArchiveSettings
    from raftq.client.stats import Stats

#: How long the node may count before it responds.
_COUNT_SECONDS = 3.0


class _Preview(msgspec.Struct):
    dropped_callbacks: int
    sent_callbacks: int
    parts: int
    returning_parts: int
    finished_batches: int
    complete: bool


@dataclass
class Outlook:
    """Each list of sentences is empty if there is nothing to say."""

    is_empty: bool = False
    has_partitions: bool = False
    workflows: list[str] = field(default_factory=list)
    dead_letters: list[str] = field(default_factory=list)
    undo: str = "It is unknown whether this can be undone."

    def sentences(self, *, deletes_queue: bool) -> list[str]:
        """A purge does nothing to an empty queue or partition, so their results stay."""
        exception = ""
        if self.has_partitions and not deletes_queue:
            exception = ", except in empty partitions"
        elif self.is_empty and not deletes_queue:
            exception = ", unless the queue is still empty"

        results = f"Stored results are erased too{exception}, and no undo returns them."
        return [results, *self.workflows, *self.dead_letters, self.undo]


def read_outlook(queue: str, path: str) -> Outlook:
    """`path` is the queue's path in the API. Raises Fatal."""
    return call_cluster(lambda client: _read(client, queue, path))


async def _read(client: AsyncClient, queue: str, path: str) -> Outlook:
    workflows = await _workflow_sentences(client, path)
    try:
        settings = await client.read(path, dict[str, Any])
        archive = await client.archive_settings(queue)
        stats = await client.stats(queue)
    except Refused:  # the purge itself may still be accepted, or else names the reason
        return Outlook(workflows=workflows)

    dead_letter_queue = settings.get("dead_letter_queue") or settings.get("dead_letters_to")
    return Outlook(
        is_empty=not _message_count(stats),
        has_partitions=bool(settings.get("partitions")),
        workflows=workflows,
        dead_letters=await _dead_letter_sentences(client, dead_letter_queue) if dead_letter_queue else [],
        undo=_undo_sentence(queue, archive, stats["bytes"]),
    )


async def _workflow_sentences(client: AsyncClient, path: str) -> list[str]:
    request = ApiRequest("GET", f"{path}/purge", idempotent=True, wait_seconds=_COUNT_SECONDS)
    try:
        preview = await client._exchange(request, _Preview)
    except Refused:
        return ["The error callbacks and the parts of batches could not be counted."]
    return list(_describe(preview))


def _describe(preview: _Preview) -> Iterator[str]:
    def subject(count: int, noun: str) -> str:
        amount = format_count(count, noun) if preview.complete else f"At least {format_count(count, noun)}"
        return f"{amount} {'is' if count == 1 else 'are'}"

    if preview.dropped_callbacks:
        yield f"{subject(preview.dropped_callbacks, 'error callback')} dropped, and not sent."
    if preview.sent_callbacks:
        yield f"{subject(preview.sent_callbacks, 'error callback')} sent. An undo skips the jobs that send one."
    if skipped := preview.parts - preview.returning_parts:
        yield (
            f"{subject(skipped, 'message')} counted as lost by a batch. "
            "An undo skips such parts, and the chains that lead to them."
        )
    if preview.returning_parts:
        yield (
            f"{subject(preview.returning_parts, 'part')} counted as lost by a batch. "
            "An undo returns such dead letters with their later steps, but not into their batches."
        )
    if count := preview.finished_batches:
        finish = "1 batch finishes, and sends the" if count == 1 else f"{count:,} batches finish, and send the"
        bound = "" if preview.complete else "At least "
        yield f"{bound}{finish} follow-ups that need no success, such as error callbacks. No undo reopens a batch."
    if not preview.complete:
        yield "Not all error callbacks and parts of batches could be counted."


async def _dead_letter_sentences(client: AsyncClient, queue: str) -> list[str]:
    try:
        count = _message_count(await client.stats(queue))
    except NotFound:  # the first dead letter creates the queue
        return []
    except Forbidden:
        return [f"Any dead letters remain in {queue}, which this token may not read."]
    except Refused:
        return [f"Any dead letters remain in {queue}."]
    return [f"{format_count(count, 'dead letter')} {'remains' if count == 1 else 'remain'} in {queue}."]


def _message_count(stats: Stats) -> int:
    return stats["ready"] + stats["delayed"] + stats["leased"]


def _undo_sentence(queue: str, archive: ArchiveSettings, size: int) -> str:
    if not archive.enabled:
        return "This cannot be undone, because the archive is off."
    if archive.mode != "on":
        return f"This cannot be undone, because the archive of {queue} is set to {archive.mode}."
    if size > archive.purge_bytes_max:
        return "This cannot be undone, because the queue is too large for the archive or for the free disk space."

    promise = f"For {format_seconds(archive.keep_seconds)}, {suggest('queues undelete', queue)} can undo this"
    if archive.spare_purge_bytes is not None and size > archive.spare_purge_bytes:
        promise += ", but it may push earlier purges out of the archive, which then cannot be undone."
    else:
        promise += ", unless later purges fill the archive."
    if archive.may_withhold_dead_letters:
        promise += " The undo cannot bring back dead letters from a queue whose archive is set to no-bodies or off."
    return promise
