"""`RaftReplica`: a replica as the rest of a node sees it. It starts and ends, and shows that it lives."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from pathlib import Path
from typing import Any

from raftq.replication.cycle import Cycle
from raftq.replication.raft.state import PeerMessage
from raftq.replication.replica import PeerStatus, Status, View
from raftq.storage.snapshot import SnapshotError, SnapshotHead


class RaftReplica(Cycle[View]):
    """Implements `replication.replica.Replica` for any state machine."""

    def status(self) -> Status:
        raft, applier = self._raft, self._applier
        hangs = (
            self._write_started_at is not None and self._monotonic() - self._write_started_at > self.config.slow_commit
        )
        stepped_down = raft.is_leader and applier.leading_term is None
        # The first client of a new cluster may need a command that only the newest rules have.
        ready = raft.has_active_leader() and not (
            applier.stopping or hangs or stepped_down or applier.is_switching_version
        )
        return Status(
            node_id=raft.id,
            cluster_id=self.config.cluster_id,
            role=raft.role,
            leader=raft.leader,
            term=raft.term,
            commit_index=raft.commit_index,
            applied_index=raft.applied_index,
            last_index=raft.journal.last_index,
            first_index=raft.journal.first_index,
            log_bytes=raft.journal.log_bytes,
            ready=ready,
            peers=[self._peer_status(node) for node in raft.configuration.members],
            clock_offset_ms=self._clock.offset_ms,
            leaderless_seconds=self._members.failure_detector.leaderless_seconds,
            troubles=self._member_health.problems,
        )

    def _peer_status(self, node: str) -> PeerStatus:
        raft, members = self._raft, self._members
        is_self = node == raft.id
        hello = members.hello_of(node)
        member = raft.configuration.members[node]
        reachable = is_self or members.failure_detector.reachable(node)
        role: Any = "unknown"
        if not member.voter:
            role = "learner"
        elif is_self:
            role = raft.role
        elif raft.leader is not None:
            role = "leader" if raft.leader == node else "follower"
        return PeerStatus(
            id=node,
            api_url=hello.api_url if hello else "",
            peer_address=member.peer_address,
            role=role,
            voter=member.voter,
            reachable=reachable,
            match_index=raft.match_index(node),
            applied_index=raft.applied_index if is_self else raft.applied_index_of(node),
            version=hello.version if hello else None,
            silent_seconds=None if reachable else round(members.failure_detector.silent_seconds(node), 1),
            stopping=members.is_stopping(node),
            starts=hello.boot if hello else None,
        )

    def api_url(self, node: str) -> str | None:
        """Return what a node said to be its API's URL, or None."""
        hello = self._members.hello_of(node)
        return hello.api_url or None if hello else None

    @property
    def forwards(self) -> int:
        return self._applier.forwarder.pending_count

    def notify(self, node: str | None, message: PeerMessage) -> None:
        target = self._applier.forwarder.leader() if node is None else node
        if target is not None and self._members.supports_forwarding(target):
            self._peers.send([target], message, lane="work")

    async def backup(self, path: Path) -> SnapshotHead:
        await self._checkpoint_now()
        return await self._snapshots.backup(path)

    async def _checkpoint_now(self) -> None:
        """Return when everything that is applied now is on disk."""
        self._schedule()
        await self._applier.checkpoints.wait_for(self._raft.applied_index)

    @property
    def snapshots_installed(self) -> int:
        return self._snapshots.installed

    @property
    def snapshot_bytes_sent(self) -> int:
        return self._snapshots.sent_bytes

    # Start and stop

    async def start(self) -> None:
        """Listen to peers and begin. Raises OSError when the peer address is in use."""
        self._loop = asyncio.get_running_loop()
        await self._peers.start()
        self._ticked_at = self._monotonic()
        self._ticker = self._loop.call_later(self.config.tick, self._tick)
        self._schedule()

    async def stop(self, grace: float = 5.0) -> None:
        """Refuse new commands, answer those in flight, hand over leadership, write what was applied, and close."""
        applier = self._applier
        applier.stopping = True
        self._raft.may_lead = False
        self._peers.send(self._raft.others, {"type": "stopping"})
        deadline = self._monotonic() + grace
        while (
            not ((applier.proposals.idle and applier.forwarder.idle) or self._closed) and self._monotonic() < deadline
        ):
            await asyncio.sleep(0.005)
        await self._leadership.hand_over(within=1.0)
        if not self._closed:
            with suppress(TimeoutError, SnapshotError):  # the next start applies from the log what is not written
                async with asyncio.timeout(1.0):
                    await self._checkpoint_now()
        await self.close()

    async def close(self) -> None:
        """End at once, like a crash, but close sockets and threads. Pending commands end as unknown."""
        if not self._closed:
            self._shut_down()
        await self._administration.rpc.close()
        await self._peers.close()
        await self._snapshots.stop()
        if self._installing is not None:
            await asyncio.gather(self._installing, return_exceptions=True)
        await self._close_data()

    # Time

    def _tick(self) -> None:
        self._ticker = self._loop.call_later(self.config.tick, self._tick)
        now = self._monotonic()
        elapsed = now - self._ticked_at
        self._ticked_at = now
        self.stages.lag.observe(max(elapsed - self.config.tick, 0.0))
        if self._members.failure_detector.due(now) and not self._is_write_stalled(now):
            self._members.failure_detector.update(now)
        if self._write_started_at is not None:
            # If this process stood still, first let it see whether the commit has ended.
            self._tick_during_write(
                now, now - self._write_started_at, may_step_down=elapsed <= self.config.timing.heartbeat
            )
        elif elapsed > self.config.timing.heartbeat:
            # This process stood still. Read first what arrived meanwhile, or a living leader counts as silent.
            self._loop.call_later(0.001, self._schedule)
        elif self._is_due(now):
            self._schedule()
        if self._write_started_at is None and self._raft.is_receiving:
            self._echo(self._raft.round)

    def _is_due(self, now: float) -> bool:
        """Return whether a cycle has something to do although nothing has arrived. Checkpoints wait for the chores."""
        raft = self._raft
        return (
            now >= min(self._maintenance_at, self._applier.leader_tasks.next_poll_at, raft.due_at)
            or raft.election_in < self.config.tick
        )

    # Long commits

    def _tick_during_write(self, now: float, elapsed: float, *, may_step_down: bool) -> None:
        """During a long commit tell the others that this node lives. A leader that is too slow stops leading."""
        if may_step_down and self._applier.leading_term is not None:
            too_slow, successor = self._slow_disk.too_slow(now, self._inbox)
            if too_slow:
                self._applier.step_down()
                if successor is not None:
                    self._peers.send([successor], {"type": "timeout_now", "term": self._raft.term})
                    self._has_handed_over = True
        if self._is_write_stalled(now):
            self._applier.forwarder.refuse_reads()  # this node applies nothing: another one can answer them
        elif elapsed > self.config.timing.heartbeat / 2:
            self._ping()

    def _is_write_stalled(self, now: float) -> bool:
        """Whether a commit takes so long that this node does not take part, and hears less from the others."""
        return self._write_started_at is not None and now - self._write_started_at > self.config.slow_commit

    def _ping(self) -> None:
        """A leader's ping shows its followers that it lives. A follower echoes the leader's last round."""
        raft = self._raft
        if raft.is_leader:
            if self._applier.leading_term is not None:
                self._peers.send(raft.others, {"type": "ping"})
            return
        for node, message in reversed(self._inbox):
            if node == raft.leader and message["type"] == "append" and message["term"] == raft.term:
                self._echo(message["round"])
                return
        if raft.is_receiving:
            self._echo(raft.round)

    def _echo(self, number: int) -> None:
        """Tell the leader that this follower lives, and has heard of round `number`. It promises nothing about the log.
        During a long commit, or while a large append arrives, this node gives no other answer."""
        raft = self._raft
        if raft.leader is not None:
            self._peers.send([raft.leader], {"type": "echo", "term": raft.term, "round": number})
