"""Each condition for a re-seed, with the reason that operators read."""

from typing import Any

import pytest
from msgspec.structs import replace

from raftq.replication.network.wire import ReseedDecision, ReseedRequest
from raftq.replication.raft.membership import Configuration, Member
from raftq.replication.replica import Halt, Status
from raftq.replication.reseed import conditions
from raftq.replication.reseed.conditions import Applicant, ClusterFacts
from raftq.replication.verification_results import Verification, VerificationStatus
from tests.api.diagnosis.helpers import peer, status
from tests.replication.reseed.helpers import halted_at_seven

MIB = 1 << 20
THREE = Configuration({node: Member(f"{node}:8701", uuid=f"uuid-{node}") for node in ("n1", "n2", "n3")})
HEALTHY = ClusterFacts(
    configuration=THREE,
    is_committed=True,
    live=["n1", "n2"],
    halted=[],
    versions={"n1": "0.5.0", "n2": "0.5.0"},
    absent_seconds=60.0,
    known_boot=4,
    reseeded_seconds_ago=None,
    tables_bytes=100 * MIB,
)
DAMAGED = ReseedRequest("checksum", uuid="uuid-n3", boot=4, spare_bytes=200 * MIB)
EMPTY = {"cause": "empty", "uuid": "", "boot": 0}
OLDER = {"versions": {"n1": "0.5.0", "n2": "0.4.0"}}


def applicant(peer_address: str = "n3:8701", **request: Any) -> Applicant:
    return Applicant("n3", peer_address, "0.5.0", replace(DAMAGED, **request))


def obstacle(request: dict[str, Any], facts: dict[str, Any]) -> ReseedDecision | None:
    return conditions.find_obstacle(applicant(**request), HEALTHY._replace(**facts))


def with_member(node: str, **fields: Any) -> dict[str, Any]:
    return {"configuration": THREE.with_member(node, Member(f"{node}:8701", **fields))}


@pytest.mark.parametrize(
    ("request_fields", "facts"),
    [
        ({}, {"absent_seconds": 0.0}),
        ({}, OLDER),
        ({"peer_address": "moved:8701", "boot": 5}, {}),
        ({"cause": "digest"}, {}),
        ({"reseeded_seconds_ago": 86_400.0}, {"reseeded_seconds_ago": 86_400.0}),
        (EMPTY, {}),
    ],
)
def test_a_member_of_a_healthy_cluster_needs_only_a_digest(
    request_fields: dict[str, Any], facts: dict[str, Any]
) -> None:
    assert obstacle(request_fields, facts) is None


@pytest.mark.parametrize(
    ("request_fields", "facts", "reason"),
    [
        ({}, {"configuration": THREE.without("n3")}, "n3 is not a member"),
        ({"uuid": "another"}, {}, "has another data folder"),
        ({"boot": 3}, {}, "an old copy"),
    ],
)
def test_a_folder_that_is_not_the_members_is_refused_for_good(
    request_fields: dict[str, Any], facts: dict[str, Any], reason: str
) -> None:
    decision = obstacle(request_fields, facts)
    assert decision is not None
    assert decision.state == "refused"
    assert reason in decision.reason


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("request_fields", "facts", "reason"),
    [
        ({}, {"configuration": THREE.without("n3"), "is_committed": False}, "change of the members is in progress"),
        ({"cause": "unknown"}, {}, "cause of the damage is unknown"),
        ({"uuid": ""}, {}, "has not recorded this folder"),
        ({}, with_member("n3"), "has not recorded this folder"),
        ({"cause": "digest"}, OLDER, "so does its release from that of n2"),
        ({}, {"absent_seconds": None}, "another process still responds as n3"),
        ({}, with_member("n4", voter=False), "n4 is a learner"),
        ({}, with_member("n3", voter=False, uuid="uuid-n3"), "n3 is a learner"),
        ({}, {"configuration": THREE.without("n2")}, "fewer than 3 voters"),
        ({}, {"live": ["n1"]}, "no response from n2"),
        ({}, with_member("n4", uuid="uuid-n4"), "no response from n4"),
        ({}, {"halted": ["n2"]}, "a halt on n2"),
        ({"reseeded_seconds_ago": 86_399.0}, {}, "in the last 24 hours"),
        ({"reseeded_seconds_ago": -5.0}, {}, "in the last 24 hours"),
        (EMPTY, {"reseeded_seconds_ago": 60.0}, "in the last 24 hours"),
        ({"spare_bytes": 200 * MIB - 1}, {}, "needs 1 MiB more"),
        ({"spare_bytes": -1}, {"tables_bytes": 0}, "needs 1 MiB more"),
        (EMPTY | {"automatic": False}, {}, "only with the settings join and reseed_empty"),
        (EMPTY | {"peer_address": "other:8701"}, {}, "its peer address is other:8701"),
        (EMPTY, {"absent_seconds": 59.0}, "less than a minute"),
        (EMPTY, {"absent_seconds": None}, "another process still responds"),
    ],
)
def test_a_node_waits_and_is_told_why(request_fields: dict[str, Any], facts: dict[str, Any], reason: str) -> None:
    decision = obstacle(request_fields, facts)
    assert decision is not None
    assert decision.state == "waiting"
    assert reason in decision.reason


