"""A property test that fails in CI must fail in the same way when it runs alone."""

import importlib.util
import sys
import tempfile
from pathlib import Path

from hypothesis import given, seed
from hypothesis import strategies as st


def draw_examples():
    examples = []

    @seed(1)
    @given(st.tuples(*[st.integers()] * 5))
    def record(example):
        examples.append(example)

    record()
    return examples


def test_the_examples_of_a_seed_do_not_depend_on_the_imported_modules(monkeypatch):
    before = draw_examples()
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder, "literals.py")
        path.write_text(f"NUMBERS = {list(range(700_000, 700_500))}")
        module = importlib.util.module_from_spec(importlib.util.spec_from_file_location("literals", path))
        monkeypatch.setitem(sys.modules, "literals", module)
        assert draw_examples() == before
