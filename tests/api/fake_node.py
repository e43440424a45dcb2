"""A fake node for the API tests: the real state machine over in-memory tables, without Raft.

Each command is its own log entry, and is applied in the next iteration of the event loop. Time advances only through
`later`. The state machine starts at the newest version, see `tests/machine_version.py`.
"""

import asyncio
import socket
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from contextlib import asynccontextmanager
from functools import cache
from pathlib import Path
from ssl import SSLContext
from typing import Any
from unittest.mock import patch

from raftq.api.app import Api
from raftq.api.interfaces import BackupRefused, Limits, NodeMetric, SecretState
from raftq.api.request import advertised_urls
from raftq.chaos.simulation.checkers import command_encoding
from raftq.common.restart_safety import Lag
from raftq.queues import commands
from raftq.queues.features.results import CancelledLease, CompletedRange
from raftq.queues.features.schedules import tick_proposer
from raftq.queues.features.tokens import NODE_TOKEN
from raftq.queues.machine import Machine
from raftq.queues.replies import Effect, Leased
from raftq.queues.views.view import View
from raftq.replication.raft import membership
from raftq.replication.replica import Committed, NotLeader, PeerStatus, Status, Stopping, TokenRefused
from raftq.replication.stage_metrics import Stages
from raftq.replication.state_machine import Meta
from raftq.replication.verification_results import VerificationStatus
from raftq.storage import snapshot
from raftq.storage.memory_transaction import MemoryTxn
from tests import machine_version
from tests.api import old_commands
from tests.storage.helpers import MADE


def _unguarded(command: Any) -> Any:
    return command.command if type(command) is commands.Guarded else command