def test_all_other_voters_must_have_finished_equal_digests() -> None:
    others = ["n1", "n2"]
    assert not conditions.digest_obstacle(others, {"n1": "equal", "n2": "equal", "n3": "unfinished"})
    assert "n2 did not finish" in conditions.digest_obstacle(others, {"n1": "equal"})
    assert "n2 did not finish" in conditions.digest_obstacle(others, {"n1": "equal", "n2": "unfinished"})
    assert "n2 is damaged too" in conditions.digest_obstacle(others, {"n1": "unfinished", "n2": "damaged"})
    for result in ("differs", "undecided"):
        assert "do not agree" in conditions.digest_obstacle(others, {"n1": "equal", "n2": result})


def test_a_standby_with_valid_checksums_is_not_reseeded_from_a_single_voter() -> None:
    standby = Member("n3:8701", voter=False, uuid="uuid-n3", standby=True)
    facts = {"configuration": THREE.without("n2").with_member("n3", standby)}
    assert obstacle({"cause": "checksum"}, facts) is None
    assert "a single voter cannot show" in obstacle({"cause": "digest"}, facts).reason


def test_only_the_replacement_of_this_very_folder_approves() -> None:
    replaced = with_member("n3", voter=False, void="uuid-n3")["configuration"]
    assert conditions.is_approved(applicant(), replaced)
    assert not conditions.is_approved(applicant(), THREE)
    assert not conditions.is_approved(applicant(), THREE.without("n3"))
    assert not conditions.is_approved(applicant(uuid="another"), replaced)
    assert not conditions.is_approved(applicant("other:8701"), replaced)
    assert not conditions.is_approved(applicant(), with_member("n3", voter=False, uuid="new")["configuration"])


def test_a_halt_counts_as_damage_only_if_all_others_run_the_same_release_and_go_on() -> None:
    def seen(*halted: str, **second: Any) -> Status:
        peers = [peer("n1"), replace(peer("n2"), **second), peer("n3")]
        return halted_at_seven(replace(status(), node_id="n3", leader="n1", peers=peers), *halted)

    assert conditions.is_halted_alone(seen("n3"))
    for other in (
        seen(),
        seen("n2"),
        seen("n2", "n3"),
        seen("n3", version="9.9.9"),
        seen("n3", reachable=False),
        seen("n3", voter=False),
        replace(seen("n3"), halts=[Halt("n3", 7, "KeyError", "", None, restarted=True)]),
        replace(seen("n3"), halts=[Halt("n3", 7, "MemoryError", "", None)]),
        replace(seen("n3"), halts=[Halt("n3", 7, "KeyError", "", None), Halt("n2", 9, "KeyError", "", None)]),
        replace(seen("n3"), verification=VerificationStatus(corrupt={"n2": 1})),
        replace(seen("n3"), verification=VerificationStatus(Verification(1, 1, {"n1": "undecided"}))),
        replace(seen("n3"), leader=None),
        replace(seen("n3"), leader="n2"),
        replace(seen("n3"), peers=[peer("n1"), peer("n3")]),
    ):
        assert not conditions.is_halted_alone(other)


def test_two_outdated_voters_do_not_wait_for_each_other_if_a_majority_confirms_the_data() -> None:
    voters, outdated = ["n1", "n2", "n3", "n4", "n5"], {"n4", "n5"}
    assert conditions.compared(voters, "n5", outdated.__contains__) == ["n1", "n2", "n3"]
    assert conditions.compared(voters, "n3", outdated.__contains__) == ["n1", "n2", "n4", "n5"]
    assert conditions.compared(voters[1:], "n5", outdated.__contains__) == ["n2", "n3", "n4"]
