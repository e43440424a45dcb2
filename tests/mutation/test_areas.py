from pathlib import Path

import pytest

from tests.mutation.areas import AREAS

pytestmark = pytest.mark.sweep

ROOT = Path(__file__).parents[2]


def test_the_files_of_each_area_exist():
    """A file that has moved would silently drop out of the samples."""
    for area in AREAS.values():
        assert [pattern for pattern in area.sources if not any((ROOT / "src/raftq").glob(pattern))] == []
        assert [path for path in area.tests if not (ROOT / "tests" / path).exists()] == []
