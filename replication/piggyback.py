"""The fields that a node piggybacks on AppendEntries and on its response, such as clock readings and free disk space.

These messages reach every member with each heartbeat, so the reports need no messages of their own. `Raft` calls the
methods here as hooks.
"""

from typing import Any

from raftq.replication.applier import Applier
from raftq.replication.disk_latency import DiskLatency
from raftq.replication.disk_space import DiskSpace
from raftq.replication.extended_raft import ExtendedRaft
from raftq.replication.health_checks import Health
from raftq.replication.members.members import Members
from raftq.replication.peer_messages import AppendEntries, AppendExtras, AppendResponse, ResponseExtras
from raftq.replication.raft.cluster_clock import ClusterClock
from raftq.replication.standby.lag import Lags
from raftq.replication.verification.verifier import Verifier


class Piggyback:
    def __init__(
        self,
        *,
        raft: ExtendedRaft,
        applier: Applier[Any],
        members: Members,
        clock: ClusterClock,
        disks: DiskSpace,
        disk_latency: DiskLatency,
        health: Health,
        lags: Lags,
        verifier: Verifier,
    ) -> None:
        self._raft = raft
        self._applier = applier
        self._members = members
        self._clock = clock
        self._disks = disks
        self._disk_latency = disk_latency
        self._health = health
        self._lags = lags
        self._verifier = verifier

        self._clock_jump = clock.jump
        self._roster = members.roster
        self._stages = applier.stages

    def append_extra(self) -> AppendExtras:
        """Return the extra fields of an AppendEntries: the leader's timestamps, its last index on disk, and silent
        members.

        The timestamps are 0 in a new leader's first messages, which are built before the replication loop has started
        its `ClusterClock`.
        """
        raft = self._raft
        lease_ms = 0
        wall_ms = 0
        if self._applier.leading_term == raft.term:
            lease_ms, wall_ms = self._clock.for_followers()

        rare = self._members.failure_detector.append_fields
        if self._clock_jump.ms:
            rare = {**rare, "jump": self._clock_jump.ms}
        return {"wall": wall_ms, "lease": lease_ms, "durable": raft.journal.durable_index, **rare}

    def response_extra(self) -> ResponseExtras:
        """Return the extra fields of a response: this node's clock, its disk, and the hash of its replies."""
        fields = self._health.response_fields()
        reply_hash = self._applier.reply_hashes.total
        if reply_hash is not None:
            fields["replies"] = reply_hash
        if self._disk_latency.own is not None:
            fields["write_us"] = self._disk_latency.own
        return fields

    def on_append(self, node: str, message: AppendEntries) -> None:
        """Follower: read the fields of `append_extra`."""
        self._clock.on_leader_time(message["wall"], message["lease"], message.get("jump", 0))
        self._members.failure_detector.on_append(message)

        # The leader can lose its data too. It has vouched for the entries that are committed, and on its own disk.
        durable = message.get("durable", 0)
        commit = message["commit"]
        self._roster.record_match(node, min(commit, durable))

    def on_append_response(self, node: str, message: AppendResponse, sent_at: float | None, received_at: float) -> None:
        """Leader: read the fields of `response_extra`."""
        if "steady" in message:
            self._clock_jump.on_hint(message["steady"])

        if sent_at is not None:
            self._stages.peer_lags[node].observe(received_at - sent_at)
            if node in self._raft.voters:
                self._clock.on_follower_time(node, message["wall"], sent_at, received_at)

        if node in self._raft.standbys:
            has_wrong_clock = sent_at is not None and self._clock.is_reading_wrong(message["wall"], sent_at)
            self._lags.on_response(node, message, has_wrong_clock=has_wrong_clock)
        else:
            if node in self._raft.voters:
                self._disks.on_report(node, message)
            else:
                self._disks.forget(node)
                self._lags.on_disk_report(node, message)
            self._disk_latency.on_report(node, message)

        if "replies" in message and self._applier.reply_hashes.differs(node, message["replies"]):
            self._verifier.on_reply_mismatch(node)
