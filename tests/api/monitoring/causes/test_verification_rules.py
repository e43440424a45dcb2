"""What `raftq why` reports about the nodes' data."""

from __future__ import annotations

import pytest

from raftq.api.monitoring.causes import verification_rules
from raftq.replication.verification_results import Verification, VerificationStatus

DAY_MS = 86_400_000


@pytest.mark.parametrize(
    ("status", "types"),
    [
        (VerificationStatus(interval_seconds=86_400), []),
        (VerificationStatus(damaged={"n3": 1}), ["damaged-node"]),
        (VerificationStatus(Verification(1, 1, {"n1": "undecided", "n2": "undecided"})), ["differing-nodes"]),
        (VerificationStatus(Verification(1, 1, {"n1": "incomparable", "n2": "unfinished"})), []),
        (VerificationStatus(unverified_since_ms=2 * DAY_MS, interval_seconds=86_400), []),
        (VerificationStatus(unverified_since_ms=1, interval_seconds=86_400), ["unverified"]),
        (VerificationStatus(unverified_since_ms=1, interval_seconds=0), []),
    ],
)
def test_damage_and_overdue_verifications_are_reported(status: VerificationStatus, types: list[str]) -> None:
    assert [finding.cause.type for finding in verification_rules.find(status, 3 * DAY_MS)] == types


def test_without_a_leader_nobody_is_told_to_empty_the_folder_of_a_damaged_node() -> None:
    status = VerificationStatus(damaged={"n3": 1})
    [with_leader] = verification_rules.find(status, DAY_MS)
    assert "`raftq cluster replace n3 n3`" in with_leader.cause.help
    [leaderless] = verification_rules.find(status, DAY_MS, is_leaderless=True)
    assert "empty folder" not in leaderless.cause.help
    assert "`raftq backup FILE --data FOLDER`" in leaderless.cause.help
