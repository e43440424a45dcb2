"""The injectable dependencies of a replica: clocks, random numbers, disk writers and peer connections.

The simulator (`raftq.chaos.simulation`) injects its own, so the same `RaftReplica` runs there unchanged.
"""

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
    #: Returns monotonic time in seconds.
    monotonic: Callable[[], float] = time.monotonic
    #: Returns seconds since the Unix epoch.
    wall: Callable[[], float] = time.time
    #: Returns a random number in [0, 1).
    rand: Callable[[], float] = random.random
    #: The log and the tables have separate writer threads, because a log write must never wait for a checkpoint.
    log_writer: Callable[[Environment], Writer[Record]] = _log_writer
    table_writer: Callable[[Environment], Writer[Checkpoint]] = _table_writer
    #: Creates the network layer. Takes the constructor arguments of `Peers`.
    peers: Callable[..., Peers] = Peers


REAL = Dependencies()
