"""The same programs behave the same with the last release and with the checkout. CONTRIBUTING.md explains the use.

`make test SUITE=oracle` sets these variables:

    ORACLE_PYTHON           An interpreter with the libraries of oracle/requirements.txt. Without it, a share runs.
    ORACLE_OLD, ORACLE_NEW  Other sides: a release, or the folder of a checkout. The list then does not apply.
    ORACLE_ONLY             A regular expression that selects subjects.
"""

import os
import sys
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import pytest

from tests.released.oracle import comparison, sides
from tests.released.upgrade_helpers import NEWEST, RELEASES, ROOT, export_release

PYTHON = os.environ.get("ORACLE_PYTHON")
OLD = os.environ.get("ORACLE_OLD") or NEWEST
NEW = os.environ.get("ORACLE_NEW") or str(ROOT)
ONLY = os.environ.get("ORACLE_ONLY", "")


def source_of(side, folder):
    return export_release(side, folder) if side in RELEASES else Path(side).resolve()


@pytest.mark.slow
@pytest.mark.timeout(3000)
def test_programs_behave_as_with_the_last_release(tmp_path):
    old_source = source_of(OLD, tmp_path / "old")
    new_source = source_of(NEW, tmp_path / "new")
    groups = sides.HEAVY + sides.SHARE if PYTHON else sides.SHARE
    observe = partial(sides.observe, pattern=ONLY, python=PYTHON or sys.executable)

    old = {}
    new = {}
    with ThreadPoolExecutor(4) as pool:
        pairs = [(pool.submit(observe, old_source, group), pool.submit(observe, new_source, group)) for group in groups]
        for with_old, with_new in pairs:
            old |= with_old.result()
            new |= with_new.result()
    assert old, f"no subject matches {ONLY!r}"

    has_usual_sides = OLD == NEWEST and new_source == ROOT
    intended = comparison.read_intended() if has_usual_sides else []
    if texts := comparison.complaints(old, new, intended, is_whole=bool(PYTHON) and not ONLY):
        advice = (
            f"{len(texts)} findings in {len(old)} programs. Cure each, or edit {comparison.INTENDED.relative_to(ROOT)}"
        )
        pytest.fail("\n".join([*texts, advice]), pytrace=False)
