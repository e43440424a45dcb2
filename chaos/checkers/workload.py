"""The steps of clients, as data.

A script is a generator: it yields steps and receives the answer to each. It uses no cluster, clock or network, and
takes all random choices from the given `Random`.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Generator, Iterator, Mapping
from typing import Any

import msgspec

from raftq.chaos.history import Outcome


class Op(msgspec.Struct):
    """An operation of a client, as the history records it."""

    op: str
    queue: str
    given: dict[str, Any] = {}
    #: Node to ask, even if it does not lead. None: the client chooses.
    node: str | None = None
    #: Seconds after which the client dies. Another one replaces it.
    dies_seconds: float | None = None


class Sleep(msgspec.Struct):
    seconds: float


class OpResult(msgspec.Struct):
    #: unknown: the client died, or no answer came.
    outcome: Outcome
    got: dict[str, Any] = {}

    @property
    def messages(self) -> list[dict[str, Any]]:
        """Return the leased messages."""
        messages: list[dict[str, Any]] = self.got.get("messages", [])
        return messages


Steps = Generator[Op | Sleep, OpResult, None]
#: Gets the unique name of its client, and its random numbers.
Script = Callable[[str, random.Random], Steps]


class Workload(msgspec.Struct, frozen=True, kw_only=True):
    summary: str
    #: Queue -> settings. At the end all queues are emptied in this order, repeatedly until nothing is left.
    queues: Mapping[str, Mapping[str, Any]]
    #: Prefix of the clients' names -> number of clients, and their script.
    clients: Mapping[str, tuple[int, Script]]
    #: Operations before the clients begin and after they have ended.
    first: tuple[Op, ...] = ()
    last: tuple[Op, ...] = ()


def unique_keys(client: str) -> Iterator[str]:
    """Yield unique texts."""
    number = 0
    while True:
        number += 1
        yield f"{client}-{number}"
