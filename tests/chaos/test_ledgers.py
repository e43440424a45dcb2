"""The checkers of strict order, on histories with two jobs of a group."""

from pathlib import Path
from typing import Any

import pytest

from raftq.chaos.checkers import check
from raftq.chaos.checkers.ledgers import DEPLOYED
from raftq.chaos.history import AnyLine, Complete, Invoke, Run
from tests.chaos.histories import write

Step = tuple[str, dict[str, Any], dict[str, Any]]


def leased(key: str, number: int) -> Step:
    message = {"key": key, "id": f"1-0-{number}", "receipt": str(number), "deliveries": 1, "group": "a"}
    return "lease", {}, {"messages": [message]}


def settled(verb: str, number: int) -> Step:
    return verb, {"receipts": [str(number)]}, {"results": [{"status": "done"}]}


SENT: Step = (
    "enqueue",
    {"messages": [{"key": "first", "group": "a"}, {"key": "second", "group": "a"}]},
    {"messages": [{"id": "1-0-1"}, {"id": "1-0-2"}]},
)
FAILS = [SENT, leased("first", 1), settled("reject", 1)]
RETURNS = [leased("first", 3), settled("ack", 3)]
SECOND = [leased("second", 2), settled("ack", 2)]


@pytest.mark.parametrize(
    ("steps", "outcome"),
    [
        ([*FAILS, *RETURNS, *SECOND], "valid"),
        ([*FAILS, ("skip", {"group": "a"}, {}), *SECOND, *RETURNS], "valid"),
        ([*FAILS, *SECOND], "violated"),
        ([*FAILS, *SECOND, *RETURNS], "violated"),
        ([*FAILS, ("skip", {"group": "b"}, {}), *SECOND], "violated"),
        ([("skip", {"group": "a"}, {}), *FAILS, *SECOND], "violated"),
    ],
)
def test_a_job_waits_until_the_earlier_one_is_acked_or_skipped(tmp_path: Path, steps: list[Step], outcome: str) -> None:
    queues = {"ledgers": {"strict_order": True, "max_leased_per_group": 1}}
    lines: list[AnyLine] = [
        Run(workload="ledgers", nemeses=[], cluster="local", seconds=9, seed=1, command="again", queues=queues)
    ]
    for number, (op, given, got) in enumerate(steps, 1):
        for message in got["messages"] if op == "lease" else ():
            message["fence"] = number
        lines.append(Invoke(at=number, id=number, client="c", op=op, queue="ledgers", given=given))
        lines.append(Complete(at=number + 0.5, id=number, outcome="ok", got=got))

    verdicts = check(write(tmp_path / "history.jsonl", lines)).verdicts

    assert (verdicts["ledgers"].outcome, verdicts["groups"].outcome) == (outcome, "valid")


@pytest.mark.parametrize(
    ("runs", "left", "outcome"),
    [
        ([("job", "7/1", 2, 3), ("job", "7/2", 4, 5)], 0, "valid"),
        ([("failed-job", "7/1", 2, 3), ("job", "7/1", 4, 5), ("job", "7/1", 6, 7), ("job", "7/2", 8, 9)], 0, "valid"),
        ([("job", "7/1", 2, 5), ("job", "7/2", 3, 4)], 0, "violated"),
        ([("failed-job", "7/1", 2, 3), ("job", "7/2", 4, 5), ("job", "7/1", 6, 7)], 0, "violated"),
        ([("job", "7/2", 2, 3)], 1, "violated"),
        ([("job", "7/1", 2, 3)], 0, "violated"),
        ([("job", "7/1", 2, 3)], 1, "undecided"),
    ],
)
def test_an_entry_of_a_real_worker_begins_after_the_earlier_one_has_succeeded(
    tmp_path: Path, runs: list[tuple[str, str, int, int]], left: int, outcome: str
) -> None:
    steps: list[tuple[str, dict[str, Any], int, int]] = [("submit", {"keys": ["7/1", "7/2"]}, 0, 1)]
    steps += [(kind, {"key": key}, began, ended) for kind, key, began, ended in runs]
    steps.append(("inspect", {}, 10, 11))

    lines: list[AnyLine] = [Run(workload="ledgers", nemeses=[], cluster="local", seconds=9, seed=1, command="again")]
    for number, (op, given, began, ended) in enumerate(steps, 1):
        lines.append(Invoke(at=began, id=number, client="c", op=op, queue=DEPLOYED, given=given))
        lines.append(Complete(at=ended, id=number, outcome="ok", got={"messages": left} if op == "inspect" else {}))

    assert check(write(tmp_path / "history.jsonl", lines)).verdicts["deployment"].outcome == outcome
