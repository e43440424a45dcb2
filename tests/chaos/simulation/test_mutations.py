"""Each mutation fits the source that it changes, and the simulator finds a few; `make planted-bugs` runs all."""

import ast
import importlib.util
from pathlib import Path

import pytest

from raftq.chaos.simulation import mutation_runner, mutations
from raftq.chaos.simulation.containment_faults import WEATHERS
from raftq.chaos.simulation.faults import FAULT_PROFILES
from raftq.chaos.simulation.mutation_runner import Trial, TrialResult
from raftq.chaos.simulation.mutations import MUTATIONS, Edit, Mutation, Swap, transformers
from raftq.chaos.simulation.run_results import Failure, Options, Result

pytestmark = pytest.mark.sweep

#: Mutations that are found within a few simulated seconds.
QUICK = (
    "skip-the-commit",
    "commit-without-a-majority",
    "count-votes-twice",
    "a-member-is-a-name",
    "applied-index-without-its-tables",
    "a-copy-is-a-second-witness",
)


@pytest.mark.parametrize("name", MUTATIONS)
def test_each_piece_of_a_mutation_is_in_the_source_once(name: str) -> None:
    for module, change in transformers(name).items():
        spec = importlib.util.find_spec(module)
        assert spec is not None
        assert spec.origin is not None
        source = Path(spec.origin).read_text()
        changed = change(source)
        assert ast.dump(ast.parse(changed)) != ast.dump(ast.parse(source))


@pytest.mark.parametrize("name", MUTATIONS)
def test_each_function_that_a_mutation_changes_is_where_it_says(name: str) -> None:
    for change in MUTATIONS[name].changes:
        if isinstance(change, Swap):
            owner, function = change.locate()
            assert callable(vars(owner)[function])


@pytest.mark.parametrize("source", ["gone = 1\n", "old = 1\nold = 1\n"])
def test_a_mutation_is_refused_unless_its_piece_is_there_once(monkeypatch: pytest.MonkeyPatch, source: str) -> None:
    made = Mutation("made", "Nothing.", (Edit("replication.raft.raft", "old = 1\n", "new = 1\n"),), 0, None)
    monkeypatch.setattr(mutations, "MUTATIONS", {"made": made})
    change = transformers("made")["raftq.replication.raft.raft"]
    assert change("old = 1\n") == "new = 1\n"
    with pytest.raises(ValueError, match="not once"):
        change(source)


@pytest.mark.extended
def test_the_simulator_finds_mutations() -> None:
    wanted = [row for row in mutation_runner.mutation_trials() if row.name in QUICK]
    assert len(wanted) == len(QUICK)
    found = mutation_runner.run(wanted, 2, lambda _each: None)
    assert [each.trial.name for each in found] == [row.name for row in wanted]
    for each in found:
        assert each.passed, each.line
        assert each.tried <= 5, f"{each.line}: after {each.tried} seeds"


def result(row: Trial, seed: int, failure: Failure | None) -> Result:
    return Result(
        seed=seed, options=row.options, trace_hash="", seconds=60.0, steps=9, operations=9, schedule=[], faults={},
        failure=failure,
    )  # fmt: skip


def test_a_missed_mutation_and_a_failed_control_do_not_pass() -> None:
    row = Trial("made", Options())
    assert not TrialResult(row, result(row, 59, None), 60).passed
    control = Trial("control", Options(), control=(1, 2))
    failed = TrialResult(control, result(control, 2, Failure("liveness", "no write", 3.0, 5)), 2)
    assert not failed.passed
    assert "no write" in failed.line
    assert "`raftq simulate --seed 2`" in failed.line


def test_a_mutation_that_crashes_on_a_missing_name_does_not_count_as_found() -> None:
    row = Trial("made", Options())
    crashed = TrialResult(row, result(row, 0, Failure("no crash", "n2: AttributeError('is_fit')", 3.0, 5)), 1)
    assert not crashed.passed
    assert "is_fit" in crashed.line
    assert TrialResult(row, result(row, 0, Failure("no crash", "n2: AssertionError('log')", 3.0, 5)), 1).passed


def test_the_known_seed_is_tried_first() -> None:
    seeds = list(Trial("made", Options(), 7).seeds)
    assert seeds[:3] == [7, 0, 1]
    assert sorted(seeds) == list(range(mutation_runner.SEEDS_MAX))


def test_equal_conditions_share_one_control() -> None:
    failure = Failure("x", "", 1.0, 1)
    options = [
        (Options(mutation="a"), 3),
        (Options(mutation="b"), 1),
        (Options(mutation="c", nodes=5, weather="stalls"), 1),
    ]
    rows = [Trial(f"row {at}", each, seed) for at, (each, seed) in enumerate(options)]
    controls = mutation_runner.control_trials([TrialResult(row, result(row, row.seed, failure), 1) for row in rows])
    assert [(row.name, row.control) for row in controls] == [
        ("control: unchanged engine", (1, 3)),
        ("control: unchanged engine, 5 nodes, stalls weather", (1,)),
    ]
    assert controls[1].options == Options(nodes=5, weather="stalls")


def test_each_mutation_names_a_known_weather() -> None:
    assert {row.options.weather for row in mutation_runner.mutation_trials()} <= {None, *FAULT_PROFILES, *WEATHERS}
