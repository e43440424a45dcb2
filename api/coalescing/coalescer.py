"""Proposes the single enqueues, leases or acks of concurrent requests as one command. See `shared_commands`.

Each request is authorized, admitted, validated and counted by itself, and builds its own command. Only the proposal
is shared. Concurrent commands gather in a round for one iteration of the event loop. While several similar commands are
in flight, later ones gather until the next of those has its outcome: the log would not take them much earlier.
`job_rounds` serves the requests that have two commands.

Invariant: a request gets a reply of the shared command, or its unknown outcome. In every other case, the shared command
has had no effect for the request, whose own command is proposed. So a refusal always describes the request itself.
"""

import asyncio
from collections import Counter
from collections.abc import Callable, Hashable
from functools import partial
from typing import Any, Final, Self

from msgspec import Struct

from raftq.api.coalescing.shared_commands import Kind
from raftq.api.interfaces import Node
from raftq.queues import message_format
from raftq.queues.commands import Attempt, Guarded
from raftq.queues.features.tokens import TokenRecord
from raftq.replication.replica import Committed, OutcomeUnknown, ReplicaError

#: Keeps the work of one command far below that of a full log entry.
REQUESTS_MAX: Final = 256
#: A round waits only if this many similar requests are in flight, and at most this long.
_CROWD: Final = 4
_WAIT_SECONDS_MAX = 0.01
#: It takes this many iterations of the event loop to write a response, read the next request, and handle it.
_IDLE_ITERATIONS: Final = 3
#: A round of one request costs more than no round. After this many of them in a row, a new round opens only for a
#: request that resembles the previous request.
_LONE_ROUNDS_MAX: Final = 8


class NoEffect(Struct):
    """The shared command has changed nothing for the request, so the request's own command can be proposed."""


class UnknownEffect(Struct):
    """The shared command may have been applied, so the request fails with this error."""

    error: BaseException


NO_EFFECT: Final = NoEffect()
#: The outcome of a shared command for one request.
Outcome = Committed | NoEffect | UnknownEffect


class Round:
    """Concurrent requests, whose commands differ only in their message, dedup id, worker, receipt and request id."""

    __slots__ = ("attempts", "bytes", "clients", "commands", "deadline", "futures", "key", "loop", "timer", "tokens")

    #: Proposes the round when it has gathered for long enough.
    timer: asyncio.Handle

    def __init__(self, key: Hashable, loop: asyncio.AbstractEventLoop) -> None:
        self.key = key
        self.loop = loop
        #: Event loop time after which the round waits for nothing.
        self.deadline = loop.time() + _WAIT_SECONDS_MAX
        self.commands: list[Any] = []
        self.attempts: list[Attempt | None] = []
        self.clients: list[str] = []
        self.tokens: list[TokenRecord | None] = []
        self.futures: list[asyncio.Future[Any]] = []
        self.bytes = 0

    def add(
        self, command: Any, attempt: Attempt | None, client: str, token: TokenRecord | None, future: asyncio.Future[Any]
    ) -> None:
        self.commands.append(command)
        self.attempts.append(attempt)
        self.clients.append(client)
        self.tokens.append(token)
        self.futures.append(future)

    def gather(self, propose: Callable[[Self], None], idle_max: int, seen: int = -1, idle: int = 0) -> None:
        """Call `propose` once the round has not grown for `idle_max` iterations of the event loop.

        The method schedules itself: `seen` is the size of the round so far, which has lasted for `idle` iterations.
        """
        loop = self.loop
        count = len(self.commands)
        idle = idle + 1 if count == seen else 0
        if idle < idle_max and loop.time() < self.deadline:
            self.timer = loop.call_soon(self.gather, propose, idle_max, count, idle)
        else:
            propose(self)

    def shared_client(self) -> str:
        """Return the name under which the command takes its turn, since the leader serves clients round robin.

        A command of several clients must not wait behind the backlog of one of them, or of another queue.
        """
        if len(set(self.clients)) == 1:
            return self.clients[0]
        return f"* {self.commands[0].queue}"


