"""The bugs of `make planted-bugs` still fit the source, and name tests that exist."""

import inspect
from importlib import import_module
from pathlib import Path

import pytest

from raftq.chaos.simulation.mutations import edit_transformers
from tests.replication.explorer.planted_bugs import BUGS

pytestmark = pytest.mark.sweep


@pytest.mark.parametrize("name", BUGS)
def test_a_bug_can_be_planted_and_its_test_exists(name):
    test, *edits = BUGS[name]
    for module, transform in edit_transformers(edits).items():
        compile(transform(inspect.getsource(import_module(module))), module, "exec")
    file, function = test.partition("[")[0].split("::")
    assert f"def {function}(" in (Path(__file__).parent / file).read_text()
