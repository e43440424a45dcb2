"""`raftq cluster` and `raftq cluster void` on a cluster that has halted."""

from raftq.node.exit_codes import Exit
from tests.api.routes.halted_node_helpers import COMMAND, halt
from tests.cli.conftest import Raftq


async def test_the_cluster_shows_its_halt_with_the_command_and_its_risk(raftq: Raftq) -> None:
    halt(raftq.node.replica)
    ended = await raftq("cluster")
    assert ended.code == Exit.UNAVAILABLE
    for text in ("n1, n2 at log entry 7, which raised KeyError", "n3 did not promise", COMMAND, "enqueues are lost"):
        assert text in ended.out


async def test_voiding_needs_a_halt_the_missing_nodes_and_a_confirmation(raftq: Raftq) -> None:
    replica = raftq.node.replica
    assert "nothing to void" in (await raftq("cluster", "void", "--yes")).error
    halt(replica)
    assert COMMAND in (await raftq("cluster", "void", "--yes")).error
    assert "enqueues are lost" in (await raftq("cluster", "void", "--without", "n3")).error
    assert not replica.asked
    ended = await raftq("cluster", "void", "--without", "n3", "--yes")
    assert (ended.code, replica.asked) == (0, [("void", 7, ["n3"])])
    assert ended.out.startswith("voided the log entries 7 to 8, and removed n3")
    assert "with an empty folder: raftq cluster add n3" in ended.out
