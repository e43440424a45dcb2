"""Each consumer of `HandlerOptions` supports or refuses each field. A new option fails here until all have decided."""

import inspect
import typing
import warnings

import pytest

from raftq import Worker
from raftq.testing import Recorder
from raftq.worker.options import HandlerOptions
from tests.worker.helpers import OPTION_VALUES
from tests.worker.simulation import plan

OPTIONS = pytest.mark.parametrize("name", HandlerOptions._fields)
#: Decorator -> its arguments that are no options, and the options that it refuses.
DECORATORS = {
    "task": (
        {"queue": "option-tasks", "name": "job", "priority": 1, "delay_seconds": 1, "expires_seconds": 9}
        | {"group_by": "numbers"},
        {"kind", "groups"},
    ),
    "handler": ({"queue": "jobs", "outbox": False}, set()),
    "bulk_handler": (
        {"queue": "jobs", "size": 2, "wait_seconds": 0, "middleware": True, "outbox": False},
        {"keep_log", "kind", "prefetch", "progress_timeout_seconds"},
    ),
}


def with_option(name):
    return {name: OPTION_VALUES[name]} | ({"rate_limit": 5} if name == "rate_seconds" else {})


def job(numbers: list[int]) -> None: ...


@pytest.mark.parametrize("decorator", DECORATORS)
def test_each_parameter_of_a_decorator_is_an_option_or_its_own(decorator):
    """`from_arguments` would drop any other parameter."""
    parameters = inspect.signature(getattr(Worker(), decorator)).parameters
    assert parameters.keys() - {*HandlerOptions._fields, "function", "unknown"} == DECORATORS[decorator][0].keys()


@pytest.mark.sweep
@OPTIONS
@pytest.mark.parametrize("decorator", DECORATORS)
def test_a_decorator_passes_an_option_to_its_handler_or_refuses_it(decorator, name):
    own, refused = DECORATORS[decorator]
    worker = Worker(dead_letter_queue="dead")
    arguments = own | with_option(name)
    if name == "strict_order" and decorator == "task":
        arguments |= {"priority": 0, "delay_seconds": 0}
    if name in refused:
        with pytest.raises(TypeError, match=name):
            getattr(worker, decorator)(**arguments)
    else:
        getattr(worker, decorator)(**arguments)(job)
        assert getattr(worker._bindings[0].handlers[0].declared_options, name) == OPTION_VALUES[name]


def recorded_run(**options):
    """Return all that a test can see of failing jobs."""
    worker = Worker(retries=1, dead_letter_queue="dead")
    attempts = []

    @worker.handler("jobs", **options)
    def fail(number: int) -> None:
        attempts.append(number)
        raise KeyError

    with Recorder() as recorder, warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        fail.enqueue_many(range(6), group="bob")
        recorder.work(worker, follow_failures=True, seconds=5)
    return attempts, recorder.messages, [str(each.message) for each in caught]


@pytest.mark.sweep
@OPTIONS
def test_the_recorder_follows_an_option_or_warns_of_it(name, caplog):
    # The recorder runs one job at a time, in the test's thread, without leases, and keeps all results.
    # Its jobs log to the test's own log.
    is_meaningless = name in {"concurrency", "process", "prefetch", "lease_seconds", "result_seconds", "keep_log"}
    is_meaningless |= name in {"max_leased", "max_leased_per_group"}  # above 1, they limit only lists
    usual = recorded_run()
    caplog.clear()
    has_effect = recorded_run(**with_option(name)) != usual or name in caplog.text
    assert has_effect != is_meaningless


@pytest.mark.sweep
@OPTIONS
def test_the_simulation_varies_an_option_or_says_why_not(name):
    assert (name in plan.HANDLER_OPTIONS) != (name in plan.OTHER_HANDLER_OPTIONS)


@pytest.mark.sweep
@OPTIONS
def test_the_reference_lists_an_option(name, pytestconfig):
    assert f"\n| `{name}` |" in (pytestconfig.rootpath / "docs/reference/worker-rules.md").read_text()


def test_type_checkers_see_each_option_of_a_task():
    overload = inspect.signature(typing.get_overloads(Worker.task)[-1]).parameters
    assert overload.keys() == inspect.signature(Worker.task).parameters.keys() - {"function", "unknown"}
