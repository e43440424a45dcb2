"""`ProgressReads`: samples the progress that workers have stored with the messages of a queue."""

from itertools import chain, islice

from raftq.queues import keys
from raftq.queues.features.results import JOB, decode_job
from raftq.queues.reads import Reads


class ProgressReads(Reads):
    __slots__ = ()

    def progress_sample(self, key: str, limit: int) -> dict[tuple[int, int], bytes]:
        """Return (priority, sequence number) -> progress, for the first and the last `limit` messages with a record."""
        number = self.number_of(key)
        bounds = [*keys.priority_bounds(JOB, number, 0), *keys.priority_bounds(JOB, number, keys.PRIORITY_MAX)]

        first = list(islice(self._state.txn.scan(min(bounds), max(bounds)), limit))
        last = islice(self._state.txn.scan(min(bounds), max(bounds), reverse=True), limit if len(first) == limit else 0)
        return {keys.position_of(position): decode_job(value).progress for position, value in chain(first, last)}
