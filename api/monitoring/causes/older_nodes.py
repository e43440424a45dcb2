"""Translates causes of stuck work for nodes up to version 0.4.0, which refuse a response with an unknown cause type.

Newer nodes append the suffix `ALL_TYPES` to the names of their peer requests for causes, to show that they need no
translation. An older leader refuses those names. The newer follower then runs the diagnosis itself, and so also finds
the cause types that the leader does not know.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from msgspec.structs import replace

from raftq.api.monitoring.causes.cause_types import Cause, CauseType, Finding
from raftq.api.monitoring.causes.metrics_summary import CauseLabels

ALL_TYPES: Final = "-0.5"

#: Each type that was added after 0.4.0 -> the closest type of 0.4.0. The texts of a cause stay the same.
OLDER_TYPES: Final[Mapping[CauseType, CauseType]] = {
    "failing-queue": "failing-message",
    "failing-worker": "failing-message",
    "halted": "no-majority",
    "damaged-node": "silent-node",
    "differing-nodes": "disk",
    "unverified": "disk",
    "timed-pause": "paused",
    "quarantined": "paused",
    "held-messages": "no-consumer",
    "lease-limit": "rate-limit",
    "reseed": "silent-node",
    "lagging-standby": "lagging-node",
    "outdated-standby": "lagging-node",
}


def older_cause(cause: Cause) -> Cause:
    return replace(cause, type=OLDER_TYPES[cause.type]) if cause.type in OLDER_TYPES else cause


def older_finding(finding: Finding) -> Finding:
    return Finding(finding.key, older_cause(finding.cause), older_cause(finding.redacted))


def older_labels(labels: CauseLabels) -> CauseLabels:
    return labels._replace(type=OLDER_TYPES[labels.type]) if labels.type in OLDER_TYPES else labels
