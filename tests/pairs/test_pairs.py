"""Every pair of features works together, or is refused. Start reading in `tables.py` and `properties.py`."""

from contextlib import closing
from itertools import combinations, islice

import pytest

from raftq.bench import temporary_postgres
from tests.pairs import plan, runner
from tests.pairs.tables import PLAIN
from tests.support.missing import skip_or_fail

pytestmark = pytest.mark.slow

#: A failing scenario may wait for a deadline, so the test does not look for more.
FAILURES_MAX = 3
#: Strict calls in Django take four rows, so no pair is sure to reach them.
STRICT_IN_DJANGO = "send=Django outbox, queue=strict, group=two, declared=lock, kinds=one|task, codec=none|both"


def sample_of(scenarios):
    """Return every third scenario, and as many more as it takes to include every feature."""
    sample = scenarios[::3]
    features = {row for rows in sample for row in rows.items()}
    for rows in scenarios:
        if not rows.items() <= features:
            sample.append(rows)
            features |= rows.items()
    return sample


@pytest.mark.timeout(2400)
@pytest.mark.parametrize("part", ["sample", pytest.param("rest", marks=pytest.mark.extended)])
def test_a_message_arrives_as_it_was_sent_with_every_pair_of_features(part: str) -> None:
    if why := temporary_postgres.why_unavailable():
        skip_or_fail(why)
    scenarios, _ = plan.cover(2, seed=1)
    covered = {frozenset(pair) for rows in scenarios for pair in combinations(rows.items(), 2)}
    assert set(plan.wanted(2)) - covered == set(), "other exclusions leave no scenario for these pairs"
    sample = sample_of(scenarios) + [PLAIN | dict(each) for each in plan.matching(STRICT_IN_DJANGO)]
    parts = {"sample": [*plan.refusals(), *sample], "rest": [rows for rows in scenarios if rows not in sample]}
    with closing(runner.failures(parts[part])) as failures:
        reports = list(islice(failures, FAILURES_MAX))
    assert not reports, "\n".join(reports)
