"""A model of halts keeps its invariants in every state, and the code takes the same steps. See replication/DESIGN.md.

Only the smallest world runs by default. `make test SUITE=halts` runs all worlds.
"""

import inspect
import os
import textwrap

import pytest
from structlog.testing import capture_logs

from raftq.replication.halts.decisions import Decisions
from raftq.replication.halts.halt_state import Halts
from tests.replication.halts.model import caches, decision_conformance, step_conformance
from tests.replication.halts.model.invariants import Violation
from tests.replication.halts.model.search import search
from tests.replication.halts.model.worlds import RULES, WORLDS

pytestmark = [pytest.mark.slow, pytest.mark.plants_defects, pytest.mark.timeout(1800)]

HAS_ALL_WORLDS = os.environ.get("HALT_WORLDS") == "all"
SMALL = WORLDS["small"]
#: A world -> the rules that it needs -> the invariant that breaks without the rule.
NEEDED_RULES = {
    "small": {
        "stored-promise": "no loss",
        "sync-first": "no loss",
        "all-promise": "no loss",
        "since": "no loss",
        "doubt": "no loss",
        "retry-doubt": "no loss",
        "durable": "no loss",
        "one-void": "no exit",
        "retry": "progress",
        "retry-for-others": "progress",
    },
    "remove": {"former": "no loss"},
    "undone-add": {"recorded": "no loss", "halted-records": "progress"},
    "learner-wipe": {"record-committed": "no loss"},
    "add-void-fails": {"learner": "no loss", "first-sendable": "no loss", "snapshot-has-void": "no exit"},
    "standby": {"settled": "no loss", "before-range": "no loss", "look-ahead": "no loss", "peek": "no loss"},
    "standby-one": {"voided-by-wait": "no loss", "standby-first-sendable": "no loss"},
    "snapshots": {"range-first": "no exit", "keep-range": "equal tables"},
}
#: Each bug: the method, a part of its source, and the replacement.
STEP_BUGS = {
    "obeys-an-old-retry": (Halts.resume_at, "retry > promise.since", "retry >= promise.since"),
    "forgets-a-doubt": (Halts.resume_at, "promise.maybe_applied or ", ""),
}
DECISION_BUGS = {
    "appends-a-second-void": (Decisions.decide, "search.void or ", ""),
    "decides-despite-a-newer-retry": (Decisions.decide, " or since != own.since", ""),
    "decides-before-its-own-promise": (Decisions.decide, " or not own.promised", ""),
    "voids-once-all-have-promised": (Decisions.decide, "obstacles.are_absent", "not obstacles.missing"),
    "counts-promises-from-before-a-retry": (Decisions.decide, "_obstacles(own, since)", "_obstacles(own, 0)"),
    "ignores-the-operator": (Decisions.decide, " or self._is_requested(own.index, obstacles)", ""),
    "keeps-the-leadership": (Decisions.decide, "raft.transfer(successor)", "pass"),
    "retries-without-a-restart": (Decisions.decide, "halt.restarted and ", ""),
    "retries-for-nobody-else": (Decisions.decide, "self._retry_for_others(clock)", "pass"),
    "repeats-its-retry": (Decisions._retry_for_others, "self._retries[halt.index] = ", ""),
    "counts-an-unsynced-promise": (Decisions._obstacles, "other.promised and ", ""),
}


def is_selected(name):
    return HAS_ALL_WORLDS or name == "small"


@pytest.fixture(autouse=True)
def _free_the_caches():
    yield
    caches.clear()


def first_difference(conformance, world, states):
    with capture_logs():
        return next(conformance.differences(world, states), None)


@pytest.mark.parametrize("name", list(filter(is_selected, WORLDS)))
def test_every_state_keeps_the_invariants_and_the_code_agrees(name):
    world = WORLDS[name]
    states = search(world, progress_every=1 if world is SMALL else 20)
    print(f"{name}: {len(states):,} states")

    assert first_difference(step_conformance, world, states) is None
    assert first_difference(decision_conformance, world, states) is None


def test_each_rule_has_a_world_that_needs_it():
    assert sorted(rule for rules in NEEDED_RULES.values() for rule in rules) == sorted(RULES)


@pytest.mark.parametrize(
    ("name", "rule"), [(name, rule) for name in filter(is_selected, NEEDED_RULES) for rule in NEEDED_RULES[name]]
)
def test_an_invariant_breaks_without_a_rule(name, rule):
    invariant = NEEDED_RULES[name][rule]

    with pytest.raises(Violation, match=f"^{invariant}:"):
        search(WORLDS[name].without(rule), progress_every=1 if invariant == "progress" else None)


def plant(monkeypatch, method, old, new):
    source = textwrap.dedent(inspect.getsource(method))
    assert source.count(old) == 1, f"{method.__qualname__} has changed: adapt the bug"

    changed = {}
    exec(source.replace(old, new), method.__globals__, changed)  # noqa: S102 - the source is our own
    owner = method.__globals__[method.__qualname__.partition(".")[0]]
    monkeypatch.setattr(owner, method.__name__, changed[method.__name__])


def test_each_planted_bug_makes_the_code_differ_from_the_model():
    states = search(SMALL, progress_every=None)

    unnoticed = []
    for conformance, bugs in ((step_conformance, STEP_BUGS), (decision_conformance, DECISION_BUGS)):
        for name, bug in bugs.items():
            with pytest.MonkeyPatch.context() as monkeypatch:
                plant(monkeypatch, *bug)
                if first_difference(conformance, SMALL, states) is None:
                    unnoticed.append(name)
    assert unnoticed == []
