"""The result of a verification, and the rules that derive it from the nodes' digests.

Invariants: a node is `equal` only if a majority of the voters has its digest. It `differs` only if a majority of the
voters, and at least two, agree on another digest and run the same release as the node. So a single voter overrules no
standby.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Final, Literal, NamedTuple, get_args

import msgspec

#: What a verification found out about one node, from the least to the most informative.
#: - `unfinished`: the node sent no digest, or too few others did.
#: - `incomparable`: its digest differs, but only from those of other releases.
#: - `undecided`: its digest differs from another one of its release, and no majority says which is right.
#: - `damaged`: it sent no digest, and has reported that its data is damaged.
#: - `equal`: a majority has its digest.
#: - `differs`: a majority of its release has another digest.
Outcome = Literal["unfinished", "incomparable", "undecided", "damaged", "equal", "differs"]
Result = Literal["passed", "failed", "unfinished"]

_RANKS: Final = get_args(Outcome)
#: A node gives up data with valid checksums only if at least this many other voters agree on theirs.
AGREEING_VOTERS_MIN: Final = 2
FAILURES: Final = ("undecided", "damaged", "differs")


class Report(NamedTuple):
    """One node's digest."""

    digest: str
    #: The node's version, and the newest state machine version that it supports.
    release: tuple[str, int]
    #: Identifies the process that computed the digest: its data folder and its start.
    start: str


class Verification(msgspec.Struct, frozen=True):
    """The result of comparing the digests of all members at one log index. Nodes store it and send it to each other."""

    index: int
    #: Cluster time of the log entry at `index`.
    at_ms: int
    nodes: dict[str, Outcome]
    #: Node id -> `Report.start`, for the nodes that sent a digest.
    starts: dict[str, str] = {}

    @property
    def result(self) -> Result:
        if any(outcome in FAILURES for outcome in self.nodes.values()):
            return "failed"
        return "passed" if set(self.nodes.values()) == {"equal"} else "unfinished"

    def merge(self, other: Verification) -> Verification:
        """Return the later verification. For the same index, combine what both know."""
        if other.index != self.index:
            return other if other.index > self.index else self
        nodes, starts = dict(self.nodes), other.starts | self.starts
        for node, outcome in other.nodes.items():
            if node not in nodes or other._rank(node) > self._rank(node):
                nodes[node] = outcome
                if node in other.starts:  # an outcome stays with the process that it is about
                    starts[node] = other.starts[node]
        return Verification(self.index, self.at_ms, nodes, starts)

    def _rank(self, node: str) -> float:
        """A single voter is equal to itself, until the late digest of a standby contradicts it."""
        if self.nodes[node] == "equal" and len(self.starts) == 1:
            return _RANKS.index("undecided") - 0.5
        return _RANKS.index(self.nodes[node])


class VerificationStatus(msgspec.Struct, frozen=True):
    """What one node knows about the state of the cluster's data."""

    #: The last verification that has ended, or None.
    last: Verification | None = None
    #: Cluster time of the last verification that passed, or None.
    passed_ms: int | None = None
    #: Cluster time since which a verification should have passed: that of the last one that did, or of the first one.
    unverified_since_ms: int | None = None
    running: bool = False
    #: The members that have exited because of damage, and have not returned -> cluster time of the exit.
    damaged: dict[str, int] = {}
    #: The voters that have found a wrong checksum, and vote until they can be re-seeded -> cluster time of the finding.
    corrupt: dict[str, int] = {}
    #: Interval between automatic verifications. 0 if they are turned off.
    interval_seconds: float = 0.0


def outcome_of(node: str, reports: Mapping[str, Report], voters: Collection[str]) -> Outcome:
    """Return what the `reports` at one log index say about `node`, which has sent one."""
    own = reports[node]
    votes = [report for name, report in reports.items() if name in voters]
    majority = len(voters) // 2 + 1
    disagreeing = [report for report in reports.values() if report.digest != own.digest]
    is_contradicted = any(report.release == own.release for report in disagreeing)
    is_alone = len(disagreeing) == len(reports) - 1
    if sum(vote.digest == own.digest for vote in votes) >= majority and not (is_alone and is_contradicted):
        return "equal"
    same_release = [vote.digest for vote in votes if vote.release == own.release]
    if any(same_release.count(digest) >= max(majority, AGREEING_VOTERS_MIN) for digest in same_release):
        return "differs"
    if is_contradicted:
        return "undecided"
    return "incomparable" if disagreeing else "unfinished"
