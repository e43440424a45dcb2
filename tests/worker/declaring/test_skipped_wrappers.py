"""The warning for a wrapper above `@worker.handler`."""

import sys
from types import ModuleType

import pytest

from raftq import Worker

DECORATORS = """
import contextlib, functools

@contextlib.contextmanager
def atomic():
    yield

def bare(function):
    return lambda body: function(body)

class Locked:
    def __init__(self, function):
        self.function = function

    def __call__(self, body):
        return self.function(body)

    def __getattr__(self, name):
        raise AssertionError("a lazy object was evaluated")
"""
HANDLER = '@worker.handler("jobs")'
FUNCTION = "def move_money(amounts: list[int]): ..."


@pytest.mark.parametrize(
    ("lines", "warnings"),
    [
        (["@atomic()", HANDLER, FUNCTION], 1),
        (["@atomic()", '@worker.bulk_handler("jobs", size=2)', FUNCTION], 1),
        (["@bare", "@bare", HANDLER, "@atomic()", FUNCTION], 1),
        (["@Locked", HANDLER, FUNCTION], 1),
        (["@functools.cache", HANDLER, FUNCTION], 1),
        ([HANDLER, "@atomic()", FUNCTION], 0),
        (['@worker.handler("others")', HANDLER, FUNCTION], 0),
        ([HANDLER, FUNCTION, '@worker.handler("others")', FUNCTION], 0),
        ([FUNCTION, 'worker.handler("jobs")(atomic()(move_money))'], 0),
        ([HANDLER, FUNCTION, "in_a_view = atomic()(move_money)"], 0),
    ],
)
async def test_a_starting_worker_warns_only_of_a_wrapper_that_jobs_skip(client, monkeypatch, caplog, lines, warnings):
    module = ModuleType("bank")
    module.worker = Worker(client)
    monkeypatch.setitem(sys.modules, "bank", module)
    exec("\n".join([DECORATORS, *lines]), vars(module))  # noqa: S102 - the test's own program

    await module.worker.run(signals=False, until_empty=True)

    assert caplog.text.count("the jobs of move_money skip the decorator") == warnings
