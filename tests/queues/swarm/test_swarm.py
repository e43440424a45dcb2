"""The swarm test with fixed seeds, and checks that it covers every command, option and step limit."""

import pytest

from raftq.chaos.simulation.reference import fair_queue_audit
from raftq.queues import commands
from raftq.queues.command_base import tagged_subclasses
from raftq.queues.features.groups import fair_queues
from tests.queues.swarm import limits, messages
from tests.queues.swarm.run import Run
from tests.queues.swarm.workload import GENERATORS

SEEDS = range(120)
_SEEDS_PER_TEST = 20
_FIRST_EXTENDED_SEED = 40
#: Together, these runs accept every command. Trying them first only saves time.
_COVERING_SEEDS = 10, 34, 6, 31, 15, 5, 7, 41, 72, 0, 1, 2, 3, 11, 24, 27, 29, 33, 35, 46, 95


@pytest.mark.slow
@pytest.mark.parametrize(
    "first",
    [
        *SEEDS[:_FIRST_EXTENDED_SEED:_SEEDS_PER_TEST],
        *(pytest.param(first, marks=pytest.mark.extended) for first in SEEDS[_FIRST_EXTENDED_SEED::_SEEDS_PER_TEST]),
    ],
)
def test_random_commands_with_small_limits_keep_the_invariants(first: int) -> None:
    for seed in range(first, first + _SEEDS_PER_TEST):
        Run(seed).check()


@pytest.mark.extended
def test_every_command_is_generated_and_accepted() -> None:
    missing = set(commands.COMMANDS)
    for seed in dict.fromkeys([*_COVERING_SEEDS, *SEEDS]):
        run = Run(seed)
        run.check()
        if not (missing := missing - run.load.accepted):
            break
    assert missing == set(), "the state machine refuses all that their generators return"


def test_every_command_has_a_generator() -> None:
    assert set(commands.COMMANDS) - GENERATORS.keys() == set(), (
        "write a generator with @generates in tests/queues/swarm"
    )


def test_every_message_option_is_generated() -> None:
    assert set(tagged_subclasses(commands.MessageOption)) == messages.OPTIONS.keys()


@pytest.mark.sweep
def test_every_limit_is_shrunk_or_known_to_split_no_work() -> None:
    assert limits.unclassified() == [], "add them to STEP_LIMITS or FIXED in tests/queues/swarm/limits.py"
    assert (limits.STEP_LIMITS.keys() | limits.FIXED) - limits.constants().keys() == set()


def test_a_shrunk_limit_applies_where_it_was_imported_and_is_restored() -> None:
    before = fair_queues.MAIN_LIST_MAX
    with limits.shrunk({"groups.fair_queues.MAIN_LIST_MAX": 2}):
        assert (fair_queues.MAIN_LIST_MAX, fair_queue_audit.MAIN_LIST_MAX) == (2, 2)
    assert (before, before) == (fair_queues.MAIN_LIST_MAX, fair_queue_audit.MAIN_LIST_MAX)


@pytest.mark.slow
def test_a_seed_always_gives_the_same_run() -> None:
    first, second = Run(1), Run(1)
    first.check()
    second.check()
    assert first.replicas.log == second.replicas.log


@pytest.mark.slow
def test_the_drain_consumes_a_follow_up_that_its_last_step_has_postponed() -> None:
    Run(960392995).check()
