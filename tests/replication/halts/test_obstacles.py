"""The advice for a halt: it promises only what happens, and offers a risky command only if waiting does not help."""

import pytest

from raftq.replication.replica import Halt
from tests.replication.halts.helpers import WITHOUT_N3


def summary(n3="down", **changes):
    running = {"n1", "n2", "n3"} if n3 == "running" else {"n1", "n2"}
    return WITHOUT_N3._replace(**changes).summary(running, {"n3"} if n3 == "damaged" else set())


def test_starting_the_only_missing_node_ends_the_halt():
    assert summary().advice.startswith("Start n3")
    assert "continues by itself" in summary().advice


@pytest.mark.parametrize(
    "situation",
    [
        {"n3": "damaged"},
        {"n3": "damaged", "passed": ["n3"]},
        {"n3": "running", "halted_earlier": ["n3"]},
        {"n3": "running", "passed": ["n3"], "voters": ("n1", "n2")},
        {"passed": ["n3"]},
        {"removed": ["n3"]},
        {"maybe_applied": ["n2"]},
        {"out_of_memory": ["n2"]},
        {"recent_voids": 3},
        {"halt": Halt("n1", 7, "KeyError", "", None, promised=True)},
    ],
    ids=str,
)
def test_a_halt_that_needs_a_person_names_a_fix_and_a_command_with_its_risk(situation):
    found = summary(**situation)
    assert "by itself" not in found.advice
    assert "a release that fixes it" in found.advice
    assert found.command == "raftq cluster void --without n3"
    assert "acknowledged enqueues are lost" in found.risk


@pytest.mark.parametrize("situation", [{"n3": "damaged"}, {"n3": "running", "halted_earlier": ["n3"]}], ids=str)
def test_nobody_is_told_to_start_a_node_that_cannot_promise(situation):
    assert "Start" not in summary(**situation).advice


@pytest.mark.parametrize("changes", [{}, {"passed": ["n3"]}, {"missing": []}], ids=str)
def test_no_command_is_offered_while_waiting_ends_the_halt(changes):
    found = summary("running", **changes)
    assert (found.advice[:4], found.command, found.risk) == ("Wait", "", "")
