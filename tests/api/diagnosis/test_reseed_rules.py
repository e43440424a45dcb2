"""What `raftq why` says about a member that copies the data again."""

from typing import Any

from msgspec.structs import replace

from raftq.api.diagnosis import node_rules
from raftq.api.diagnosis.cause_types import Cause
from raftq.replication.replica import COMPARING, CopyProblem, Reseed
from raftq.replication.reseed.conditions import machine_obstacle
from raftq.replication.verification_results import VerificationStatus
from tests.api.diagnosis.helpers import NOW_MS, peer, status
from tests.node.helpers import RECOVERY

COMMAND = "raftq cluster replace n3 n3 --peer-address n3:8701"
WAITING = Reseed("n3", "waiting", "checksum", 5.0, COMMAND, "n4 is a learner")


def causes(silent_seconds: float | None, **fields: Any) -> list[Cause]:
    seen = status(peer("n2"), peer("n3", silent_seconds), reseeds=[replace(WAITING, **fields)])
    return [found.cause for found in node_rules.find(seen, NOW_MS)]


def test_a_node_that_asks_is_not_reported_as_silent_and_is_stuck_if_it_waits_for_long() -> None:
    [cause] = causes(500.0)
    assert (cause.type, cause.level, cause.node) == ("reseed", "look", "n3")
    assert cause.text == "`n3` has damaged data, and waits to copy the data again: n4 is a learner."
    assert [cause.level for cause in causes(500.0, seconds=90.0)] == ["stuck"]


def test_a_long_comparison_of_large_data_is_not_stuck() -> None:
    seen = status(peer("n2"), peer("n3", 500.0), reseeds=[replace(WAITING, seconds=900.0, reason=COMPARING)])
    for running, level in ((True, "look"), (False, "stuck")):
        seen.verification = VerificationStatus(running=running)
        assert [found.cause.level for found in node_rules.find(seen, NOW_MS)] == [level]


def test_an_empty_folder_without_the_setting_is_stuck_at_once_and_names_the_command() -> None:
    [cause] = causes(500.0, cause="empty", automatic=False)
    assert cause.level == "stuck"
    assert f"`{COMMAND}`" in cause.help


def test_a_node_that_dies_while_it_copies_is_also_reported_as_silent() -> None:
    assert [cause.type for cause in causes(500.0, state="copying")] == ["reseed", "silent-node"]
    [cause] = causes(None, state="done", seconds=900.0)
    assert (cause.level, cause.text) == ("look", "`n3` had damaged data. It has copied the data again, and votes.")


def test_a_node_that_waits_with_an_empty_folder_does_not_claim_that_the_cluster_has_no_leader() -> None:
    seen = status(leader=None, leaderless_seconds=30.0)
    seen.reseeds = [replace(WAITING, node=seen.node_id, cause="empty", automatic=False)]
    assert [found.cause.type for found in node_rules.find(seen, NOW_MS)] == ["reseed"]


def test_a_node_whose_new_copy_is_damaged_too_is_not_reported_as_copying() -> None:
    seen = status(peer("n2"), peer("n3"), reseeds=[replace(WAITING, state="copying", seconds=30.0)])
    for found_ms, expected in ((NOW_MS - 30_000, "reseed"), (NOW_MS - 5_000, "damaged-node")):
        seen.verification = VerificationStatus(damaged={"n3": found_ms})
        assert [found.cause.type for found in node_rules.find(seen, NOW_MS)] == [expected]


def test_the_old_site_does_not_report_an_earlier_copy_of_the_recovered_node() -> None:
    seen = status(peer("n2"), peer("dr1", 500.0), reseeds=[replace(WAITING, node="dr1", state="copying")])
    assert list(node_rules.find(seen, NOW_MS, replaced_by=RECOVERY)) == []


def test_a_node_without_room_for_its_copy_is_stuck_at_once():
    [found] = node_rules.find(status(peer("n2"), peer("n3", 1.0), reseeds=[replace(WAITING, is_blocked=True)]), NOW_MS)
    assert (found.cause.level, "enlarge its disk" in found.cause.help) == ("stuck", True)


def test_an_outdated_node_says_what_it_waits_for_and_is_not_called_damaged() -> None:
    for automatic in (True, False):
        [cause] = causes(None, cause="outdated", automatic=automatic)
        assert cause.text.endswith("no room for a new copy, and waits to copy the data again: n4 is a learner.")
        assert (COMMAND in cause.help, "damage" in cause.help) == (True, False)


def test_a_copy_that_cannot_be_loaded_is_reported_unless_the_node_asks_for_a_reseed() -> None:
    problems = {"n2": CopyProblem(error="at key secret"), "n3": CopyProblem(missing_bytes=5_000_000)}
    seen = status(peer("n2"), peer("n3"), copy_problems=problems)
    assert [found.cause.text for found in node_rules.find(seen, NOW_MS)] == [
        "`n2` needs a copy of the data, and cannot load it: its last attempt has failed.",
        "`n3` needs a copy of the data, and cannot load it: its disk needs at least 5 MiB more.",
    ]
    seen.reseeds = [replace(WAITING, cause="outdated")]
    assert [found.cause.type for found in node_rules.find(seen, NOW_MS) if found.cause.node == "n3"] == ["reseed"]


def test_a_replacement_is_not_advised_if_the_copy_would_not_fit_on_the_emptied_disk() -> None:
    [cause] = causes(None, cause="outdated", is_blocked=True, reason=machine_obstacle(0, 1 << 20))
    assert (COMMAND in cause.help, "enlarge its disk" in cause.help) == (False, True)
