"""Run a Hypothesis state machine. It reports its first failure at once, because shrinking the steps takes minutes."""

import os
import re

from hypothesis import HealthCheck, Phase, settings
from hypothesis.stateful import RuleBasedStateMachine, run_state_machine_as_test

#: 20 or more equal bytes, as `repr` writes them.
_EQUAL_BYTES = re.compile(r"(\\x..)\1{19,}")


def run(machine: type[RuleBasedStateMachine], *, examples: int, steps: int) -> None:
    __tracebackhide__ = True
    shrink = "RAFTQ_SHRINK" in os.environ
    chosen = settings(
        max_examples=examples,
        stateful_step_count=steps,
        phases=set(Phase) if shrink else {Phase.explicit, Phase.reuse, Phase.generate},
        suppress_health_check=list(HealthCheck),
    )
    try:
        run_state_machine_as_test(machine, settings=chosen)
    except Exception as failure:
        failure.__notes__ = [shorten(note) for note in getattr(failure, "__notes__", [])]
        if not shrink:
            test = os.environ["PYTEST_CURRENT_TEST"].split()[0]
            failure.add_note(
                f"To shrink these steps, with your seed and settings: RAFTQ_SHRINK=1 .venv/bin/pytest {test}"
            )
        raise


def shorten(steps: str) -> str:
    return _EQUAL_BYTES.sub(lambda found: f"{found[1]}<{len(found[0]) // 4} times>", steps)
