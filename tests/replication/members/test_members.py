"""A whole replica with scripted peers: a name counts only with the data folder that the configuration names."""

from pathlib import Path

import pytest

from raftq.replication.members.peer_admission import PERMANENT
from raftq.replication.network.wire import Refusal
from raftq.replication.raft.journal import CONFIGURATION, NO_OP
from raftq.replication.raft.membership import Configuration, Member
from tests.replication.members.members_helpers import FIVE, rig
from tests.support.waiting import until

#: The folder of n2 is to be exchanged; the new one is known; it votes.
VOID = FIVE.with_member("n2", Member("h:9", voter=False, void="u2"))
NAMED = FIVE.with_member("n2", Member("h:9", voter=False, uuid="new"))
EXCHANGED = FIVE.with_member("n2", Member("h:9", voter=True, uuid="new"))


def configured(configuration: Configuration) -> bytes:
    return CONFIGURATION + configuration.encode()


async def test_a_guest_with_the_name_of_a_voter_does_not_vote(tmp_path: Path) -> None:
    """To n3 the new folder of n2 is a guest: it may lead by a configuration that n3 does not have. But it is not the
    voter n2, which may have acknowledged entries that n3 lacks."""
    async with rig(tmp_path, "n3", (3, configured(FIVE)), (4, NO_OP)) as found:
        assert found.peers.connect(found.hello("n1", "u1", 2)) is None
        assert found.peers.connect(found.hello("n4", "u4", 2)) is None
        found.peers.connect(found.hello("n2", "new", 3))
        await found.canvass("n1", "n4")
        await until(lambda: found.replica.status().role == "candidate")
        asked = found.replica._raft.term
        await found.answer("vote_answer", asked, "n2", "n1")
        assert found.replica.status().role == "candidate"
        await found.answer("vote_answer", asked, "n4")
        await until(lambda: found.replica.status().role == "leader")


async def test_a_new_folder_does_not_vote_when_its_configuration_is_truncated(tmp_path: Path) -> None:
    """n1 had the entry that gives n2 a new folder. Another leader overwrites it, so n2 is its old folder again."""
    async with rig(tmp_path, "n1", (3, configured(FIVE)), (3, configured(VOID))) as found:
        assert found.peers.connect(found.hello("n2", "new", 3)) is None
        for node in ("n4", "n5"):
            assert found.peers.connect(found.hello(node, f"u{node[1]}", 2)) is None
        await found.append("n4", 2, (4, NO_OP), term=4, commit=2)
        assert found.replica._raft.configuration == FIVE
        await found.canvass("n4", "n5")
        await until(lambda: found.replica.status().role == "candidate")
        asked = found.replica._raft.term
        await found.answer("vote_answer", asked, "n2", "n4")
        assert found.replica.status().role == "candidate"
        await found.answer("vote_answer", asked, "n5")
        await until(lambda: found.replica.status().role == "leader")


async def test_an_old_folder_does_not_vote_when_one_append_replaces_it(tmp_path: Path) -> None:
    """n3 was away while n2 got a new folder. It is connected with the old one, and receives all steps at once: n2
    votes before and after them."""
    async with rig(tmp_path, "n3", (3, configured(FIVE))) as found:
        assert found.peers.connect(found.hello("n2", "u2", 2)) is None
        for node in ("n1", "n4"):
            assert found.peers.connect(found.hello(node, f"u{node[1]}", 2)) is None
        steps = [(3, configured(configuration)) for configuration in (VOID, NAMED, EXCHANGED)]
        await found.append("n1", 2, *steps, term=3, commit=5)
        assert found.replica._raft.configuration == EXCHANGED
        await found.canvass("n1", "n4")
        await until(lambda: found.replica.status().role == "candidate")
        asked = found.replica._raft.term
        await found.answer("vote_answer", asked, "n2", "n1")
        assert found.replica.status().role == "candidate"
        await found.answer("vote_answer", asked, "n4")
        await until(lambda: found.replica.status().role == "leader")


async def test_a_node_that_an_uncommitted_change_removes_may_lead(tmp_path: Path) -> None:
    """n1 has an entry that removes n5, and no other node has it. n5 leads, and must be admitted: otherwise n1 never
    learns that the entry was overwritten."""
    async with rig(tmp_path, "n1", (3, configured(FIVE)), (3, configured(FIVE.without("n5")))) as found:
        assert found.peers.connect(found.hello("n5", "u5", 2, term=4)) is None
        await found.append("n5", 2, (4, NO_OP), term=4, commit=3)
        assert found.replica._raft.configuration == FIVE


async def test_a_folder_that_an_uncommitted_change_replaces_may_lead(tmp_path: Path) -> None:
    async with rig(tmp_path, "n1", (3, configured(FIVE)), (3, configured(VOID))) as found:
        assert found.peers.connect(found.hello("n2", "u2", 2, term=4)) is None
        await found.append("n2", 2, (4, NO_OP), term=4, commit=3)
        assert found.replica._raft.configuration == FIVE


async def test_a_delayed_hello_does_not_exclude_a_node(tmp_path: Path) -> None:
    """The peer compares it with what the node acknowledged later."""
    with pytest.raises(AssertionError, match="but it had acknowledged 4"):  # noqa: PT012 - what the rig ends with
        async with rig(tmp_path, "n3", (1, configured(FIVE)), (1, NO_OP)) as found:
            last = found.replica.status().last_index
            found.peers.refuse("n2", Refusal("", final=True, config_index=PERMANENT, acknowledged=last))
            await found.taken_in()
            assert not found.replica._closed
            reason = f"the log of node n3 ends at {last}, but it had acknowledged {last + 1}"
            found.peers.refuse("n2", Refusal(reason, final=True, config_index=PERMANENT, acknowledged=last + 1))
            await until(lambda: found.replica._closed)


async def test_an_old_copy_of_a_folder_that_waits_to_be_added_ends(tmp_path: Path) -> None:
    """Other refusals only delay it: the peer may not know yet that it was added."""
    reason = "node n6 has an old copy of its data folder (start 2, seen 3)"
    with pytest.raises(AssertionError, match="has an old copy"):  # noqa: PT012 - what the rig ends with
        async with rig(tmp_path, "n6", join=True) as found:
            found.peers.refuse("n2", Refusal("it was removed", final=True, config_index=7))
            await found.taken_in()
            assert not found.replica._closed
            found.peers.refuse("n2", Refusal(reason, final=True, config_index=PERMANENT))
            await until(lambda: found.replica._closed)
