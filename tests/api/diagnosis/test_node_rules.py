"""`raftq why` names unhealthy nodes, but reports nothing during a normal upgrade or election."""

import pytest

from raftq.api.diagnosis import node_rules
from raftq.replication.replica import CommitWait, DialFailure, MemberProblem, ProblemKind, Status
from tests.api.conftest import Client
from tests.api.diagnosis.helpers import NOW_MS, peer, status, texts


def test_a_node_that_is_silent_for_10_seconds_is_stuck() -> None:
    assert texts(status(peer("n2", 9.9), peer("n3"))) == []
    [found] = node_rules.find(status(peer("n2", 12.0), peer("n3")), NOW_MS)
    assert (found.cause.type, found.cause.level, found.cause.node) == ("silent-node", "stuck", "n2")
    assert found.cause.text == "`n2` has not responded for 12 s."
    assert found.cause.since_ms == NOW_MS - 12_000


def test_a_rolling_upgrade_is_silent_unless_a_node_does_not_return() -> None:
    for node in ("n2", "n3"):
        for seconds in range(0, 120, 5):
            other = peer("n3" if node == "n2" else "n2")
            assert texts(status(peer(node, float(seconds), stopping=True), other)) == []
    assert texts(status(peer("n2", 180.0, stopping=True))) == [
        "`n2` has not responded for 3 min, since it was stopped."
    ]


def test_every_node_can_say_that_it_sees_no_leader_and_whom_it_misses() -> None:
    missed = [peer("n2", 60.0), peer("n3", 60.0)]
    assert texts(status(*missed, leader=None, leaderless_seconds=4.0)) == texts(status()) == []
    [found] = node_rules.find(status(*missed, leader=None, leaderless_seconds=7.0), NOW_MS)
    assert (found.cause.type, found.cause.level) == ("no-majority", "stuck")
    assert found.cause.text == (
        "`n1` has seen no leader for 7 s, and does not reach `n2` and `n3`. Nothing is enqueued, leased or acked."
    )


@pytest.mark.parametrize(
    ("kind", "amount", "patience", "cause", "text"),
    [
        ("disk-low", 0, 0, "disk stuck", "`n2` has 9 MiB left, so the cluster refuses enqueues."),
        ("disk-near", 900 << 20, 300, "disk look", "`n2` has 900 MiB of free disk. Below its reserve, the cluster"),
        (
            "lag",
            1234,
            60,
            "lagging-node look",
            "`n2` is 1,234 entries behind the leader, and has not reduced its lag for 1 min",
        ),
        (
            "behind",
            14_000,
            300,
            "lagging-node look",
            "`n2` is 14,000 entries behind the leader, and has not caught up for",
        ),
        ("clock", -4000, 300, "clock look", "The clock of `n2` is 4 s behind the cluster's, so `n2` cannot lead."),
        ("ahead", 120_000, 300, "clock look", "Cluster time is 2 min ahead of the nodes' clocks"),
    ],
)
def test_a_trouble_counts_only_if_it_lasts(
    kind: ProblemKind, amount: int, patience: int, cause: str, text: str
) -> None:
    def seen(seconds: float) -> Status:
        return status(peer("n2"), troubles=[MemberProblem(kind, "n2", seconds, amount, "9 MiB left")])

    if patience:
        assert texts(seen(patience - 1)) == []
    [found] = node_rules.find(seen(patience), NOW_MS)
    assert f"{found.cause.type} {found.cause.level}" == cause
    assert found.cause.text.startswith(text)
    assert not found.cause.help.startswith("'")


async def test_the_api_lists_the_nodes_in_trouble(client: Client) -> None:
    assert (await client("GET", "/v1/causes")).json == {"causes": []}
    client.replica.members = [peer("n2", 12.0)]
    client.node.forget_causes()
    [cause] = (await client("GET", "/v1/causes")).json["causes"]
    assert (cause["type"], cause["node"]) == ("silent-node", "n2")


async def test_what_stops_everything_comes_first(client: Client) -> None:
    await client.enqueue("a")
    client.replica.later(600)
    found = client.replica.status()
    found.troubles = [MemberProblem("disk-low", "n2", 1.0, 0, "9 MiB left")]
    client.replica.status = lambda: found  # type: ignore[method-assign]
    for path in ("/v1/causes", "/v1/queues/jobs/causes"):
        first, second = (await client("GET", path)).json["causes"]
        assert first["headline"] == "New messages are refused: the disk of n2 is full"
        assert (second["type"], "headline" in second) == ("no-consumer", False)


