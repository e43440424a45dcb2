"""Rules for the time after the faults."""

import pytest

from raftq.chaos.simulation.checkers.liveness import TERMS_MAX, RecoveryChecker, StabilityChecker, converged
from raftq.chaos.simulation.history import Op, Violation
from raftq.queues import commands
from raftq.replication.raft.journal import NO_OP
from tests.chaos.simulation.fakes import FakeNode, entry, put

pytestmark = pytest.mark.sweep

A, B = entry(put("a")), entry(put("b"))


def nodes() -> list[FakeNode]:
    """Return three nodes that agree."""
    found = [FakeNode(name, [(1, NO_OP), (1, A)]) for name in ("n1", "n2", "n3")]
    for node in found:
        node.term, node.commit_index, node.applied_index = 1, 3, 3
    found[0].role = "leader"
    return found


def write(invoked_at: float, outcome: str = "ok") -> Op:
    return Op(1, "c1", "write", commands.encode(put("a")), "n1", invoked_at, invoked_at + 1, outcome)  # type: ignore[arg-type]


def test_recovered_in_time() -> None:
    liveness = RecoveryChecker(10.0, 0.5)
    assert not liveness.has_recovered(10.0, nodes(), idle=True)
    liveness.returned(write(10.5))
    assert not liveness.has_recovered(14.9, nodes(), idle=False)
    assert liveness.has_recovered(14.9, nodes(), idle=True)


@pytest.mark.parametrize("op", [write(9.9), write(10.5, "unknown"), write(10.5, "no")])
def test_no_write_succeeds(op: Op) -> None:
    liveness = RecoveryChecker(10.0, 0.5)
    liveness.returned(op)
    assert not liveness.has_recovered(14.9, nodes(), idle=True)
    with pytest.raises(Violation, match=r"liveness: no write succeeded from 10\.000 to 15\.000: n1 leader of term 1"):
        liveness.has_recovered(15.0, nodes(), idle=True)


@pytest.mark.parametrize(
    "change",
    [
        {"commit_index": 2},
        {"applied_index": 2},
        {"role": "leader"},
        {"log": [(0, NO_OP), (1, NO_OP), (1, A), (1, B)]},
        {"log": [(0, NO_OP), (1, NO_OP), (2, A)]},
    ],
)
def test_the_nodes_do_not_agree(change: dict[str, object]) -> None:
    liveness, found = RecoveryChecker(10.0, 0.5), nodes()
    liveness.returned(write(10.5))
    for name, value in change.items():
        setattr(found[2], name, value)
    assert not liveness.has_recovered(14.9, found, idle=True)
    with pytest.raises(Violation, match="liveness: the nodes did not converge"):
        liveness.has_recovered(15.0, found, idle=True)


def test_a_node_that_lacks_much_has_more_time_while_it_makes_progress() -> None:
    liveness, found = RecoveryChecker(10.0, 0.5), nodes()
    liveness.returned(write(10.5))
    whole = found[2].log
    found[2].log = whole[:1]
    assert not liveness.has_recovered(14.0, found, idle=True)
    found[2].received_bytes = 100
    assert not liveness.has_recovered(14.9, found, idle=True)
    found[2].received_bytes = 0
    found[2].log = whole[:2]
    assert not liveness.has_recovered(19.8, found, idle=True)
    found[2].received_bytes = 100
    assert not liveness.has_recovered(24.7, found, idle=True)
    found[2].received_bytes = 0  # all over again: that is not getting on
    assert not liveness.has_recovered(29.6, found, idle=True)
    found[2].received_bytes = 100
    with pytest.raises(Violation, match="did not converge"):
        liveness.has_recovered(29.7, found, idle=True)


def test_progress_does_not_extend_the_time_forever() -> None:
    liveness, found = RecoveryChecker(10.0, 0.5), nodes()
    liveness.returned(write(10.5))
    found[2].log = found[2].log[:1]
    for second in range(60):
        found[2].received_bytes += 1
        assert not liveness.has_recovered(10.0 + second, found, idle=True)
    found[2].received_bytes += 1
    with pytest.raises(Violation, match="did not converge"):
        liveness.has_recovered(70.0, found, idle=True)


def test_a_write_may_wait_for_a_node_that_lacks_much() -> None:
    liveness, found = RecoveryChecker(10.0, 0.5), nodes()
    found[2].log = found[2].log[:1]
    assert not liveness.has_recovered(14.0, found, idle=True)
    found[2].received_bytes = 100
    assert not liveness.has_recovered(15.0, found, idle=True)
    with pytest.raises(Violation, match="no write succeeded"):
        liveness.has_recovered(20.0, found, idle=True)


def test_without_a_leader_nothing_has_converged() -> None:
    found = nodes()
    assert converged(found)
    found[0].role = "follower"
    assert not converged(found)


def test_nodes_that_keep_applying_entries_have_more_time() -> None:
    """During a slow redrive the leader adds single entries, so that each follower is always one entry behind."""
    liveness, found = RecoveryChecker(10.0, 0.5), nodes()
    liveness.returned(write(10.5))
    for node in found:
        node.log += [(1, B)] * 3
    found[0].commit_index = found[0].applied_index = 4
    assert not liveness.has_recovered(14.9, found, idle=True)
    for node in found[1:]:
        node.commit_index = node.applied_index = 4
    found[0].commit_index = found[0].applied_index = 5
    assert not liveness.has_recovered(19.7, found, idle=True)
    with pytest.raises(Violation, match="liveness: the nodes did not converge"):
        liveness.has_recovered(24.8, found, idle=True)


def test_writes_must_go_on_while_a_fault_stays() -> None:
    steadiness = StabilityChecker(10.0, 0.5, nodes())
    steadiness.check(15.0, nodes())
    steadiness.returned(write(13.0))
    steadiness.returned(write(17.0, "unknown"))
    steadiness.check(19.0, nodes())
    with pytest.raises(Violation, match=r"writes under a fault: none succeeded from 14\.000 to 19\.050"):
        steadiness.check(19.05, nodes())


def test_leadership_must_not_change_again_and_again_while_a_fault_stays() -> None:
    steadiness, found = StabilityChecker(10.0, 0.5, nodes()), nodes()
    found[1].term += TERMS_MAX
    steadiness.check(10.1, found)
    found[1].term += 1
    with pytest.raises(Violation, match="steady leadership: 5 terms began"):
        steadiness.check(10.1, found)
