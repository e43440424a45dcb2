"""Translates causes of stuck work for nodes of older releases, which refuse a response with an unknown cause type.

A node appends a suffix to the names of its peer requests for causes, which says what types it knows. An older leader
refuses a newer suffix. The newer follower then runs the diagnosis itself, and so also finds the cause types that the
leader does not know.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from msgspec.structs import replace

from raftq.api.monitoring.causes.cause_types import Cause, CauseType, Finding
from raftq.api.monitoring.causes.metrics_summary import CauseLabels

#: A type that a release does not know -> the closest type that it knows. The texts of a cause stay the same.
Translation = Mapping[CauseType, CauseType]

ALL_TYPES: Final = "-0.8"

#: Each type that was added after 0.7.0 -> the closest type of 0.4.0.
TYPES_AFTER_0_7: Final[Translation] = {"expiring-token": "clock", "discarded-messages": "clock"}
#: Each type that was added after 0.6.0 -> the closest type of 0.4.0.
TYPES_AFTER_0_6: Final[Translation] = {
    **TYPES_AFTER_0_7,
    "slow-disk": "lagging-node",
    "dropped-log-lines": "lagging-node",
    "missed-backup": "disk",
}
#: Each type that was added after 0.5.0 -> the closest type of 0.4.0.
TYPES_AFTER_0_5: Final[Translation] = {
    **TYPES_AFTER_0_6,
    "certificate": "clock",
    "other-cluster": "lagging-node",
    "few-voters": "lagging-node",
    "paused-group": "group-limit",
    "cancelled-batch": "waiting-batch",
}
#: Each type that was added after 0.4.0 -> the closest type of 0.4.0.
OLDER_TYPES: Final[Translation] = {
    **TYPES_AFTER_0_5,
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


def parse_request(name: str) -> tuple[str, Translation]:
    """Return the name of a peer request without its suffix, and the translation that its sender needs."""
    translations: dict[str, Translation] = {
        ALL_TYPES: {},
        "-0.7": TYPES_AFTER_0_7,
        "-0.6": TYPES_AFTER_0_6,
        "-0.5": TYPES_AFTER_0_5,
    }
    for suffix, types in translations.items():
        if name.endswith(suffix):
            return name.removesuffix(suffix), types
    return name, OLDER_TYPES


def older_cause(cause: Cause, types: Translation) -> Cause:
    return replace(cause, type=types[cause.type]) if cause.type in types else cause


def older_finding(finding: Finding, types: Translation) -> Finding:
    return Finding(finding.key, older_cause(finding.cause, types), older_cause(finding.redacted, types))


def older_labels(labels: CauseLabels, types: Translation) -> CauseLabels:
    return labels._replace(type=types[labels.type]) if labels.type in types else labels
