"""Chooses the node for a request from what the client knows about each node.

This module performs no I/O, reads no clock, and changes nothing. `Discovery` keeps the `NodeTable` up to date.
"""

import math
from collections.abc import Container
from dataclasses import dataclass, field
from typing import Literal, NamedTuple

#: When many concurrent requests are spread over the nodes of a cluster of at least this size, the leader is left out.
#: It is busy enough with the commands that followers forward. `make bench NAME=nodes` measures this threshold.
MANY_NODES = 5
#: How long the round robin skips a node after a request to it has failed.
_AVOID_SECONDS = 10.0


@dataclass(slots=True)
class NodeRecord:
    """What the client has seen at one URL."""

    #: Who has last responded. Another server counts only while the client knows no member.
    responder: Literal["node", "another server"] | None = None
    #: A connection has failed, and nothing has responded since.
    is_unreachable: bool = False
    #: The event loop time of the last failure.
    failed_at: float = -math.inf


class Records(dict[str, NodeRecord]):
    """URL -> record. Reading an unknown URL stores nothing, so any thread may read."""

    def __missing__(self, _url: str) -> NodeRecord:
        return NodeRecord()


class LeaderTimeout(NamedTuple):
    """The last time that an attempt at the leader has timed out. Times are event loop times."""

    url: str | None = None
    at: float = -math.inf
    bypass_until: float = -math.inf


@dataclass(slots=True)
class NodeTable:
    #: The URLs that the program has given.
    seeds: list[str]
    #: The URLs that the nodes advertise.
    members: list[str] = field(default_factory=list)
    #: A redirect can add a URL that is neither a seed nor a member.
    records: Records = field(default_factory=Records)
    leader: str | None = None
    timeout: LeaderTimeout = field(default_factory=LeaderTimeout)
    #: The URL of that timeout, while it gets no request that another node can forward.
    bypassed: str | None = None

    def urls(self) -> list[str]:
        return list(dict.fromkeys([*self.members, *self.seeds]))


#: The URL of a node, and the position of the round robin for the next choice.
Choice = tuple[str, int]


def choose(table: NodeTable, turn: int, now: float, *, spread: bool) -> Choice:
    """Return the node for a request. With `spread`, balance over the nodes instead of preferring the leader."""
    if forwarders := _forwarders(table):
        preferred = forwarders
    elif spread and table.members and not _may_miss_leader(table):
        preferred = _load_sharers(table)
    elif table.leader is None:  # advertised URLs may be unreachable for this client
        preferred = _responders(table)
    else:
        return table.leader, turn
    return next_in_turn(table, turn, now, preferred)


def next_in_turn(table: NodeTable, turn: int, now: float, preferred: Container[str] = ()) -> Choice:
    """Return the next node of the round robin. Each of these rules gives way if it leaves no node:

    1. Skip the unreachable nodes.
    2. Skip the nodes that have failed recently.
    3. Take a `preferred` node.
    """
    urls = table.urls()
    reachable = [url for url in urls if not table.records[url].is_unreachable] or urls
    first = [url for url in reachable if url in preferred] or reachable
    turn = (turn + 1) % len(first)

    for url in (*first[turn:], *first[:turn], *reachable):
        if table.records[url].failed_at <= now - _AVOID_SECONDS:
            return url, turn
    return first[turn], turn


def needs_forwarding(table: NodeTable) -> bool:
    """Return whether nodes must forward requests, since a redirect may lead to a leader that the client cannot use."""
    return _may_miss_leader(table) or bool(_forwarders(table))


def _may_miss_leader(table: NodeTable) -> bool:
    return table.leader is None and any(record.is_unreachable for record in table.records.values())


def _forwarders(table: NodeTable) -> list[str]:
    """Return the nodes that take the requests for a bypassed leader: those that have not failed since its timeout."""
    if table.bypassed is None or table.leader not in (None, table.bypassed):
        return []

    others = [url for url in table.urls() if url != table.bypassed]
    return [url for url in others if _has_worked_since(table.records[url], table.timeout.at)]


def _has_worked_since(record: NodeRecord, since: float) -> bool:
    return record.responder is not None and not record.is_unreachable and record.failed_at < since


def _load_sharers(table: NodeTable) -> list[str]:
    reachable = [url for url in table.members if not table.records[url].is_unreachable]
    if len(reachable) < MANY_NODES:
        return reachable
    return [url for url in reachable if url != table.leader]


def _responders(table: NodeTable) -> list[str]:
    """Return the URLs at which a node has responded, or else any server: a proxy may refuse only the probes."""
    nodes = [url for url, record in table.records.items() if record.responder == "node"]
    return nodes or [url for url, record in table.records.items() if record.responder is not None]
