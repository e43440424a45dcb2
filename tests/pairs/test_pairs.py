"""Every pair of features works together, or is refused. Start reading in `tables.py` and `properties.py`."""

from __future__ import annotations

import os
from contextlib import closing
from itertools import combinations, islice

import pytest

from raftq.bench import temporary_postgres
from tests.pairs import plan, runner

pytestmark = pytest.mark.long

#: A failing scenario may wait for a deadline, so the test does not look for more.
FAILURES_MAX = 3


@pytest.mark.timeout(2400)
def test_a_message_arrives_as_it_was_sent_with_every_pair_of_features() -> None:
    if why := temporary_postgres.why_unavailable():
        (pytest.fail if os.environ.get("POSTGRES_TESTS") == "required" else pytest.skip)(why)
    scenarios, _ = plan.cover(2, seed=1)
    covered = {frozenset(pair) for rows in scenarios for pair in combinations(rows.items(), 2)}
    assert set(plan.wanted(2)) - covered == set(), "other exclusions leave no scenario for these pairs"
    with closing(runner.failures([*plan.refusals(), *scenarios])) as failures:
        reports = list(islice(failures, FAILURES_MAX))
    assert not reports, "\n".join(reports)
