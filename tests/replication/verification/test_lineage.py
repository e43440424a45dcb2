"""A node and its unverified copy are one witness."""

import msgspec
import pytest

from raftq.api.diagnosis import node_rules
from raftq.replication.raft.progress import Flow
from raftq.replication.reseed import conditions
from raftq.replication.verification_results import Report, Verification, disputed_copies, outcome_of
from raftq.storage.errors import TablesDiffer
from tests.replication.halts.faulty_machine import Put
from tests.replication.halts.halts_helpers import BAD, cluster_in
from tests.replication.replicas import enqueue, replicas
from tests.replication.verification.helpers import (
    enqueue_everywhere,
    restart_changed,
    result_after,
    with_valid_checksum,
)
from tests.support.waiting import until

SETTINGS = {"verify_interval": 0, "flow": Flow(lag_bytes=64 * 1024), "checkpoint_pause": 0.01}
UNDECIDED = dict.fromkeys(("n1", "n2", "n3"), "undecided")


def result_of(reported, voters):
    """Each word is the digest of a node, followed by its sources. The nodes are named 0, 1, 2 and so on."""
    words = {str(at): word for at, word in enumerate(reported.split())}
    reports = {node: Report(word[0], ("", 1), "", frozenset(node + word[1:])) for node, word in words.items()}
    names = [str(at) for at in range(voters)]
    nodes = {node: outcome_of(node, reports, names) for node in reports}
    return Verification(5, 0, nodes, dict.fromkeys(nodes, ""), disputed_copies(reports, names))


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("reported", "voters", "expected"),
    [
        ("a a0 b", 3, "undecided " * 3),
        ("a9 a9 b", 3, "undecided " * 3),  # copies of a node that has left
        ("a a0 a0", 3, "equal " * 3),
        ("a a0", 3, "equal equal"),  # so a node with a wrong checksum can still be repaired
        ("a a b0", 3, "equal equal differs"),
        ("a a2 b", 3, "equal equal differs"),
        ("a a0 b", 2, "undecided " * 3),  # the third is a standby
        ("a a0 b a", 3, "undecided " * 4),  # a standby is no witness
        ("a a0 a b b", 5, "undecided " * 5),  # two against two
        ("a a0 a b", 5, "undecided " * 4),
        ("a a0 a b b3", 5, "equal equal equal differs differs"),
        ("a a0 a0 a b", 5, "equal equal equal equal differs"),
        ("a a a01 a0 b", 5, "undecided " * 5),
    ],
)
def test_only_a_majority_of_witnesses_overrules_a_node(reported, voters, expected):
    assert list(result_of(reported, voters).nodes.values()) == expected.split()


def test_a_late_digest_casts_doubt_on_copies_and_a_further_witness_ends_it():
    early, disputed, decided = (result_of(reported, 5) for reported in ("a a0 a0", "a a0 a0 b", "a a0 a0 b a"))
    assert early.merge(disputed) == disputed.merge(early) == disputed
    assert disputed.merge(decided) == decided.merge(disputed) == decided


async def connected(cluster):
    nodes = cluster.running
    await until(lambda: all(nodes[one]._peers.reachable(other) for one in nodes for other in nodes if one != other))
    await until(
        lambda: all(peer.reachable for one in nodes.values() for peer in one.status().peers if peer.id in nodes)
    )


async def lead(cluster, name):
    if (leader := await cluster.leader()) is not cluster.running[name]:
        await leader.transfer(name)
    return await cluster.leader()


async def copy(cluster, source, target, padding=None):
    """Keep `target` down until it needs a snapshot from `source`."""
    leader = await lead(cluster, source)
    await cluster.kill(target)
    end = leader.status().last_index
    while leader.status().first_index <= end + 1:
        await leader.propose(padding or enqueue(bytes(8000)))
        if leader.status().log_bytes > 128 * 1024:
            await leader._checkpoint_now()
    follower = await cluster.start(target)
    await until(lambda: follower.snapshots_installed and follower._raft.caught_up)
    await connected(cluster)


async def verify(cluster):
    index = await (await cluster.leader()).verify()
    return [await result_after(node, index) for node in cluster.running.values()][-1]


@pytest.mark.sweep
async def test_a_damaged_node_and_its_copy_do_not_overrule_the_healthy_node(tmp_path):
    async with replicas(tmp_path, **SETTINGS) as cluster:
        await enqueue_everywhere(cluster)
        await restart_changed(cluster, "n2", with_valid_checksum)
        await copy(cluster, "n2", "n3")
        await cluster.kill("n1")
        assert (await verify(cluster)).nodes == {"n1": "unfinished", "n2": "equal", "n3": "equal"}
        await cluster.start("n1")
        await connected(cluster)
        await cluster.kill("n3")
        await cluster.start("n3")
        await connected(cluster)
        for _ in range(2):
            result = await verify(cluster)
            assert (result.nodes, result.copies, cluster.fatal) == (UNDECIDED, [["n2", "n3"]], {})


@pytest.mark.sweep
async def test_a_copy_of_a_copy_has_the_same_source(tmp_path):
    async with replicas(tmp_path, **SETTINGS) as cluster:
        await copy(cluster, "n1", "n2")
        await copy(cluster, "n2", "n3")
        assert cluster.running["n3"]._lineage.of("n3") == {"uuid-n1", "uuid-n2", "uuid-n3"}


@pytest.mark.sweep
async def test_a_copy_is_a_witness_once_all_voters_have_agreed(tmp_path):
    async with replicas(tmp_path, **SETTINGS) as cluster:
        await enqueue_everywhere(cluster)
        earlier = await verify(cluster)
        await copy(cluster, "n1", "n3")
        lineage = cluster.running["n3"]._lineage
        lineage.on_result(earlier)
        assert lineage.fields() == {"sources": ["uuid-n1"]}
        assert (await verify(cluster)).result == "passed"
        await until(lambda: not lineage.dirty)
        await cluster.kill("n3")
        await cluster.start("n3")
        await restart_changed(cluster, "n2", with_valid_checksum)
        await (await cluster.leader()).verify()
        await until(lambda: isinstance(cluster.fatal.get("n2"), TablesDiffer))


@pytest.mark.sweep
@pytest.mark.plants_defects
async def test_a_node_and_its_copy_do_not_overrule_a_halted_node(tmp_path):
    async with cluster_in(tmp_path, **SETTINGS) as cluster:
        await copy(cluster, "n1", "n2", Put("other", "x" * 8000))
        cluster.plant("n3")
        await cluster.running["n1"].propose(Put("jobs", BAD))
        status = cluster.running["n3"].status
        await until(lambda: status().verification.copies_in_halt == ["n1", "n2"] and "n1" in status().halt.passed)
        assert not conditions.is_halted_alone(status())
        [advice] = [found.cause.help for found in node_rules.find(status(), 10**13) if found.cause.type == "halted"]
        assert "`n1` and `n2` agree, but count as one witness" in advice


async def test_a_release_that_knows_no_copies_overrules_no_newer_node(tmp_path):
    async with replicas(tmp_path, verify_interval=0) as cluster:
        verifier = (await cluster.leader())._verifier
        await cluster.kill("n3")
        await cluster.start("n3", version="older")
        await until(lambda: verifier._release("n3")[0] == "older")
        result = Verification(9, 0, {"n1": "differs"}, {"n1": verifier._start("n1")})
        for sender, stopped in (("n3", []), ("n2", ["n1"])):
            verifier.on_message(sender, {"type": "verified", "result": msgspec.msgpack.encode(result)})
            assert list(cluster.fatal) == stopped
