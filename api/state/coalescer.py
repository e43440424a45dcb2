"""Proposes the single enqueues, leases or acks of concurrent requests as one command. See `shared_commands`.

Each request is authorized, admitted, validated and counted by itself, and builds its own command. Only the proposal
is shared. Concurrent commands gather for one iteration of the event loop. While several similar commands are in flight,
later ones gather until the next of those has its outcome: the log would not take them much earlier.

Invariant: a request gets a reply of the shared command, or its unknown outcome. In every other case, the shared command
has had no effect for the request, whose own command is proposed. So a refusal always describes the request itself.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Hashable
from functools import partial
from typing import Any, Final

from raftq.api.interfaces import Node
from raftq.api.state.shared_commands import Kind
from raftq.queues import message_format
from raftq.queues.commands import Guarded
from raftq.queues.features.tokens import TokenRecord
from raftq.replication.replica import Committed, OutcomeUnknown, ReplicaError

#: Keeps the work of one command far below that of a full log entry.
_REQUESTS_MAX: Final = 256
#: A group waits only if this many similar requests are in flight, and at most this long.
_CROWD: Final = 4
_WAIT_SECONDS_MAX = 0.01
#: It takes this many iterations of the event loop to write a response, read the next request, and handle it.
_IDLE_ITERATIONS: Final = 3
#: A group of one request costs more than no group. After this many of them in a row, a new group opens only for a
#: request that resembles the previous request.
_LONE_GROUPS_MAX: Final = 8


class _Group:
    """Commands that differ only in their message, dedup id, worker, receipt and request id."""

    __slots__ = ("bytes", "clients", "commands", "deadline", "futures", "key", "proposals", "timer", "tokens")

    #: Proposes the group when it has gathered for long enough.
    timer: asyncio.Handle

    def __init__(self, key: Hashable, deadline: float) -> None:
        self.key = key
        #: Event loop time after which the group waits for nothing.
        self.deadline = deadline
        self.commands: list[Any] = []
        #: Each command as its request would propose it alone.
        self.proposals: list[Any] = []
        self.clients: list[str] = []
        self.tokens: list[TokenRecord | None] = []
        self.futures: list[asyncio.Future[Committed]] = []
        self.bytes = 0

    def shared_client(self) -> str:
        """Return the name under which the command takes its turn, since the leader serves clients round robin.

        A command of several clients must not wait behind the backlog of one of them, or of another queue.
        """
        return self.clients[0] if len(set(self.clients)) == 1 else f"* {self.commands[0].queue}"

    def shared_command(self, kind: Kind) -> Any:
        first, ids = self.commands[0], [command.request.id if command.request else "" for command in self.commands]
        shared = kind.join(self.commands, ids, first.request.keep_ms if first.request else 0)
        attempts = [proposal.attempts[0] for proposal in self.proposals if type(proposal) is Guarded]
        return Guarded(attempts, shared) if attempts else shared


class Coalescer:
    """Coalesces the commands of one type."""

    def __init__(self, node: Node, kind: Kind, knows_revocations: Callable[[], bool]) -> None:
        """`knows_revocations` returns whether this node leads, and has applied the entries of earlier terms."""
        self._node, self._kind, self._loop = node, kind, asyncio.get_running_loop()
        self._knows_revocations = knows_revocations
        #: By the key of similar commands: the group that is gathering, and the number of requests in proposed groups.
        self._groups: dict[Hashable, _Group] = {}
        self._in_flight: Counter[Hashable] = Counter()
        #: The outcome of the latest command. If it is pending, the next command is concurrent with that one.
        self._latest: asyncio.Future[Committed] | None = None
        #: True if the latest group had several requests. Their clients tend to send their next requests together too.
        self._is_crowded = False
        self._lone_groups = 0
        self._previous_key: Hashable = None
        #: Number of requests that a shared command has served.
        self.coalesced = 0

    def propose(self, proposal: Any, client: str, token: TokenRecord | None) -> asyncio.Future[Committed]:
        """Like `Replica.propose`, but the command may be applied after commands that are proposed later."""
        if not self._is_crowded and (self._latest is None or self._latest.done()):
            self._latest = self._node.replica.propose(proposal, client, token)
            return self._latest
        command: Any = proposal.command if type(proposal) is Guarded else proposal
        if (described := self._kind.describe(command)) is None:
            return self._node.replica.propose(proposal, client, token)
        (common, size), request = described, command.request
        # A command has room for only one token. So tokens share a command only on the leader, which can check them all.
        sender = None if token is None or self._node.leads() else (token.id, token.digest)
        key = sender, command.queue, common, request and request.keep_ms
        group = self._groups.get(key)
        if group is None:
            previous_key, self._previous_key = self._previous_key, key
            if (self._lone_groups >= _LONE_GROUPS_MAX and key != previous_key) or not self._can_share(command.queue):
                return self._node.replica.propose(proposal, client, token)
            group = self._open_group(key)
        elif group.bytes + size > message_format.BLOB_BYTES_MAX or len(group.commands) == _REQUESTS_MAX:
            self._propose_group(group)
            group = self._open_group(key)
        self._latest = future = self._loop.create_future()
        group.commands.append(command)
        group.proposals.append(proposal)
        group.clients.append(client)
        group.tokens.append(token)
        group.futures.append(future)
        group.bytes += size
        return future

    def is_busy(self) -> bool:
        """Return whether the next command may wait for others, instead of being proposed at once."""
        return self._is_crowded or not (self._latest is None or self._latest.done())

    def _can_share(self, queue: str) -> bool:
        """Return whether all nodes know the shared command, and the local tables suggest that it will succeed."""
        try:
            view = self._node.replica.stale()
        except ReplicaError:
            return False
        is_plain = view.partitions(queue) is None and view.settings(queue) is not None
        return view.version >= self._kind.since and is_plain and self._kind.suits(view, queue)

    def _open_group(self, key: Hashable) -> _Group:
        group = self._groups[key] = _Group(key, self._loop.time() + _WAIT_SECONDS_MAX)
        if self._kind.awaits_outcome and self._in_flight[key] >= _CROWD:
            group.timer = self._loop.call_later(_WAIT_SECONDS_MAX, self._propose_group, group)
        else:
            group.timer = self._loop.call_soon(self._propose_group, group)
        return group

    def _propose_group(self, group: _Group) -> None:
        group.timer.cancel()
        del self._groups[group.key]
        token = group.tokens[0]
        if group.tokens.count(token) < len(group.tokens) and not self._are_valid(group.tokens):
            self._propose_each(group)
            return
        self._in_flight[group.key] += len(group.commands)
        self._is_crowded = len(group.commands) > 1
        self._lone_groups = 0 if self._is_crowded else self._lone_groups + 1
        command = group.shared_command(self._kind) if self._is_crowded else group.proposals[0]
        self._submit(command, group.shared_client(), token).add_done_callback(partial(self._on_outcome, group))

    def _are_valid(self, tokens: list[TokenRecord | None]) -> bool:
        """Return False if a token was revoked, or this node was deposed, since the requests were authorized."""
        replica = self._node.replica
        try:
            return self._knows_revocations() and replica.stale().are_tokens_valid(tokens, replica.wall_ms())
        except ReplicaError:  # the node is stopping
            return False

    def _on_outcome(self, group: _Group, outcome: asyncio.Future[Committed]) -> None:
        self._in_flight[group.key] -= len(group.commands)
        if not self._in_flight[group.key]:
            del self._in_flight[group.key]
        if len(group.commands) == 1:
            _copy_outcome(group.futures[0], outcome)
        else:
            self._deliver_shared(group, outcome)
        if (waiting := self._groups.get(group.key)) is not None:
            waiting.timer.cancel()
            self._gather(waiting, 0, 0)

    def _gather(self, group: _Group, seen: int, idle_iterations: int) -> None:
        """Propose the group once it stops growing. The clients that just got their responses may be about to join."""
        idle_iterations = idle_iterations + 1 if len(group.commands) == seen else 0
        if idle_iterations < _IDLE_ITERATIONS and self._loop.time() < group.deadline:
            group.timer = self._loop.call_soon(self._gather, group, len(group.commands), idle_iterations)
        else:
            self._propose_group(group)

    def _deliver_shared(self, group: _Group, outcome: asyncio.Future[Committed]) -> None:
        error = outcome.exception()
        if error is None:
            results = self._kind.split(outcome.result(), len(group.futures))
            self.coalesced += len(results)
            for future, result in zip(group.futures, results, strict=False):
                if not future.done():
                    future.set_result(result)
            self._propose_each(group, len(results))
        elif isinstance(error, ReplicaError) and not isinstance(error, OutcomeUnknown):
            self._propose_each(group)
        else:
            for future in group.futures:
                _copy_outcome(future, outcome)

    def _propose_each(self, group: _Group, first: int = 0) -> None:
        for at in range(first, len(group.futures)):
            outcome = self._submit(group.proposals[at], group.clients[at], group.tokens[at])
            outcome.add_done_callback(partial(_copy_outcome, group.futures[at]))

    def _submit(self, command: Any, client: str, token: TokenRecord | None) -> asyncio.Future[Committed]:
        """Propose a command, and report even an immediate error through the future."""
        try:
            return self._node.replica.propose(command, client, token)
        except Exception as error:
            failed: asyncio.Future[Committed] = self._loop.create_future()
            failed.set_exception(error)
            return failed


def _copy_outcome(future: asyncio.Future[Committed], outcome: asyncio.Future[Committed]) -> None:
    error = outcome.exception()
    if future.done():  # the request's task was cancelled
        return
    if error is None:
        future.set_result(outcome.result())
    else:
        future.set_exception(error)
