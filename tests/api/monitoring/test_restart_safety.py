"""The check whether a node can be restarted without making the cluster unavailable."""

import pytest
from msgspec.structs import replace

from raftq.api.monitoring.restart_safety import restart_blocker
from raftq.common.restart_safety import Lag
from raftq.replication.replica import PeerStatus
from tests.api.conftest import Client, Serve
from tests.api.diagnosis.helpers import peer, status


def following(node: str, lacks: int = 0, silent: float | None = None, unapplied: int = 0, **given: bool) -> PeerStatus:
    return replace(
        peer(node, silent), match_index=100_000 - lacks, applied_index=100_000 - max(lacks, unapplied), **given
    )


@pytest.mark.parametrize(
    ("peers", "reasons"),
    [
        ([following("n2"), following("n3")], {}),
        ([following("n2"), following("n3", lacks=900)], {}),
        (
            [following("n2"), following("n3", lacks=14_000)],
            dict.fromkeys(("n1", "n2"), "n3 is 14,000 entries behind, and 2 of 3 must work"),
        ),
        ([following("n2", unapplied=4_000), following("n3")], {"n1": ..., "n3": ...}),
        (
            [following("n2"), following("n3", silent=3.0)],
            dict.fromkeys(("n1", "n2"), "n3 does not answer, and 2 of 3 must work"),
        ),
        ([following("n2"), following("n3", silent=3.0), following("n4", voter=False)], {"n1": ..., "n2": ...}),
        ([following("n2")], dict.fromkeys(("n1", "n2"), "a cluster of two nodes needs both")),
        ([], {"n1": "it is the only node"}),
    ],
)
def test_a_node_can_be_restarted_if_a_majority_works_without_it(
    peers: list[PeerStatus], reasons: dict[str, object]
) -> None:
    seen = status(*peers, last_index=100_000, commit_index=100_000)
    seen.lags = {one.id: Lag(100_000 - one.applied_index, 0) for one in peers}
    found = {one.id: reason for one in seen.peers if (reason := restart_blocker(seen, one.id))}
    assert found == {node: found[node] if reason is ... else reason for node, reason in reasons.items()}


@pytest.mark.parametrize(("lag", "text"), [(Lag(50, 13 << 20), "50 entries (13.0 MiB)"), (Lag(1, None), "1 entry")])
def test_few_entries_of_a_large_or_unknown_size_are_a_lag(lag: Lag, text: str) -> None:
    seen = status(peer("n2"), peer("n3"), lags={"n2": Lag(0, 0), "n3": lag})
    assert restart_blocker(seen, "n2") == f"n3 is {text} behind, and 2 of 3 must work"


def test_a_lagging_voter_is_needed_while_another_one_is_down() -> None:
    seen = status(peer("n2", 5.0), peer("n3"), lags={"n3": Lag(5_000, 0)})
    assert restart_blocker(seen, "n3") == "n2 does not answer, and 2 of 3 must work"


@pytest.mark.parametrize(
    ("second", "third", "safe"),
    [
        (Lag(1_500, 0), Lag(150, 150 << 20), ["n3"]),
        (Lag(3, 3 << 20), Lag(90_000, None), ["n3"]),
        (Lag(1_500, 100), Lag(90_000, 0), ["n3"]),
        (Lag(5_000, 0), Lag(5_000, 100), ["n2", "n3"]),
    ],
)
def test_a_lagging_voter_is_needed_while_another_one_lags_more(second: Lag, third: Lag, safe: list[str]) -> None:
    seen = status(peer("n2"), peer("n3"), lags={"n2": second, "n3": third})
    assert [one.id for one in seen.peers if not restart_blocker(seen, one.id)] == safe


def test_a_voter_that_is_shutting_down_cannot_stand_in_for_another() -> None:
    seen = status(peer("n2"), peer("n3", stopping=True), lags=dict.fromkeys(("n2", "n3"), Lag(0, 0)))
    assert [one.id for one in seen.peers if not restart_blocker(seen, one.id)] == ["n3"]


async def test_the_api_says_which_nodes_can_be_restarted(client: Client) -> None:
    client.replica.members = [peer("n2"), peer("n3", 5.0)]
    [own, *others] = (await client("GET", "/v1/cluster/restarts")).json["nodes"]
    assert (own["safe"], own["reason"]) == (False, "n3 does not answer, and 2 of 3 must work")
    assert [one["safe"] for one in others] == [False, True]


async def test_a_follower_gives_the_response_of_the_leader(serve: Serve) -> None:
    """Only the leader knows which log entries each node has."""
    follower, leader = await serve(), await serve()
    leader.replica.members = [following("n2"), following("n3")]
    follower.node.follow(leader.node.url, leader.node)
    follower.replica.members = [peer("n2"), peer("n3")]
    await leader.enqueue(*range(5))
    headers = {"Raftq-Forward": "proxy"}
    found = (await follower("GET", "/v1/cluster/restarts", headers=headers)).json
    assert found == (await leader("GET", "/v1/cluster/restarts")).json
    follower.node.follow(None)
    assert (await follower("GET", "/v1/cluster/restarts", headers=headers)).status == 503


async def test_restarts_are_checked_across_releases(serve: Serve, monkeypatch: pytest.MonkeyPatch) -> None:
    """A rolling upgrade needs this check most, and a follower cannot compute it."""
    follower = await serve()
    leader = await serve()
    follower.node.follow(leader.node.url, leader.node)
    assert await leader.node.api.on_peer_request("restarts-0.18", b"")

    async def leader_of_another_release(_node: str, name: str, data: bytes, _seconds: float) -> bytes:
        assert name == "restarts"
        return await leader.node.api.on_peer_request(name, data)

    monkeypatch.setattr(follower.replica, "call_peer", leader_of_another_release)
    assert (await follower("GET", "/v1/cluster/restarts", headers={"Raftq-Forward": "proxy"})).status == 200
