"""Translates causes of stuck work for nodes of the previous release, which refuse an unknown cause type.

A node appends a suffix to the names of its peer requests for causes, which says what types it knows. An older leader
refuses a newer suffix. The newer follower then runs the diagnosis itself, and so also finds the cause types that the
leader does not know.
"""

from collections.abc import Mapping, Sequence
from typing import Final

from msgspec.structs import replace

from raftq.api.diagnosis.cause_types import TEMPLATES, Cause, CauseType, Finding
from raftq.api.diagnosis.metrics_summary import CauseLabels

#: A type that a release does not know -> the closest type that it knows. The texts of a cause stay the same.
Translation = Mapping[CauseType, CauseType]

#: The suffix that nodes of the previous release send. They know each type without `added`.
_BASE_RELEASE: Final = "0.17"
#: The releases that have added types, oldest first. Each is also the suffix of the requests of its nodes.
RELEASES: Final = sorted(
    {_BASE_RELEASE, *(template.added.release for template in TEMPLATES.values() if template.added)},
    key=lambda release: [*map(int, release.split("."))],
)
ALL_TYPES: Final = f"-{RELEASES[-1]}"


def _types_of(releases: Sequence[str]) -> Translation:
    added = {name: template.added for name, template in TEMPLATES.items() if template.added}
    return {name: older_type for name, (release, older_type) in added.items() if release in releases}


_BY_SUFFIX: Final = {f"-{release}": _types_of(RELEASES[count:]) for count, release in enumerate(RELEASES, 1)}


def parse_request(name: str) -> tuple[str, Translation]:
    """Return the name of a peer request without its suffix, and the translation that its sender needs."""
    for suffix, types in _BY_SUFFIX.items():
        if name.endswith(suffix):
            return name.removesuffix(suffix), types
    return name, {}


def older_cause(cause: Cause, types: Translation) -> Cause:
    return replace(cause, type=types[cause.type]) if cause.type in types else cause


def older_finding(finding: Finding, types: Translation) -> Finding:
    return Finding(finding.key, older_cause(finding.cause, types), older_cause(finding.redacted, types))


def older_labels(labels: CauseLabels, types: Translation) -> CauseLabels:
    return labels._replace(type=types[labels.type]) if labels.type in types else labels
