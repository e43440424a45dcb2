"""`raftq cluster add --standby`, `promote` and `demote`, through the client and the routes."""

from unittest import mock

import click
import pytest

from raftq.api.request import leader_retries
from raftq.cli.cluster import cluster_members
from raftq.client.models import Cluster, ClusterNode
from raftq.node.exit_codes import Exit, Fatal
from raftq.replication.replica import ChangeRefused
from tests.cli.conftest import Raftq


async def test_a_standby_is_added_and_replaced_as_a_standby(raftq: Raftq) -> None:
    added = await raftq("cluster", "add", "dr1", "--standby", "--peer-address", "h:1", "--no-wait")
    assert added.out.startswith("dr1 is now a standby")
    assert raftq.node.replica.asked == [("add_standby", "dr1", "h:1", None)]
    replaced = await raftq("cluster", "replace", "dr1", "dr2", "--peer-address", "h:2", "--no-wait")
    assert replaced.out.startswith("dr2 is now a standby")


async def test_several_nodes_are_promoted_and_demoted_in_one_request(raftq: Raftq) -> None:
    assert (await raftq("cluster", "promote", "dr1", "dr2", "dr1")).out.splitlines() == [
        "dr1 is a voter",
        "dr2 is a voter",
    ]
    assert (await raftq("cluster", "demote", "n2")).out.splitlines() == ["n2 is a standby"]
    assert raftq.node.replica.asked == [("promote", ["dr1", "dr2"]), ("demote", ["n2"])]


async def test_a_refused_role_change_says_why(raftq: Raftq) -> None:
    assert "NODE is 'n1,n2'" in (await raftq("cluster", "demote", "n1,n2")).error
    raftq.node.replica.refuse = ChangeRefused("dr1 has not caught up yet")
    ended = await raftq("cluster", "promote", "dr1")
    assert ended.code == Exit.REFUSED
    assert "has not caught up yet" in ended.error


async def test_without_a_quorum_promote_refuses_and_names_recover(
    raftq: Raftq, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(leader_retries, "LEADER_WAIT_SECONDS", 0.0)
    raftq.node.follow(None)
    raftq.node.replica.is_standby = True
    ended = await raftq("cluster", "promote", "dr1")
    assert (ended.code, raftq.node.replica.asked) == (Exit.REFUSED, [])
    assert "raftq recover --data FOLDER" in ended.error


async def test_the_wait_for_a_standby_without_disk_space_ends_with_the_reason(monkeypatch: pytest.MonkeyPatch) -> None:
    full = ClusterNode(id="dr1", api_url="", voter=False, standby=True, reachable=True, disk_low=True)
    seen = Cluster(cluster_id="c", leader="n1", nodes=[ClusterNode(id="n1", api_url=""), full])
    monkeypatch.setattr(cluster_members, "STALL_TIMEOUT_SECONDS", -1.0)
    with click.Context(cluster_members.add), pytest.raises(Fatal, match="dr1 is short of disk space") as caught:
        await cluster_members._JoinProgress("dr1", None).follow(mock.Mock(cluster=mock.AsyncMock(return_value=seen)))
    assert caught.value.code is Exit.NOT_READY
