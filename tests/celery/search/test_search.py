"""Seeded scenarios with real Celery workers: see "Celery" in chaos/DESIGN.md.

`make test SUITE=celery` runs a few seeds, and `make chaos NAME=celery` runs more.
"""

import os
import time
from contextlib import ExitStack

import pytest

from tests.celery.search import plan
from tests.celery.search.scenario import Scenario
from tests.celery.search.services import RaftqBroker, RedisBroker

pytestmark = [pytest.mark.extended, pytest.mark.real_node, pytest.mark.timeout(1500)]

FIRST = int(os.environ.get("CELERY_FIRST", "1"))
SEEDS = range(FIRST, FIRST + int(os.environ.get("CELERY_SEEDS", "1")))
DEADLINE = time.monotonic() + 60 * float(os.environ.get("CELERY_MINUTES", "inf"))


@pytest.mark.skipif("time.monotonic() > DEADLINE", reason="the campaign's time is over")
@pytest.mark.parametrize("seed", SEEDS)
def test_each_due_task_runs_or_is_a_dead_letter_and_no_retry_doubles(raftq_server, tmp_path, seed):
    with ExitStack() as stack:
        is_on_redis = os.environ.get("CELERY_SEARCH_BROKER") == "redis"
        broker = RedisBroker(stack, tmp_path) if is_on_redis else RaftqBroker(stack, raftq_server.url)
        Scenario(plan.generate(seed), broker, stack, tmp_path).run()
