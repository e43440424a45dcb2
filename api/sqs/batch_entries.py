"""Helpers for SQS batch operations, which carry up to ten entries in one request and report an outcome for each."""

import re
from collections.abc import Callable, Iterable, Sequence
from typing import Final

from raftq.api.reference_cycles import drop_tracebacks
from raftq.api.sqs.errors import SqsError
from raftq.api.sqs.shapes import BatchResultErrorEntry, Entry

_ENTRIES_MAX: Final = 10
_ID: Final = re.compile("[A-Za-z0-9_-]{1,80}")


def check_entries[E: Entry](entries: Sequence[E], kind: type[E]) -> None:
    """Check the number of entries and their ids. Raises SqsError, which refuses the whole request."""
    if not entries:
        raise SqsError("EmptyBatchRequest", f"There should be at least one {kind.__name__} in the request.")
    if len(entries) > _ENTRIES_MAX:
        detail = f"Maximum number of entries per request are {_ENTRIES_MAX}. You have sent {len(entries)}."
        raise SqsError("TooManyEntriesInBatchRequest", detail)
    seen: set[str] = set()
    for entry in entries:
        if not _ID.fullmatch(entry.Id):
            detail = "A batch entry id can only contain alphanumeric characters, hyphens and underscores. It can be at "
            raise SqsError("InvalidBatchEntryId", f"{detail}most 80 letters long.")
        if entry.Id in seen:
            raise SqsError("BatchEntryIdsNotDistinct", f"Id {entry.Id} repeated.")
        seen.add(entry.Id)


def prepare_entries[E: Entry, T](
    entries: Iterable[E], prepare: Callable[[E], T]
) -> tuple[list[tuple[str, T]], list[tuple[str, SqsError]]]:
    """Call `prepare` on each entry.

    Return (id, result) for the entries that succeeded, and (id, error) for the entries that raised SqsError.
    """
    prepared = []
    failed = []
    for entry in entries:
        try:
            prepared.append((entry.Id, prepare(entry)))
        except SqsError as error:
            drop_tracebacks(error)
            failed.append((entry.Id, error))
    return prepared, failed


def error_entries(failed: Iterable[tuple[str, SqsError]]) -> list[BatchResultErrorEntry] | None:
    """Return the `Failed` list of a batch response, or None if no entry failed."""
    return [
        BatchResultErrorEntry(entry_id, error.is_sender_fault, error.code, error.message) for entry_id, error in failed
    ] or None
