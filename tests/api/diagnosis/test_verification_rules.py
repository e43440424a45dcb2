"""What `raftq why` reports about the nodes' data."""

import pytest
from msgspec.structs import replace

from raftq.api.diagnosis import verification_rules
from raftq.replication.replica import Halt
from raftq.replication.verification_results import Verification, VerificationStatus
from tests.api.diagnosis.helpers import peer, status

DAY_MS = 86_400_000


@pytest.mark.parametrize(
    ("verification", "types"),
    [
        (VerificationStatus(interval_seconds=86_400), []),
        (VerificationStatus(damaged={"n3": 1}), ["damaged-node"]),
        (VerificationStatus(corrupt={"n3": 1}), ["damaged-node"]),
        (VerificationStatus(Verification(1, 1, {"n1": "undecided", "n2": "undecided"})), ["differing-nodes"]),
        (VerificationStatus(Verification(1, 1, {"n1": "incomparable", "n2": "unfinished"})), []),
        (VerificationStatus(unverified_since_ms=2 * DAY_MS, interval_seconds=86_400), []),
        (VerificationStatus(unverified_since_ms=1, interval_seconds=86_400), ["unverified"]),
        (VerificationStatus(unverified_since_ms=1, interval_seconds=0), []),
    ],
)
def test_damage_and_overdue_verifications_are_reported(verification: VerificationStatus, types: list[str]) -> None:
    assert [cause.type for cause in causes(verification)] == types


def causes(verification, *peers, is_leaderless=False, **fields):
    seen = replace(status(*peers or (peer("n2"), peer("n3"))), verification=verification, **fields)
    return [found.cause for found in verification_rules.find(seen, 3 * DAY_MS, (), is_leaderless=is_leaderless)]


def test_without_a_leader_nobody_is_told_to_empty_the_folder_of_a_damaged_node() -> None:
    damaged = VerificationStatus(damaged={"n3": 1})
    [with_leader] = causes(damaged)
    assert "`raftq cluster replace n3 n3`" in with_leader.help
    [leaderless] = causes(damaged, is_leaderless=True)
    assert "empty folder" not in leaderless.help
    assert "`raftq backup FILE --data FOLDER`" in leaderless.help
    just_lost = [*causes(damaged, leader=None), *causes(VerificationStatus(damaged={"n2": 1, "n3": 1}))]
    assert ["Keep its folder" in cause.help for cause in just_lost] == [True] * 3


def test_nobody_is_told_to_replace_a_node_while_the_leader_is_halted() -> None:
    [cause] = causes(VerificationStatus(damaged={"n3": 1}), halts=[Halt("n1", 7, "KeyError", "", None)])
    assert ("replace n3" in cause.help, "end the halt first" in cause.help) == (False, True)


def test_a_backup_is_advised_if_no_voter_has_intact_data() -> None:
    some, none = VerificationStatus(corrupt={"n2": 1}), VerificationStatus(corrupt={"n1": 1, "n2": 1, "n3": 1})
    assert ["raftq backup" in causes(each)[0].help for each in (some, none)] == [False, True]


def test_standbys_that_differ_from_a_single_voter_can_be_promoted_so_that_a_majority_decides() -> None:
    standbys = [replace(peer(name), voter=False, standby=True) for name in ("dr1", "dr2")]
    [cause] = causes(VerificationStatus(Verification(1, 1, {"n1": "undecided", "dr1": "undecided"})), *standbys)
    assert "`raftq cluster promote dr1 dr2`" in cause.help


def test_a_learner_is_no_intact_voter_and_of_two_corrupt_voters_a_follower_is_replaced() -> None:
    [alone] = causes(VerificationStatus(corrupt={"n1": 1}), replace(peer("n2"), voter=False))
    assert "No voter has intact data" in alone.help
    first, _ = causes(VerificationStatus(corrupt={"n1": 1, "n2": 1}))
    assert "`raftq cluster replace n2 n2`" in first.help


def test_nobody_is_told_to_promote_a_standby_that_is_down() -> None:
    standbys = [replace(each, voter=False, standby=True) for each in (peer("dr1"), peer("dr2", 60.0))]
    [cause] = causes(VerificationStatus(Verification(1, 1, {"n1": "undecided", "dr1": "undecided"})), *standbys)
    assert "promote" not in cause.help


def test_an_operator_learns_which_nodes_are_one_witness_and_how_to_decide() -> None:
    last = Verification(1, 1, dict.fromkeys(("n1", "n2", "n3"), "undecided"), copies=[["n1", "n3"]])
    [cause] = causes(VerificationStatus(last))
    assert (cause.type, cause.level) == ("differing-nodes", "stuck")
    assert cause.help.startswith("`n1` and `n3` agree, but count as one witness")
    assert cause.help.index("cluster transfer") < cause.help.index("cluster replace")
