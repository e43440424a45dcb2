"""The checkers of the workloads `programs` and `transfers`, on small histories."""

from contextlib import closing

import msgspec
import pytest

from raftq.chaos.checkers import programs, transfers
from raftq.chaos.checkers.programs import DELETED, PAUSED, PRODUCERS, TASKS, WORKER
from raftq.chaos.history import Complete, Fault, Invoke, Run
from raftq.chaos.history_db import HistoryDb

pytestmark = pytest.mark.sweep


def op(kind, queue=TASKS, outcome="ok", *, client="c", at=0.0, got=None, **given):
    invocation = Invoke(id=0, at=at, client=client, op=kind, queue=queue, given=given)
    return invocation, Complete(id=0, at=at, outcome=outcome, got=got or {})


def inspect(queue, messages=0, *, paused=False):
    return op("inspect", queue, got={"messages": messages, "paused": paused})


@pytest.fixture
def judge(tmp_path):
    def outcome(checker, ops, field="outcome"):
        lines = [Run(workload="programs", nemeses=[], cluster="local", seconds=20, seed=1, command="", nodes=["n1"])]
        lines += [msgspec.structs.replace(line, id=number) for number, pair in enumerate(ops) for line in pair]
        (tmp_path / "history").write_bytes(msgspec.json.Encoder().encode_lines(lines))
        with closing(HistoryDb(tmp_path / "history")) as db:
            return getattr(checker(db), field)

    return outcome


@pytest.mark.parametrize(
    ("pauses", "fault_at", "expected"),
    [
        ({"short-timeout": range(5, 8)}, 4, "valid"),
        ({"short-timeout": range(5, 13)}, 4, "violated"),
        ({WORKER: range(10, 20)}, 4, "violated"),
        ({WORKER: range(20)}, 4, "violated"),
        ({WORKER: range(5, 13), "baseline-n1": range(5, 11)}, 4, "valid"),
        ({WORKER: range(5, 13)}, 8.5, "valid"),
        ({"baseline-n1": range(20)}, 4, "undecided"),
    ],
)
def test_a_pause_counts_while_a_node_serves_and_no_fault_begins(judge, pauses, fault_at, expected):
    clients = (*PRODUCERS, WORKER, "baseline-n1")
    ops = [op("submit", client=name, at=at) for at in range(20) for name in clients if at not in pauses.get(name, ())]
    fault = Fault(id=0, at=fault_at, nemesis="pause", what="", phase="begin")
    assert judge(programs.check_pauses, [*ops, [fault]]) == expected


@pytest.mark.parametrize(
    ("outcome", "ids", "left", "expected"),
    [
        ("ok", "11", 0, "valid"),
        ("ok", "12", 0, "violated"),
        ("ok", "", 0, "violated"),
        ("ok", "", 1, "undecided"),
        ("unknown", "", 0, "valid"),
        ("fail", "1", 0, "violated"),
    ],
)
def test_each_enqueue_makes_one_message_that_is_handled(judge, outcome, ids, left, expected):
    ops = [op("submit", TASKS, outcome, key="k"), *(op("job", key="k", id=each) for each in ids), inspect(TASKS, left)]
    assert judge(programs.check_jobs, ops) == expected


@pytest.mark.parametrize(("outcome", "expected"), [("ok", "violated"), ("unknown", "valid")])
@pytest.mark.parametrize(("queue", "first", "second"), [(DELETED[0], "delete", "fill"), (PAUSED[0], "resume", "pause")])
def test_only_a_call_with_an_unknown_outcome_may_take_effect_later(judge, queue, first, second, outcome, expected):
    ops = [inspect(queue), op(first, queue, outcome), op(second, queue)]
    as_left = inspect(queue, int(second == "fill"), paused=second == "pause")
    assert judge(programs.check_late_attempts, [*ops, as_left]) == "valid"
    assert judge(programs.check_late_attempts, [*ops, inspect(queue)]) == expected


@pytest.mark.parametrize(("failures", "acks", "leases"), [([0], 0, 0), ([0, 1], 1, 0), ([1], 0, 1), ([1, 3], 1, 2)])
def test_an_expiry_is_a_lost_ack_if_the_job_ran_and_otherwise_a_lost_lease(judge, failures, acks, leases):
    ops = [op("job", transfers.WORKED, key="a", failures=count) for count in failures]
    counts = judge(transfers.check_expiries, ops, "counts")
    assert (counts["worked: acks never arrived"], counts["worked: leases reached nobody"]) == (acks, leases)
    assert judge(transfers.check_expiries, ops) == ("violated" if acks or leases else "valid")

    fault = Fault(id=0, at=0, nemesis="kill", what="", phase="begin")
    assert judge(transfers.check_expiries, [*ops, [fault]]) == "valid"
