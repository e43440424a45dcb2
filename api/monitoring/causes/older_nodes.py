"""Translates causes for nodes up to version 0.4.0, which refuse a response that has a type of cause they do not know.

Newer nodes add `ALL_TYPES` to the names of their requests for causes. An older leader refuses those names, so a newer
follower then searches locally, and also finds the causes that the leader does not know.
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
    "timed-pause": "paused",
    "lease-limit": "rate-limit",
}


def older_cause(cause: Cause) -> Cause:
    return replace(cause, type=OLDER_TYPES[cause.type]) if cause.type in OLDER_TYPES else cause


def older_finding(finding: Finding) -> Finding:
    return Finding(finding.key, older_cause(finding.cause), older_cause(finding.redacted))


def older_labels(labels: CauseLabels) -> CauseLabels:
    return labels._replace(type=OLDER_TYPES[labels.type]) if labels.type in OLDER_TYPES else labels
