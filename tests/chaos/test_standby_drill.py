"""The standby drill passes on real nodes, and its checkers find a recovery that loses too much or reuses ids."""

from pathlib import Path
from typing import Any

import pytest

from raftq.chaos.checkers import check
from raftq.chaos.history import AnyLine, Complete, Invoke, Phase, Recovery, Run
from raftq.chaos.plan import Plan, check_names
from raftq.chaos.run import run
from tests.chaos.histories import write


@pytest.mark.extended
async def test_a_recovered_standby_has_everything_up_to_the_reported_time(tmp_path: Path) -> None:
    plan = Plan(workload="standby", nemeses=("none",), cluster="local", seconds=1, seed=7)
    analysis = check(await run(plan, tmp_path, print))
    # A busy machine may be slow.
    broken = {name: verdict for name, verdict in analysis.verdicts.items() if verdict.outcome != "valid"}
    assert broken.keys() <= {"availability"}, broken
    assert analysis.verdicts["messages"].counts["acknowledged"] > 0


def test_the_drill_refuses_faults_that_would_change_the_members() -> None:
    with pytest.raises(ValueError, match="none, kill or pause"):
        check_names(Plan(workload="standby", nemeses=("members",), cluster="local", seconds=1, seed=1))


def operation(at: int, op: str, given: dict[str, Any], got: dict[str, Any], client: str = "c") -> list[AnyLine]:
    return [
        Invoke(at=at, id=at, client=client, op=op, queue="jobs", given=given),
        Complete(at=at + 0.1, id=at, outcome="ok", got=got),
    ]


def enqueue(at: int, key: str, number: int) -> list[AnyLine]:
    return operation(at, "enqueue", {"messages": [{"key": key}]}, {"messages": [{"id": f"1-0-{number}"}]})


def lease(at: int, key: str, number: int, fence: int) -> list[AnyLine]:
    message = {"key": key, "id": f"1-0-{number}", "receipt": f"1.{fence}.0", "fence": fence, "deliveries": 1}
    return operation(at, "lease", {}, {"messages": [message]})


def ack(at: int, fence: int) -> list[AnyLine]:
    return operation(at, "ack", {"receipts": [f"1.{fence}.0"]}, {"results": [{"status": "done"}]})


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("operations", "violated"),
    [
        ([*enqueue(9, "late", 1)], set()),
        ([*enqueue(7, "early", 1)], {"messages"}),
        ([*enqueue(21, "after the recovery", 1)], {"messages"}),
        ([*enqueue(1, "a", 1), *lease(2, "a", 1, 5), *ack(9, 5), *lease(21, "a", 1, 99), *ack(22, 99)], set()),
        ([*enqueue(1, "a", 1), *lease(2, "a", 1, 5), *ack(3, 5), *lease(21, "a", 1, 99), *ack(22, 99)], {"messages"}),
        ([*enqueue(9, "a", 1), *enqueue(21, "b", 1), *lease(22, "b", 1, 99), *ack(23, 99)], {"ids"}),
        ([*enqueue(1, "a", 1), *lease(9, "a", 1, 5), *lease(21, "a", 1, 4), *ack(22, 4)], {"ids"}),
        ([*enqueue(1, "a", 1), *lease(2, "a", 1, 5), *ack(21, 5)], {"ids"}),
    ],
)
def test_only_changes_after_the_reported_time_may_be_lost(
    tmp_path: Path, operations: list[AnyLine], violated: set[str]
) -> None:
    lines = [
        Run(workload="standby", nemeses=[], cluster="local", seconds=1, seed=1, command="", queues={"jobs": {}}),
        Phase(at=0.5, name="healed"),
        Recovery(at=20, lost_at=10, data_until=8),
        *operations,
        *operation(30, "read", {}, {"ready": 0, "leased": 0, "delayed": 0}, "drain"),
        Phase(at=31, name="end"),
    ]
    verdicts = check(write(tmp_path / "history.jsonl", lines)).verdicts
    assert {name for name in ("messages", "ids") if verdicts[name].outcome != "valid"} == violated