async def test_without_a_majority_every_queue_is_stuck(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    await client.enqueue("a")
    client.node.follow(None)
    now = client.replica.status()
    now.leaderless_seconds = 7.0
    monkeypatch.setattr(client.replica, "status", lambda: now)
    for path in ("/v1/causes", "/v1/queues/jobs/causes"):
        causes = (await client("GET", path)).json["causes"]
        assert (causes[0]["type"], causes[0]["level"]) == ("no-majority", "stuck")


def advice(seen, failures=None):
    return next(node_rules.find(seen, NOW_MS, failures)).cause.help


def test_running_nodes_are_not_to_be_started_when_elections_fail():
    leaderless = {"leader": None, "leaderless_seconds": 9.0}
    slow = advice(status(peer("n2"), peer("n3"), write_seconds=0.5, **leaderless))
    assert ("no election succeeds" in slow, "took 0.5 s" in slow, "start" in slow.lower()) == (True, True, False)
    silent = status(peer("n2", 9.0), peer("n3", 9.0), connected=["n2"], **leaderless)
    assert "no connection to `n3`: start" in advice(silent)
    assert "open connections to `n2`" in advice(silent)
    assert "start" not in advice(silent, {"n3": "another secret"}).lower()


@pytest.mark.parametrize(
    ("low", "silent", "may_leave"), [(["n2"], None, True), (["n2", "n3"], None, False), (["n2"], 5.0, False)]
)
def test_a_full_follower_is_to_be_taken_out_only_if_a_majority_has_room(low, silent, may_leave):
    troubles = [MemberProblem("disk-low", node, 1.0, 0, "9 MiB left") for node in low]
    text = advice(status(peer("n2"), peer("n3", silent), troubles=troubles))
    assert "lower `disk_reserve_bytes`" in text
    assert ("stop `n2`" in text, "`raftq cluster demote n2`" in text) == (may_leave, may_leave)


@pytest.mark.parametrize("node", ["n1", "n2"])
def test_a_slow_disk_is_reported_with_a_transfer_only_for_the_leader(node):
    seen = status(peer("n2"), peer("n3"), troubles=[MemberProblem("disk-slow", node, 0.0, 120, "n3")])
    assert f"120 ms on `{node}`" in texts(seen)[0]
    assert ("`raftq cluster transfer n3`" in advice(seen)) == (node == "n1")


def test_a_corrupt_voter_without_room_is_stuck():
    seen = status(peer("n2"), peer("n3"), reseed_obstacles={"n3": "its disk needs 9 MiB more"})
    seen.verification.corrupt["n3"] = NOW_MS
    [found] = node_rules.find(seen, NOW_MS)
    assert (found.cause.level, "9 MiB more" in found.cause.text, "enlarge" in found.cause.help) == ("stuck", True, True)


def test_only_nodes_that_drop_log_lines_are_reported():
    [found] = node_rules.find_dropped_log_lines({"n1": 0, "n2": 1200})
    assert found.cause.text.startswith("`n2` has dropped 1,200 lines")


def test_a_node_from_another_backup_is_to_be_restored_again() -> None:
    failures = {"n3": "the nodes were restored from different backups"}
    [found] = node_rules.find(status(peer("n2"), peer("n3", 12.0)), NOW_MS, failures)
    assert failures["n3"] in found.cause.text
    assert found.cause.help.startswith("Restore `n3` from the backup of the other nodes")
    assert found.cause.help.endswith("Do not replace the node.")
    alone = status(peer("n2", 12.0), peer("n3", 12.0), leader=None, leaderless_seconds=12.0)
    [found] = node_rules.find(alone, NOW_MS, failures)
    assert "from the same backup" in found.cause.help


@pytest.mark.parametrize("cluster", [{}, {"leader": None, "leaderless_seconds": 9.0}])
@pytest.mark.parametrize("sign", [{"connected": ["n3"]}, {"dial_failures": {"n3": DialFailure("silence", True)}}])
def test_a_silent_node_that_takes_connections_is_not_to_be_started_or_replaced(cluster, sign):
    text = advice(status(peer("n2"), peer("n3", 20.0), **cluster, **sign))
    assert "MTU" in text
    assert "start" not in text.lower()
    assert "replace" not in text


def test_the_advice_for_a_silent_node_says_why_no_connection_is_made():
    failures = {"n3": DialFailure("the name does not resolve", False)}
    text = advice(status(peer("n2"), peer("n3", 20.0), dial_failures=failures))
    assert "Start it again" in text
    assert "the name does not resolve" in text


async def test_slow_commits_are_a_cause_of_the_cluster_and_of_each_queue(client: Client, monkeypatch):
    await client.enqueue("a")
    seen = client.replica.status()
    seen.slow_commit = CommitWait(8.0, ["n2", "n3"])
    monkeypatch.setattr(client.replica, "status", lambda: seen)
    for path in ("/v1/causes", "/v1/queues/jobs/causes"):
        causes = {cause["type"]: cause for cause in (await client("GET", path)).json["causes"]}
        assert "has waited 8 s or more for `n2` and `n3`" in causes["slow-commits"]["text"]


def test_the_slow_commits_of_earlier_leaders_are_one_cause():
    [found] = node_rules.find_slow_commits({"n1": None, "n2": CommitWait(9, ["n1"]), "n3": CommitWait(2, ["n1"])})
    assert "`n2` has waited 9 s" in found.cause.text
