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


def start_programs(pool, old_source, new_source):
    """Yield the futures of both sides for each group of programs."""
    observe = partial(pool.submit, sides.observe, pattern=ONLY, python=PYTHON or sys.executable)
    for group in sides.HEAVY + sides.SHARE if PYTHON else sides.SHARE:
        yield observe(old_source, group), observe(new_source, group)


def start_workers(pool, old_source, new_source):
    """Yield a variant's name and the futures of both sides, for each `raftq worker` that gets the sample values."""
    observe = partial(pool.submit, sides.observe_apart, pattern=ONLY, python=PYTHON)
    for module in sides.VALUE_MODULES:
        all_old = observe(old_source, old_source, module)
        yield "new_producer", all_old, observe(new_source, old_source, module)
        yield "new_worker", all_old, observe(old_source, new_source, module)

        in_processes = [observe(source, source, module, "--processes=2") for source in (old_source, new_source)]
        yield "processes", *in_processes


def observe_sides(old_source, new_source):
    old = {}
    new = {}
    with ThreadPoolExecutor(4) as pool:
        programs = list(start_programs(pool, old_source, new_source))
        workers = list(start_workers(pool, old_source, new_source)) if PYTHON else []

        for with_old, with_new in programs:
            old |= with_old.result()
            new |= with_new.result()
        for variant, with_old, with_new in workers:
            old |= {f"{subject}/{variant}": seen for subject, seen in with_old.result().items()}
            new |= {f"{subject}/{variant}": seen for subject, seen in with_new.result().items()}
    return old, new


@pytest.mark.slow
@pytest.mark.timeout(3000)
def test_programs_behave_as_with_the_last_release(tmp_path):
    new_source = source_of(NEW, tmp_path / "new")
    old, new = observe_sides(source_of(OLD, tmp_path / "old"), new_source)
    assert old, f"no subject matches {ONLY!r}"

    has_usual_sides = OLD == NEWEST and new_source == ROOT
    intended = comparison.read_intended() if has_usual_sides else {}
    if texts := comparison.complaints(old, new, intended, is_whole=bool(PYTHON) and not ONLY):
        advice = (
            f"{len(texts)} findings in {len(old)} programs. Cure each, or edit {comparison.INTENDED.relative_to(ROOT)}"
        )
        pytest.fail("\n".join([*texts, advice]), pytrace=False)
