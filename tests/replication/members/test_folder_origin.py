"""How a folder began decides whether a voter without a uuid is that folder, whatever `join` says later."""

import pytest

from raftq.replication.raft import membership
from raftq.replication.raft.journal import CONFIGURATION, NO_OP
from tests.replication.members.bootstrap_guard_helpers import LONG, campaigns, grants, hello
from tests.replication.members.members_helpers import FIVE, rig
from tests.support.waiting import until

WITHOUT_UUIDS = CONFIGURATION + membership.bootstrap(FIVE.addresses()).encode()


async def takes_part(folder, *entries, join):
    """Start n1, and return whether it campaigns, votes, and calls itself a voter."""
    async with rig(folder, "n1", *entries, join=join) as node:
        node.peers.connect(hello(node, "n2"))
        is_voter = any(peer.voter for peer in node.replica.status().peers if peer.id == "n1")
        return {await campaigns(node, LONG), await grants(node, "vote", last_index=9), is_voter}


@pytest.mark.sweep
@pytest.mark.parametrize("entry", [NO_OP, WITHOUT_UUIDS], ids=["first configuration", "later configuration"])
@pytest.mark.parametrize("has_joined", [False, True])
async def test_only_a_founder_votes_without_a_recorded_uuid_even_if_join_changes(tmp_path, has_joined, entry):
    assert await takes_part(tmp_path, (1, entry), join=has_joined) == {not has_joined}
    assert await takes_part(tmp_path, join=not has_joined) == {not has_joined}


@pytest.mark.parametrize("join", [False, True])
async def test_a_folder_without_entries_follows_its_settings(tmp_path, join):
    async with rig(tmp_path, "n1", join=not join) as node:
        await until(lambda: node.replica._raft.journal.durable_index == 1)
    assert await takes_part(tmp_path, join=join) == {not join}
