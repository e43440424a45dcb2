"""Stores the jump of the clocks that cluster time has not followed (`raft.clock_jump`) in the log's named values."""

from collections.abc import Callable, Mapping
from functools import partial

from raftq.replication.raft.clock_jump import ClockJump
from raftq.replication.raft.metadata_keys import CLOCK_JUMP
from raftq.replication.registry import StoredState
from raftq.storage.database import from_u64, u64
from raftq.storage.log_format import Record


class StoredClockJump(StoredState):
    def __init__(self, named: Mapping[str, bytes], monotonic: Callable[[], float]) -> None:
        self.jump = ClockJump(monotonic, from_u64(named.get(CLOCK_JUMP) or u64(0)), partial(self.save, now=True))

    def add_to(self, record: Record) -> None:
        record.named[CLOCK_JUMP] = u64(self.jump.ms)
