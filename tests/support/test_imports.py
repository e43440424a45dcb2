import re
from pathlib import Path

import pytest

pytestmark = pytest.mark.sweep


def test_no_file_imports_from_a_test_file():
    """Shared code belongs in a `helpers.py` of its folder, or in `tests/support/`."""
    importing = re.compile(r"^ *(from|import) tests\b.*\btest_\w+", re.MULTILINE)
    assert [file for file in Path(__file__).parents[1].rglob("*.py") if importing.search(file.read_text())] == []
