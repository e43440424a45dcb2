"""Records when each job started, and how often, in a file that the worker and the producer map into memory.

A record needs no system call, so it adds little to an empty job, and the same in each system.
"""

import mmap
import time
from pathlib import Path
from typing import Final

from raftq.bench.connection import BenchmarkError

#: The file has a double for the start time of each job, followed by a byte for the number of starts of each job.
_TIME_BYTES: Final = 8
_JOB_BYTES: Final = _TIME_BYTES + 1


class JobStarts:
    """The records of the jobs, which are numbered from 0."""

    def __init__(self, path: Path) -> None:
        with path.open("r+b") as file:
            content = memoryview(mmap.mmap(file.fileno(), 0))
        boundary = len(content) // _JOB_BYTES * _TIME_BYTES
        self._times = content[:boundary].cast("d")
        self._counts = content[boundary:]

    @classmethod
    def create(cls, path: Path, jobs_max: int) -> JobStarts:
        path.write_bytes(bytes(jobs_max * _JOB_BYTES))
        return cls(path)

    def record(self, number: int) -> None:
        self._times[number] = time.monotonic()
        self._counts[number] += 1

    def started_at(self, number: int) -> float:
        return self._times[number]

    def have_started(self, jobs: int) -> bool:
        """Return whether the first `jobs` jobs have all started."""
        return 0 not in self._counts[:jobs].tobytes()

    def check_each_ran_once(self, jobs: int) -> None:
        for number, count in enumerate(self._counts[:jobs]):
            if count != 1:
                raise BenchmarkError(f"job {number} ran {count} times")
