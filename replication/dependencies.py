"""The clocks, random numbers, writers and connections that a replica uses.

The simulator (`raftq.chaos.simulation`) passes its own, so the same `RaftReplica` runs there unchanged.
"""

from __future__ import annotations

import random
import time
from collections.abc import Callable
from functools import partial
from typing import NamedTuple

from raftq.replication.network.peers import Peers
from raftq.storage import checkpoint
from raftq.storage.checkpoint import Checkpoint
from raftq.storage.environment import Environment
from raftq.storage.log_format import Record
from raftq.storage.writer_thread import Writer


def _log_writer(environment: Environment) -> Writer[Record]:
    return Writer(environment.folder, environment.log.append, "raftq-log")


def _table_writer(environment: Environment) -> Writer[Checkpoint]:
    return Writer(environment.folder, partial(checkpoint.write, environment), "raftq-tables")


class Dependencies(NamedTuple):
    #: Monotonic seconds.
    monotonic: Callable[[], float] = time.monotonic
    #: Seconds since 1970.
    wall: Callable[[], float] = time.time
    #: Random numbers in [0, 1).
    rand: Callable[[], float] = random.random
    #: Two writers, because the log must never wait for a checkpoint.
    log_writer: Callable[[Environment], Writer[Record]] = _log_writer
    table_writer: Callable[[Environment], Writer[Checkpoint]] = _table_writer
    #: Called with the arguments of `Peers`.
    peers: Callable[..., Peers] = Peers


REAL = Dependencies()
