"""Caches the terms of log entries that are only on disk.

Each heartbeat to a lagging follower carries the term of an old entry, and the record of that entry can have megabytes.
Terms never decrease along the log, so all entries between two entries of one term have that term too.
"""

from bisect import bisect_right
from operator import itemgetter


class TermCache:
    def __init__(self) -> None:
        #: Term -> the indexes that are known to have it.
        self._spans: dict[int, range] = {}

    def get(self, index: int) -> int | None:
        for term, span in self._spans.items():
            if index in span:
                return term
        return None

    def add(self, entries: list[tuple[bytes, int, int]]) -> None:
        """Record the terms of consecutive entries of the log."""
        start = 0
        while start < len(entries):
            _, first, term = entries[start]
            end = bisect_right(entries, term, start, key=itemgetter(2))

            added = range(first, first + end - start)
            known = self._spans.get(term, added)
            self._spans[term] = range(min(known.start, added.start), max(known.stop, added.stop))
            start = end

    def retain(self, first: int, last: int) -> None:
        """Forget the entries before `first` and after `last`, which have left the log."""
        clipped = {term: range(max(span.start, first), min(span.stop, last + 1)) for term, span in self._spans.items()}
        self._spans = {term: span for term, span in clipped.items() if span}