class Coalescer:
    """Coalesces the commands of one type."""

    def __init__(self, node: Node, kind: Kind, knows_revocations: Callable[[], bool]) -> None:
        """`knows_revocations` returns whether this node leads, and has applied the entries of earlier terms."""
        self._node = node
        self._kind = kind
        self._loop = asyncio.get_running_loop()
        self._knows_revocations = knows_revocations
        #: By the key of similar commands: the round that is gathering, and the number of requests in proposed rounds.
        self._rounds: dict[Hashable, Round] = {}
        self._in_flight: Counter[Hashable] = Counter()
        #: The outcome of the latest command. If it is pending, the next command is concurrent with that one.
        self._latest: asyncio.Future[Committed] | None = None
        #: True if the latest round had several requests. Their clients tend to send their next requests together too.
        self._is_crowded = False
        self._lone_rounds = 0
        self._previous_key: Hashable = None
        #: Number of requests that a shared command has served.
        self.coalesced = 0

    def propose(self, proposal: Any, client: str, token: TokenRecord | None) -> asyncio.Future[Committed]:
        """Add the command to the round of similar concurrent commands, or propose it at once if it can share none.

        Like `Replica.propose`, but the command may be applied after commands that are proposed later.
        """
        is_alone = not self._is_crowded and (self._latest is None or self._latest.done())
        if is_alone:
            self._latest = self._node.replica.propose(proposal, client, token)
            return self._latest

        command: Any = proposal
        attempt = None
        if type(proposal) is Guarded:
            command = proposal.command
            attempt = proposal.attempts[0]
        described = self._kind.describe(command)
        if described is None:
            return self._node.replica.propose(proposal, client, token)
        common_options, message_bytes = described
        sender = None if token is None else self.sender(token)
        keep_ms = None if command.request is None else command.request.keep_ms
        key = (sender, command.queue, common_options, keep_ms)

        requests = self._rounds.get(key)
        if requests is None:
            would_stay_alone = self._lone_rounds >= _LONE_ROUNDS_MAX and key != self._previous_key
            self._previous_key = key
            if would_stay_alone or not self.can_share(command.queue):
                return self._node.replica.propose(proposal, client, token)
            requests = self._open_round(key)
        elif requests.bytes + message_bytes > message_format.BLOB_BYTES_MAX or len(requests.commands) == REQUESTS_MAX:
            self._propose_round(requests)  # the round is full
            requests = self._open_round(key)
        self._latest = future = self._loop.create_future()
        requests.add(command, attempt, client, token, future)
        requests.bytes += message_bytes
        return future

    def is_busy(self) -> bool:
        """Return whether the next command may wait for others, instead of being proposed at once."""
        return self._is_crowded or self.has_pending_command()

    def has_pending_command(self) -> bool:
        return self._latest is not None and not self._latest.done()

    def can_share(self, queue: str) -> bool:
        """Return whether the local tables suggest that the shared command will succeed."""
        try:
            view = self._node.replica.stale()
        except ReplicaError:
            return False
        is_plain = view.partitions(queue) is None and view.settings(queue) is not None
        return is_plain and self._kind.suits(view, queue)

    def _open_round(self, key: Hashable) -> Round:
        requests = self._rounds[key] = Round(key, self._loop)
        if self._kind.awaits_outcome and self._in_flight[key] >= _CROWD:
            requests.timer = self._loop.call_later(_WAIT_SECONDS_MAX, self._propose_round, requests)
        else:
            requests.timer = self._loop.call_soon(self._propose_round, requests)
        return requests

    def _propose_round(self, requests: Round) -> None:
        requests.timer.cancel()
        del self._rounds[requests.key]
        if not self.may_act_for(requests.tokens):
            self._deliver(requests, [NO_EFFECT] * len(requests.commands))
            return
        self._in_flight[requests.key] += len(requests.commands)
        self._is_crowded = len(requests.commands) > 1
        if self._is_crowded:
            self._lone_rounds = 0
            outcome = self.propose_shared(requests, requests.commands)
        else:
            self._lone_rounds += 1
            outcome = self._propose_own(requests, 0)
        outcome.add_done_callback(partial(self._on_outcome, requests))

    def propose_shared(self, requests: Round, commands: list[Any]) -> asyncio.Future[Committed]:
        """Propose one command of each of the round's requests as one. Check `may_act_for` first."""
        request_ids = [command.request.id if command.request else "" for command in commands]
        keep_ms = commands[0].request.keep_ms if commands[0].request else 0
        shared = self._kind.join(commands, request_ids, keep_ms)
        attempts = list(filter(None, requests.attempts))
        if attempts:
            shared = Guarded(attempts, shared)
        self._latest = self._submit(shared, requests.shared_client(), requests.tokens[0])
        return self._latest

    def split(self, requests: Round, shared: asyncio.Future[Committed]) -> list[Outcome]:
        """Return the outcome for each request, given the completed future of `propose_shared`."""
        count = len(requests.commands)
        if (error := shared.exception()) is not None:
            had_no_effect = isinstance(error, ReplicaError) and not isinstance(error, OutcomeUnknown)
            if had_no_effect:
                return [NO_EFFECT] * count
            return [UnknownEffect(error)] * count
        results = self._kind.split(shared.result(), count)
        if count > 1:
            self.coalesced += len(results)
        return [*results, *[NO_EFFECT] * (count - len(results))]

    def sender(self, token: TokenRecord) -> Hashable:
        """Return what the tokens of a round must have in common.

        A command has room for only one token. So tokens share a command only on the leader, which can check them all.
        """
        return None if self._node.leads() else (token.id, token.digest)

    def may_act_for(self, tokens: list[TokenRecord | None]) -> bool:
        """Return whether a command that carries only the first of these tokens may act for all of them.

        It may not if a token was revoked, or this node was deposed, since the requests were authorized.
        """
        if tokens.count(tokens[0]) == len(tokens):
            return True
        replica = self._node.replica
        try:
            return self._knows_revocations() and replica.stale().are_tokens_valid(tokens, replica.wall_ms())
        except ReplicaError:  # the node is stopping
            return False

    def _on_outcome(self, requests: Round, outcome: asyncio.Future[Committed]) -> None:
        self._in_flight[requests.key] -= len(requests.commands)
        if not self._in_flight[requests.key]:
            del self._in_flight[requests.key]
        if len(requests.commands) == 1:
            _copy_outcome(requests.futures[0], outcome)
        else:
            self._deliver(requests, self.split(requests, outcome))
        if (waiting := self._rounds.get(requests.key)) is not None:
            waiting.timer.cancel()
            waiting.gather(self._propose_round, _IDLE_ITERATIONS)  # the clients just served may be about to join

    def _deliver(self, requests: Round, outcomes: list[Outcome]) -> None:
        """Complete the future of each request. Where the shared command had no effect, propose the request's own."""
        for at, future in enumerate(requests.futures):
            if isinstance(outcome := outcomes[at], Committed):
                if not future.done():  # the request's task may have been cancelled
                    future.set_result(outcome)
            elif isinstance(outcome, NoEffect):
                self._propose_own(requests, at).add_done_callback(partial(_copy_outcome, future))
            elif not future.done():
                future.set_exception(outcome.error)

    def _propose_own(self, requests: Round, at: int) -> asyncio.Future[Committed]:
        command = requests.commands[at]
        attempt = requests.attempts[at]
        proposal = command if attempt is None else Guarded([attempt], command)
        return self._submit(proposal, requests.clients[at], requests.tokens[at])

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
