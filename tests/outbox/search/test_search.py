"""Seeded scenarios with real relays and database servers: see "The outbox" in chaos/DESIGN.md.

`make chaos NAME=outbox` runs more seeds.
"""

import os

import pytest

from tests.outbox.search import plan
from tests.outbox.search.databases import DATABASES
from tests.outbox.search.scenario import Scenario
from tests.released.upgrade_helpers import NEWEST, old  # noqa: F401 - a fixture

pytestmark = pytest.mark.slow

FIRST = int(os.environ.get("OUTBOX_FIRST", "1"))
SEEDS = range(FIRST, FIRST + int(os.environ.get("OUTBOX_SEEDS", "1")))
DIALECTS = [pytest.param(name, marks=[pytest.mark.extended] * (name == "pgbouncer")) for name in DATABASES]


@pytest.mark.parametrize("dialect", DIALECTS)
@pytest.mark.parametrize("seed", SEEDS)
def test_each_committed_row_arrives_or_is_reported_and_no_other(raftq_server, seed, dialect):
    generated = plan.generate(seed, dialect)
    with Scenario(generated, dialect, raftq_server.url, has_real_timeouts=seed % 10 == 0) as scenario:
        scenario.run()


@pytest.mark.extended
@pytest.mark.parametrize("old", [NEWEST], indirect=True)
@pytest.mark.parametrize("dialect", DIALECTS)
def test_relays_of_the_last_release_work_beside_new_ones(raftq_server, dialect, old):  # noqa: F811
    generated = plan.generate(2 * FIRST, dialect, has_released_relay=True)
    # The last release sends a row again and again if it cannot be marked.
    episodes = [episode for episode in generated.episodes if episode.fault != "no effect"]
    generated = generated._replace(episodes=episodes, has_short_window=False)
    with Scenario(generated, dialect, raftq_server.url, released=old.environ) as scenario:
        scenario.run()