class LocalReplica:
    def __init__(
        self,
        node_id: str,
        on_effects: Callable[[list[Effect]], None],
        on_ended: Callable[[list[CompletedRange]], None],
        version: int | None = None,
    ) -> None:
        self.node_id = node_id
        self.machine = Machine(MemoryTxn())
        self.on_cancelled: Callable[[list[CancelledLease]], None] = lambda _cancelled: None
        self.leading = True
        self.leader: str | None = node_id
        #: Injected errors: `propose` raises `refuse` at once, and the future that it returns raises `unsure`.
        self.refuse: Exception | None = None
        self.unsure: Exception | None = None
        #: Command type -> how many of the next commands of that type fail with NotLeader.
        self.untaken: Counter[type] = Counter()
        #: If set, proposals are held in `withheld` until this event is set.
        self.gate: asyncio.Event | None = None
        self.withheld: list[Any] = []
        self.applied: list[Any] = []
        #: Number of commands that were allowed to wait for another command.
        self.lingered = 0
        #: The other cluster members, and a record of the calls of `add` and `remove`.
        self.members: list[PeerStatus] = []
        self.asked: list[tuple[Any, ...]] = []
        self.clock_ms = 1_700_000_000_000
        self.index = machine_version.start(self.machine, version, self.clock_ms, self.clock_ms)
        #: How far `clock_ms` is ahead of the nodes' clocks.
        self.clocks_were_ahead_ms = 0
        self.stages = Stages()
        self.machine_errors: dict[str, int] = {}
        self._on_effects, self._on_ended = on_effects, on_ended
        #: The leader, if this node is a follower that forwards its commands.
        self.above: LocalNode | None = None
        #: The followers of this node, by the node id under which they send peer messages.
        self.below: dict[str, LocalNode] = {}
        self._tasks: set[asyncio.Task[None]] = set()

    def propose(
        self, command: Any, client: str = "", token: Any = None, linger_seconds: float = 0.0
    ) -> asyncio.Future[Committed]:
        self.lingered += bool(linger_seconds)
        if self.above is not None:
            self.machine = self.above.replica.machine
            return self.above.replica.propose(command, client, token)
        self._check()
        if self.refuse is not None:
            raise self.refuse
        if token is not None and token is not NODE_TOKEN and self.stale().token(token.id) is None:
            raise TokenRefused
        if self.untaken[kind := type(_unguarded(command))]:
            self.untaken[kind] -= 1
            raise NotLeader(None)
        future = asyncio.get_running_loop().create_future()
        task = asyncio.ensure_future(self._commit(command, commands.encode(command), future))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return future

    async def _commit(self, command: Any, encoded: bytes, future: asyncio.Future[Committed]) -> None:
        if self.gate is not None:
            self.withheld.append(_unguarded(command))
            await self.gate.wait()
            self.withheld.remove(_unguarded(command))
        command_encoding.check(command, encoded, commands.decode(encoded))
        committed = self.apply(old_commands.as_proposed_at(self.machine.version, command))
        if self.unsure is not None:
            future.set_exception(self.unsure)
        elif not future.done():
            future.set_result(committed)

    def apply(self, command: Any) -> Committed:
        machine_version.refuse_downgrade(self.machine, command)
        self.index += 1
        meta = Meta(self.index, 0, 1, self.clock_ms, self.clock_ms)
        if type(command) is commands.Guarded:
            command = self.machine.check_guard(meta, command)
        reply, effects = self.machine.run(meta, command)
        messages: Any = self.machine.deliveries(reply) if isinstance(reply, Leased) else None
        if messages:
            self.machine.view().add_expiry_times(reply, messages)
        self.machine.end_entry(meta)
        self.applied.append(command)
        self._on_effects(effects)
        self._on_ended(self.machine.take_completed())
        self.on_cancelled(self.machine.take_cancelled())
        size = sum(len(one.data) for one in messages or () if one is not None)
        return Committed(self.index, 0, reply, messages, self.clock_ms, size)

    def take_over(self, other: LocalReplica) -> None:
        """Share the tables of another replica, and continue at its clock time."""
        self.machine, self.index, self.clock_ms = other.machine, other.index, other.clock_ms

    def later(self, seconds: float) -> None:
        """Advance the clock, and process the timers that become due."""
        self.clock_ms += round(seconds * 1000)
        self.apply(commands.Expire())
        while due := self.machine.schedules_due(self.clock_ms, 1):
            self.apply(tick_proposer.build_tick(due[0], self.clock_ms))

    def accepts_commands(self) -> bool:
        return self.leading or self.above is not None

    @property
    def forwards(self) -> int:
        return 0

    def notify(self, node: str | None, message: dict[str, Any]) -> None:
        if node is not None:
            self.below[node].api.on_peer_message("n2", message)
        elif self.above is not None:
            [name] = [name for name, below in self.above.replica.below.items() if below.replica is self]
            self.above.api.on_peer_message(name, message)

    async def call_peer(self, node: str, name: str, data: bytes, within: float = 10.0) -> bytes:
        if self.above is None:
            raise NotLeader(None)
        return await self.above.api.on_peer_request(name, data)

    def read(self) -> asyncio.Future[View]:
        if self.above is not None:
            self.machine = self.above.replica.machine  # the read makes this follower catch up
            return self.above.replica.read()
        self._check()
        future = asyncio.get_running_loop().create_future()
        asyncio.get_running_loop().call_soon(lambda: future.done() or future.set_result(self.machine.view()))
        return future

    def stale(self) -> View:
        return self.machine.view()

    def wall_ms(self) -> int:
        return self.clock_ms

    def ahead_ms(self) -> int:
        return self.clocks_were_ahead_ms

    def _check(self) -> None:
        if isinstance(self.refuse, Stopping):
            raise self.refuse
        if not self.leading:
            raise NotLeader(self.leader)

    def status(self) -> Status:
        role: Any = "leader" if self.leading else "follower"
        version = "0"
        peer = PeerStatus(self.node_id, "http://x", "x:1", role, True, True, self.index, self.index, version)
        return Status(
            node_id=self.node_id,
            cluster_id="c1",
            role=role,
            leader=self.leader,
            term=3,
            commit_index=self.index,
            applied_index=self.index,
            last_index=self.index,
            first_index=1,
            log_bytes=100,
            ready=self.leader is not None,
            peers=[peer, *self.members],
            folders=_folders(),
            lags={one.id: Lag(max(self.index - (one.applied_index or 0), 0), 0) for one in self.members},
            clock_offset_ms=0.5,
            verification=self.verification,
            machine_version=self.machine.version,
        )

    async def transfer(self, target: str | None = None, *, token: Any = None) -> str:
        if self.above is not None:
            return await self.above.replica.transfer(target)
        self._check()
        if self.refuse is not None:
            raise self.refuse
        return target or "n2"

    async def add(self, node: str, peer_address: str, *, replaces: str | None = None, token: Any = None) -> int:
        self._change("add", node, peer_address, replaces)
        self.members.append(PeerStatus(node, "", peer_address, "learner", False, False, 0, None, None))
        return self.index

    is_standby = False
    recent_folders = ("1" * 32,)
    connected_folders = ("1" * 32,)

    async def add_standby(self, node: str, peer_address: str, *, replaces: str | None = None, token: Any = None) -> int:
        self._change("add_standby", node, peer_address, replaces)
        self.members.append(PeerStatus(node, "", peer_address, "standby", False, False, 0, None, None, standby=True))
        return self.index

    async def promote(self, nodes: Sequence[str], *, token: Any = None) -> int:
        self._change("promote", list(nodes))
        return self.index

    async def demote(self, nodes: Sequence[str], *, token: Any = None) -> int:
        self._change("demote", list(nodes))
        return self.index

    async def remove(self, node: str, *, token: Any = None) -> int:
        self._change("remove", node)
        self.members = [member for member in self.members if member.id != node]
        return self.index

    async def void(self, index: int, without: Sequence[str] = (), *, token: Any = None) -> int:
        self._change("void", index, list(without))
        return index + 2

    def _change(self, *asked: Any) -> None:
        if self.above is not None:
            return self.above.replica._change(*asked)
        self._check()
        if self.refuse is not None:
            raise self.refuse
        self.asked.append(asked)
        self.index += 1
        return None

    verification = VerificationStatus()

    async def verify(self, *, token: Any = None) -> int:
        self._change("verify")
        return self.index

    clock_jump_ms = 0

    def jump_ms(self) -> int:
        return self.clock_jump_ms

    async def accept_clocks(self, *, token: Any = None) -> int:
        self._change("accept_clocks")
        moved_ms, self.clock_jump_ms = self.clock_jump_ms, 0
        return moved_ms

    async def digest(self, *, token: Any = None) -> tuple[int, dict[str, str | None]]:
        if self.above is not None:
            return await self.above.replica.digest()
        self._check()
        return self.index, {"n1": "abc", "n2": None}


