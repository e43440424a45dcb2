"""The checks that matter when an entry is voided or a replica is damaged each report their violation."""

from contextlib import nullcontext

import msgspec
import pytest

from raftq.chaos.simulation.checkers import Checkers, Violation
from raftq.chaos.simulation.checkers.containment import FolderChecker
from raftq.chaos.simulation.checkers.linearizable import LinearizabilityChecker
from raftq.chaos.simulation.history import History
from raftq.queues.commands import Ack, Lease, Slots
from raftq.queues.delivery import Delivery
from raftq.queues.replies import Leased, LeasedRange
from raftq.replication.commands import Void
from raftq.replication.raft import membership
from raftq.replication.raft.journal import CONFIGURATION
from raftq.replication.raft.membership import Configuration
from tests.chaos.simulation.fakes import Attempts, FakeNode, entry, put

pytestmark = pytest.mark.sweep

VOID = entry(Void(2, "queue default/q", "KeyError", "a place"))


@pytest.mark.parametrize("is_applied_first", [True, False])
def test_no_node_may_apply_a_voided_entry(is_applied_first: bool) -> None:
    history = History()
    history.commit(2, 1, entry(put("a")), "n1", 1)
    steps = [lambda: history.record_applied("n2", 2), lambda: history.commit(3, 1, VOID, "n1", 1)]
    first, second = steps if is_applied_first else reversed(steps)
    first()
    with pytest.raises(Violation, match="n2 applied entry 2, which entry 3 voids"):
        second()


@pytest.mark.parametrize("is_voided", [True, False])
def test_a_node_may_skip_only_voided_entries(is_voided: bool) -> None:
    checkers, last = Checkers(), VOID if is_voided else entry(put("b"))
    checkers.started(FakeNode("n1", [(1, entry(put("a"))), (1, last)]))
    with nullcontext() if is_voided else pytest.raises(Violation, match="applied once"):
        checkers.entry_applied("n1", 3, 1, last)


@pytest.mark.parametrize("received", [1, 2])
def test_an_ack_may_remove_only_the_message_that_its_worker_received(received: int) -> None:
    history = History()
    checker = LinearizabilityChecker(history)
    attempts = Attempts(checker)
    enqueue, lease, ack = put("a", count=2), Lease("default/q", 1), Ack("default/q", 1, [Slots(1, [0])])
    _, leasing, _ = (attempts.begin(command) for command in (enqueue, lease, ack))
    for index, command in enumerate((enqueue, lease, ack), 2):
        history.commit(index, 1, entry(command), "n1", 1)
    leasing.may_be_wrong = True
    reply = Leased(1, 1, [LeasedRange(0, received, 1, 1, 0)], 0)
    attempts.end(leasing, "ok", 3, 0, reply, messages=[Delivery(0, received, 1, 0, 0, b"")])
    with nullcontext() if received == 1 else pytest.raises(Violation, match="every acked message was delivered"):
        checker.at_rest()


def test_a_folder_is_moved_only_once_it_is_fenced_and_never_returns() -> None:
    history = History()
    checker = FolderChecker(history)

    def commit(uuid: str | None) -> None:
        member = msgspec.structs.replace(membership.bootstrap({"n1": "n1:1"}).members["n1"], uuid=uuid)
        history.commit(history.last + 1, 1, CONFIGURATION + Configuration({"n1": member}).encode(), "n1", 1)

    commit("old")
    with pytest.raises(Violation, match="only an excluded folder is moved"):
        checker.check_excluded("n1", "old")
    commit(None)
    checker.check_excluded("n1", "old")
    commit("old")
    with pytest.raises(Violation, match="no uuid returns"):
        checker.advance()
