"""The result of a verification, and the rules that derive it from the nodes' digests.

Invariants: a node is `equal` only if a majority of the voters has its digest. It `differs` only if a majority of the
voters, and at least two, agree on another digest and run the same release as the node. So a single voter overrules no
standby. That majority must also be a majority of the witnesses, and at least two: a node and its unverified copies are
one witness (see `verification.lineage`).
"""

from collections.abc import Collection, Mapping
from typing import Final, Literal, NamedTuple, get_args

import msgspec

#: What a verification found out about one node, from the least to the most informative.
#: - `unfinished`: the node sent no digest, or too few others did.
#: - `incomparable`: its digest differs, but only from those of other releases.
#: - `undecided`: its digest differs from another one of its release, and no majority of witnesses says which is right.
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
    #: Uuids of the node's data folder, and of the folders of which it is an unverified copy.
    lineage: frozenset[str] = frozenset()


class Verification(msgspec.Struct, frozen=True):
    """The result of comparing the digests of all members at one log index. Nodes store it and send it to each other."""

    index: int
    #: Cluster time of the log entry at `index`.
    at_ms: int
    nodes: dict[str, Outcome]
    #: Node id -> `Report.start`, for the nodes that sent a digest.
    starts: dict[str, str] = {}
    #: If a majority has agreed, but is too few witnesses to decide: its groups of nodes that are one witness.
    copies: list[list[str]] = []

    @property
    def result(self) -> Result:
        if any(outcome in FAILURES for outcome in self.nodes.values()):
            return "failed"
        return "passed" if set(self.nodes.values()) == {"equal"} else "unfinished"

    def merge(self, other: Verification) -> Verification:
        """Return the later verification. For the same index, combine what both know."""
        if other.index != self.index:
            return other if other.index > self.index else self
        nodes = dict(self.nodes)
        starts = other.starts | self.starts
        for node, outcome in other.nodes.items():
            if node not in nodes or other._rank(node) > self._rank(node):
                nodes[node] = outcome
                if node in other.starts:  # an outcome stays with the process that it is about
                    starts[node] = other.starts[node]
        copies = (self.copies or other.copies) if "undecided" in nodes.values() else []
        return Verification(self.index, self.at_ms, nodes, starts, copies)

    def _rank(self, node: str) -> float:
        """A single voter, or a majority of copies, is equal only until a late digest contradicts it. The late digest of
        a further witness may then decide for that majority.
        """
        if self.nodes[node] == "undecided" and self.copies:
            return _RANKS.index("equal") + 0.25
        if self.nodes[node] == "equal" and "differs" in self.nodes.values():
            return _RANKS.index("equal") + 0.5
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
    #: While a member is halted: the other voters, if they are only one witness, and so cannot overrule that member.
    copies_in_halt: list[str] = []


def witnesses(lineages: Mapping[str, frozenset[str]]) -> list[list[str]]:
    """Group the nodes whose lineages overlap, directly or through other nodes. Each group is one witness."""
    groups: list[list[str]] = []
    for node, lineage in lineages.items():
        related = [group for group in groups if any(lineage & lineages[other] for other in group)]
        groups = [group for group in groups if group not in related]
        groups.append(sorted([node, *(other for group in related for other in group)]))
    return sorted(groups)


def disputed_copies(reports: Mapping[str, Report], voters: Collection[str]) -> list[list[str]]:
    """If a majority of the voters is contradicted, and is too few witnesses to decide, return its groups of copies."""
    votes = {node: (report.digest, report.release) for node, report in reports.items() if node in voters}
    majority = [node for node, vote in votes.items() if 2 * list(votes.values()).count(vote) > len(voters)]
    if not majority:
        return []
    digest, release = votes[majority[0]]
    if all(report.digest == digest for report in reports.values() if report.release == release):
        return []
    # A voter without a digest might contradict the majority too.
    others = {
        node: reports[node].lineage if node in reports else frozenset() for node in voters if node not in majority
    }
    agreeing = witnesses({node: reports[node].lineage for node in majority})
    if len(agreeing) >= max(len(witnesses(others)) + 1, AGREEING_VOTERS_MIN):
        return []
    return [group for group in agreeing if len(group) > 1]


def outcome_of(node: str, reports: Mapping[str, Report], voters: Collection[str]) -> Outcome:
    """Return what the `reports` at one log index say about `node`, which has sent one."""
    own = reports[node]
    votes = [report for name, report in reports.items() if name in voters]
    majority = len(voters) // 2 + 1
    disagreeing = [report for report in reports.values() if report.digest != own.digest]
    is_contradicted = any(report.release == own.release for report in disagreeing)
    if is_contradicted and disputed_copies(reports, voters):
        return "undecided"
    is_alone = len(disagreeing) == len(reports) - 1
    if sum(vote.digest == own.digest for vote in votes) >= majority and not (is_alone and is_contradicted):
        return "equal"
    same_release = [vote.digest for vote in votes if vote.release == own.release]
    if any(same_release.count(digest) >= max(majority, AGREEING_VOTERS_MIN) for digest in same_release):
        return "differs"
    if is_contradicted:
        return "undecided"
    return "incomparable" if disagreeing else "unfinished"