class LocalBackup:
    """A fake `api.interfaces.Backup` that returns `body` in chunks. `fault` is raised before the second chunk."""

    cluster_id = "c1"

    def __init__(self, index: int, body: bytes, fault: Exception | None, *, streamed: bool) -> None:
        self.index, self.size_bytes = index, None if streamed else len(body)
        self._pieces = [body[at : at + 100_000] for at in range(0, len(body), 100_000)]
        self._fault, self._read = fault, 0

    async def read(self) -> bytes:
        self._read += 1
        if self._read == 2 and self._fault is not None:
            raise self._fault
        return self._pieces.pop(0) if self._pieces else b""


class LocalNode:
    """Implements `api.interfaces.Node`, and serves on a free port."""

    version = "0"

    def __init__(
        self,
        node_id: str = "n1",
        limits: Limits | None = None,
        folder: Path | None = None,
        machine_version: int | None = None,
    ) -> None:
        self.limits = limits or Limits()
        self.tokens_required = False
        self.secrets: SecretState | None = SecretState("single", {"0" * 12: b"k" * 32})
        self.stopping = False
        self.url_of_leader: str | None = None
        #: The URLs that the node advertises.
        self.api_url = ""
        self.folder = folder
        #: Overrides the result of `leads`, for tests in which it must differ from the replica's role.
        self.believes: bool | None = None
        self.replica = LocalReplica(node_id, self._on_effects, self._on_ended, machine_version)
        self.replica.on_cancelled = self._on_cancelled
        #: Number of backups in progress, the content of a backup, and the error to inject into it.
        self.backups, self.backup_body = 0, b"tables"
        self.backup_fault: Exception | None = None
        self.api = Api(self)

    def _on_effects(self, effects: list[Effect]) -> None:
        for node in (self, *self.replica.below.values()):
            node.api.on_effects(effects)

    def _on_ended(self, ended: list[CompletedRange]) -> None:
        for node in (self, *self.replica.below.values()):
            node.api.on_completed(ended)

    def _on_cancelled(self, cancelled: list[CancelledLease]) -> None:
        for node in (self, *self.replica.below.values()):
            node.api.on_cancelled(cancelled)

    def leads(self) -> bool:
        return self.replica.leading if self.believes is None else self.believes

    def leader_url(self, host: str | None = None) -> str | None:
        return self.url_of_leader and advertised_urls.url_for_client(self.url_of_leader, self.api_url, host)

    @asynccontextmanager
    async def backup(self, *, streamed: bool) -> AsyncIterator[LocalBackup]:
        if self.backups:
            raise BackupRefused("there is one already: wait")
        self.backups += 1
        try:
            yield LocalBackup(self.replica.index, self.backup_body, self.backup_fault, streamed=streamed)
        finally:
            self.backups -= 1

    def fail(self, error: Exception) -> None:
        raise AssertionError("no test damages data") from error

    def forget_causes(self) -> None:
        """Expire the cached causes, so that the next request searches again."""
        finder = self.api.shared.causes
        finder._queue_findings_at = finder._next_batch_scan_at = finder._findings_at = float("-inf")

    def on_scan_failed(self, error: Exception) -> None:
        raise AssertionError("no test damages data") from error

    def measures(self) -> Iterable[NodeMetric]:
        return [NodeMetric("raftq_leaders_met_total", "Leaders.", "counter", 7.0)]

    def follow(self, url: str | None, above: LocalNode | None = None) -> None:
        """Become a follower of the node at `url`. If `above` is given, forward commands to that node."""
        self.replica.above = above
        if above is not None:
            above.replica.below[f"below{len(above.replica.below)}"] = self
        self.replica.leading = False
        self.replica.leader = None if url is None else "n2"
        self.url_of_leader = url
        self.api.on_role("follower", self.replica.leader, 4)

    def lead(self) -> None:
        """Make this node the leader."""
        self.replica.leading, self.replica.leader, self.url_of_leader = True, self.replica.node_id, self.url
        self.api.on_role("leader", self.replica.leader, 5)

    async def start(self, ssl: SSLContext | None = None) -> str:
        bound = socket.socket()
        bound.bind(("127.0.0.1", 0))
        with patch.object(self.api.shared.lease_sampler, "start"):  # it would disturb tests that count work
            await self.api.start(bound, ssl)
        self.port = bound.getsockname()[1]
        self.url = f"{'http' if ssl is None else 'https'}://127.0.0.1:{self.port}"
        return self.url


@cache
def _folders() -> list[str]:
    """The newest stored backup counts as a backup of the fake cluster."""
    return membership.decode_base(snapshot.check(MADE[-1] / "backup.raftq").membership)[1].folders()
