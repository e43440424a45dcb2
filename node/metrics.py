"""Defines the Prometheus metrics for a node's disk, snapshots, leader changes and certificates."""

import math
from collections.abc import Callable, Iterator
from typing import Any, Literal, NamedTuple, Protocol

from raftq.api.interfaces import NodeMetric
from raftq.node.archive.archive import Archive
from raftq.node.credentials.security import Security
from raftq.node.log_buffer import dropped_total
from raftq.node.reseed.upkeep import ReseedUpkeep
from raftq.node.settings.config import Config
from raftq.queues.archive.records import FINISHED, LOGS, PURGED
from raftq.replication.raft_replica import RaftReplica
from raftq.replication.replica import NotLeader
from raftq.storage.environment import Environment


class MetricsSource(Protocol):
    """The attributes of a node from which its metrics are read."""

    archive: Archive
    config: Config
    environment: Environment
    security: Security
    replica: RaftReplica[Any]
    reseed: ReseedUpkeep
    leaders_met: int


class Metric(NamedTuple):
    name: str
    kind: Literal["counter", "gauge"]
    help: str
    value: Callable[[MetricsSource], float]


def _metrics() -> Iterator[Metric]:
    text = "Free disk space for the data folder."
    yield Metric("raftq_disk_free_bytes", "gauge", text, lambda node: node.environment.free_bytes())
    text = "Disk space that removed messages have freed, and that new messages can reuse."
    yield Metric("raftq_disk_reusable_bytes", "gauge", text, lambda node: node.environment.reusable_bytes)
    text = "Size of the disk that contains the data folder."
    yield Metric("raftq_disk_size_bytes", "gauge", text, lambda node: node.environment.disk_bytes())
    text = "Disk space used by the data."
    yield Metric("raftq_disk_used_bytes", "gauge", text, lambda node: node.environment.used_bytes())
    text = "The setting `disk_reserve_bytes`. If the sum of free and reusable space falls below this value on any "
    text += "voter, the cluster refuses enqueues."
    yield Metric("raftq_disk_reserve_bytes", "gauge", text, lambda node: node.config.disk_reserve_bytes)
    text = "Size of this node's archive of finished messages."
    yield Metric("raftq_archive_bytes", "gauge", text, lambda node: node.archive.size(FINISHED))
    text = "Size of this node's archive of messages from purged or deleted queues."
    yield Metric("raftq_archive_purge_bytes", "gauge", text, lambda node: node.archive.size(PURGED))
    text = "Size of this node's archive of the logs and tracebacks of jobs."
    yield Metric("raftq_archive_log_bytes", "gauge", text, lambda node: node.archive.size(LOGS))
    text = "Number of known gaps in this node's archive. Other nodes may have the missing messages."
    yield Metric("raftq_archive_gaps", "gauge", text, lambda node: node.archive.gap_count())
    text = "Log entries whose messages are missing from this node's archive, because of a full disk, a slow disk or "
    text += "an error."
    yield Metric("raftq_archive_lost_entries_total", "counter", text, lambda node: node.archive.lost_entries)
    text = "Snapshots that replaced this node's data."
    yield Metric("raftq_snapshots_installed_total", "counter", text, lambda node: node.replica.snapshots_installed)
    text = "Bytes of snapshots sent to other nodes."
    yield Metric("raftq_snapshot_sent_bytes_total", "counter", text, lambda node: node.replica.snapshot_bytes_sent)
    text = "Unix time of this node's last re-seed, in which it replaced its data with a copy from the other nodes. 0 "
    text += "if there was none."
    yield Metric("raftq_reseeded_timestamp_seconds", "gauge", text, lambda node: node.reseed.reseeded_seconds)
    text = "Disk space used by the damaged files that are kept after a re-seed."
    yield Metric("raftq_reseed_kept_bytes", "gauge", text, lambda node: node.reseed.kept_bytes)
    text = "Number of times that this node has seen a new leader."
    yield Metric("raftq_leaders_met_total", "counter", text, lambda node: node.leaders_met)
    text = "Number of times that this node has transferred the leadership, because its disk was much slower than "
    text += "the other voters' disks."
    yield Metric("raftq_slow_disk_transfers_total", "counter", text, lambda node: node.replica.disk_latency.transfers)
    text = "Log lines that were dropped, because the node's stderr was not read. Audit lines are included."
    yield Metric("raftq_dropped_log_lines_total", "counter", text, lambda _node: dropped_total().lines)
    text = "Audit lines that were dropped, because the node's stderr was not read."
    yield Metric("raftq_dropped_audit_lines_total", "counter", text, lambda _node: dropped_total().audit_lines)
    text = "Earliest expiry of this node's certificates and CA certificates, as Unix time. +Inf if there are none."
    yield Metric("raftq_certificate_expires_timestamp_seconds", "gauge", text, _first_expiry)
    text = "Time since the cluster's last backup was verified and on disk. +Inf if none is recorded."
    yield Metric("raftq_backup_age_seconds", "gauge", text, _backup_age)
    text = "Time since the last data verification, regardless of its result. +Inf if there was none."
    yield Metric("raftq_verification_age_seconds", "gauge", text, _verification_age)
    text = "1 if the last verification found intact and equal data on all nodes."
    yield Metric("raftq_verification_passed", "gauge", text, lambda node: _has_result(node, "passed"))
    text = "1 if the last verification found damage or a difference. 0 if it passed or did not finish."
    yield Metric("raftq_verification_failed", "gauge", text, lambda node: _has_result(node, "failed"))


def _backup_age(node: MetricsSource) -> float:
    try:
        completed_ms = node.replica.stale().backups().completed_ms
    except NotLeader:  # the tables cannot be read, for example while a snapshot replaces them
        return math.nan
    return math.inf if completed_ms is None else max(node.replica.wall_ms() - completed_ms, 0) / 1000


def _verification_age(node: MetricsSource) -> float:
    last = node.replica.status().verification.last
    return math.inf if last is None else max(node.replica.wall_ms() - last.at_ms, 0) / 1000


def _has_result(node: MetricsSource, result: str) -> int:
    last = node.replica.status().verification.last
    return int(last is not None and last.result == result)


def _first_expiry(node: MetricsSource) -> float:
    return min((certificates.expires_seconds for certificates in node.security.certificate_sets), default=math.inf)


METRICS = tuple(_metrics())


def collect_metrics(node: MetricsSource) -> Iterator[NodeMetric]:
    for name, kind, text, value in METRICS:
        yield NodeMetric(name, text, kind, value(node))
