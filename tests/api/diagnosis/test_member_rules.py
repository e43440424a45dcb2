"""`raftq why` reports what the members know about themselves: other clusters, certificates and failed handshakes."""

import msgspec
import pytest

from raftq.api.diagnosis import certificate_rules, node_rules, recovery_rules
from raftq.api.diagnosis.voter_rules import VoterWatch
from raftq.api.trackers import member_reports
from raftq.api.trackers.member_reports import CertificateExpiry, MemberReport, OtherNode
from raftq.replication.replica import ChangeRefused
from tests.api.conftest import Client
from tests.api.diagnosis.helpers import NOW_MS, RECOVERY, peer, status
from tests.api.standby_helpers import standby

DAY_MS = 86_400_000
THREE = status(peer("n2"), peer("n3"))


@pytest.mark.parametrize(
    ("other", "level", "words"),
    [
        (OtherNode("old", "o1"), "stuck", "Clients can still use `o1`"),
        (OtherNode("old", "o1", is_stopped=True), "look", "has stopped serving clients"),
        (OtherNode("third", "o1"), "look", "`third` tries to connect"),
    ],
)
def test_the_recovered_cluster_reports_another_cluster_that_any_member_has_met(
    other: OtherNode, level: str, words: str
) -> None:
    reports = {"n1": MemberReport(recoveries=[RECOVERY]), "n3": MemberReport(other_nodes=[other])}
    [found] = recovery_rules.find(THREE, reports, NOW_MS)
    assert (found.cause.type, found.cause.level, words in found.cause.text) == ("other-cluster", level, True)


def test_the_old_site_names_its_successor_and_does_not_advise_replacing_it() -> None:
    seen, reports = status(standby(600, silent=600)), {"n1": MemberReport(stopped_by=RECOVERY)}
    [found] = recovery_rules.find(seen, reports, NOW_MS)
    assert "`dr1` was recovered as the cluster `new`" in found.cause.text
    assert (found.cause.level, "--serve-again" in found.cause.help) == ("stuck", True)
    assert list(node_rules.find(seen, NOW_MS, {}, recovery_rules.replaced_by(reports))) == []


def test_too_few_voters_are_reported_at_once_after_a_recovery() -> None:
    two, recovered = status(peer("n2"), standby()), {"n1": MemberReport(recoveries=[RECOVERY])}
    [found] = VoterWatch().find(two, recovered, NOW_MS)
    assert (found.cause.type, found.cause.level, "only 2 voters" in found.cause.text) == ("few-voters", "look", True)
    assert VoterWatch().find(THREE, recovered, NOW_MS) == []


def test_two_voters_are_reported_after_30_seconds() -> None:
    watch = VoterWatch()

    def texts_at(seconds: int, *others: str) -> list[str]:
        found = watch.find(status(*map(peer, others), standby()), {"n1": MemberReport()}, NOW_MS + 1000 * seconds)
        return [finding.cause.text for finding in found]

    assert texts_at(0) == texts_at(60) == texts_at(70, "n2") == texts_at(99, "n2") == []
    assert texts_at(100, "n2") == ["The cluster has only 2 voters, so it tolerates no failure."]
    assert texts_at(101, "n2", "n3") == texts_at(102, "n2") == []


@pytest.mark.parametrize("member", [peer("n2", 40.0), standby(0, silent=40, node="n2")], ids=["voter", "standby"])
def test_a_member_that_runs_is_not_called_stopped(member) -> None:
    [found] = node_rules.find(status(member), NOW_MS, {"n2": "its cluster_id is 'a', not 'b'"})
    assert found.cause.text.endswith("the handshake fails: its cluster_id is 'a', not 'b'.")
    assert "Start it" not in found.cause.help


def test_a_standby_that_reaches_no_voter_says_so_at_once() -> None:
    seen = msgspec.structs.replace(status(node_id="dr1", leader=None), peers=[peer("n1", 0.1), standby()])
    [found] = node_rules.find(seen, NOW_MS)
    assert (found.cause.level, found.cause.headline) == ("stuck", "This standby reaches no voter")
    assert "docs/operating/standby.md#failover-recover-from-a-lost-site" in found.cause.help
    assert list(node_rules.find(status(standby(), node_id="dr1", leader=None), NOW_MS)) == [], "an election"
    assert list(node_rules.find(status(standby(), node_id="dr1", leader=None, leaderless_seconds=2.5), NOW_MS))
    seen.peers[0].version = None
    assert list(node_rules.find(seen, NOW_MS)) == [], "the standby has just started, and has met no voter yet"


@pytest.mark.parametrize(("days", "levels"), [(31, []), (29, ["look"]), (-1, ["stuck"])])
def test_a_certificate_is_reported_30_days_before_it_expires(days: int, levels: list[str]) -> None:
    reports = {"dr1": MemberReport(certificate=CertificateExpiry("the certificate a.crt", NOW_MS + days * DAY_MS))}
    assert [found.cause.level for found in certificate_rules.find(reports, NOW_MS)] == levels


async def test_the_leader_reports_the_certificate_of_a_standby_next_to_an_older_node(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def call_peer(node: str, name: str, _data: bytes, _within: float) -> bytes:
        if (node, name) != ("dr1", member_reports.PEER_CALL):
            raise ChangeRefused("upgrade it")
        return msgspec.msgpack.encode(MemberReport(certificate=CertificateExpiry("the certificate a.crt", 1)))

    client.replica.members = [peer("n2"), standby()]
    monkeypatch.setattr(client.replica, "call_peer", call_peer)
    await client.node.api.shared.members.poll()
    [cause] = (await client("GET", "/v1/causes")).json["causes"]
    assert (cause["type"], cause["node"]) == ("certificate", "dr1")


def test_a_drill_does_not_hide_that_production_has_no_leader() -> None:
    reports = {"n1": MemberReport(other_nodes=[OtherNode("new", "dr1", recovery=RECOVERY)])}
    [found] = recovery_rules.find(status(leader=None, leaderless_seconds=30.0), reports, NOW_MS)
    assert ("has no leader" in found.cause.text, "start the nodes" in found.cause.help) == (True, True)


def test_a_learner_that_waits_for_disk_space_is_reported_without_stopping_work() -> None:
    learner = msgspec.structs.replace(peer("n4", disk_low=True), role="learner", voter=False)
    [found] = node_rules.find(status(learner), NOW_MS)
    assert (found.cause.type, found.cause.level, "stays a learner" in found.cause.text) == ("disk", "look", True)
