"""The types that define a workload: client scripts, and the operations that they perform.

A script is a generator: it yields operations (`Op`) and pauses (`Sleep`), and receives the result of each. It uses no
cluster, clock or network, and takes all random choices from the given `Random`.
"""

import random
from collections.abc import Callable, Generator, Iterator, Mapping
from typing import Any, Final

import msgspec

from raftq.chaos.history import Outcome

#: Name of the client with which a nemesis uses a queue of its own. It is no part of the workload.
VICTIM: Final = "victim"


class Op(msgspec.Struct):
    """An operation of a client, as the history records it."""

    op: str
    queue: str
    given: dict[str, Any] = {}
    #: Node to send the request to, even if it is not the leader. None: the client chooses.
    node: str | None = None
    #: If the operation takes longer than this, the client simulates a crash, and a new client replaces it.
    dies_seconds: float | None = None


class Sleep(msgspec.Struct):
    seconds: float


class OpResult(msgspec.Struct):
    #: "unknown" means that the client crashed, or that no response arrived.
    outcome: Outcome
    got: dict[str, Any] = {}

    @property
    def messages(self) -> list[dict[str, Any]]:
        """Return the leased messages."""
        messages: list[dict[str, Any]] = self.got.get("messages", [])
        return messages


Steps = Generator[Op | Sleep, OpResult]
#: What one client does. It is called with the client's unique name and its random number generator.
Script = Callable[[str, random.Random], Steps]


class Workload(msgspec.Struct, frozen=True, kw_only=True):
    summary: str
    #: Queue -> settings. At the end of a run, the queues are drained in this order, repeatedly until all are empty.
    queues: Mapping[str, Mapping[str, Any]]
    #: The implicit dead-letter queues, which the cluster creates with their first message. They are drained too.
    implicit_queues: tuple[str, ...] = ()
    #: The dead-letter queues that are drained by redrives. An ack there would leave a stopped group stopped.
    redriven_queues: tuple[str, ...] = ()
    #: Prefix of the clients' names -> (number of such clients, the generator function that each of them runs).
    clients: Mapping[str, tuple[int, Script]]
    #: `first`: operations that run before the clients start. `last`: operations that run after they have stopped.
    first: tuple[Op, ...] = ()
    last: tuple[Op, ...] = ()
    #: The queues of `chaos/programs.py`, which runs if there are any. They are created and deleted, but not drained.
    program_queues: tuple[str, ...] = ()
    #: Like `program_queues`, but the programs create them.
    unprepared_queues: tuple[str, ...] = ()


def unique_keys(client: str) -> Iterator[str]:
    """Yield unique message keys: the client's name and a counter."""
    number = 0
    while True:
        number += 1
        yield f"{client}-{number}"
