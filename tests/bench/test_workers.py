"""A small run of `workers` with only raftq, and the evaluation of the rounds."""

from pathlib import Path

import pytest

from raftq.bench import cluster, kept_logs, waiting_jobs, workers


@pytest.mark.bench
def test_every_kind_of_worker_does_all_jobs(tmp_path: Path) -> None:
    with cluster.running(tmp_path, nodes=1) as nodes:
        for name in workers.RAFTQ:
            worked = workers._raftq(nodes, name, 0, 10_000)  # a slow poll must still find work left
            assert min(worked) > 0
        assert min(waiting_jobs.measure_raftq(nodes, "waiting", 2000, 200)) > 0


@pytest.mark.bench
def test_each_kind_of_job_is_measured_with_and_without_its_log(tmp_path: Path) -> None:
    assert [threshold.value > 0 for threshold in kept_logs.run(tmp_path, jobs=2000, rounds=1).thresholds] == [True] * 3


def test_the_lowest_round_decides_against_dramatiq_and_the_median_against_celery() -> None:
    rates = {workers.CELERY: (100, 100, 100), workers.DRAMATIQ: (100, 400, 100), workers.TASKIQ: (1, 1, 1)}
    rates |= {workers.CELERY_8: (200, 200, 200), workers.CELERY_ON_RAFTQ: (100, 180, 300)}
    rates |= dict.fromkeys(workers.RAFTQ, (200, 400, 500))
    rates[workers.TASKS] = (100, 380, 500)
    results = {name: [workers.WorkerResult(rate, 0.1) for rate in rounds] for name, rounds in rates.items()}
    assert [threshold.value for threshold in workers.build_result(results, 1000).thresholds] == [1.0, 4.0, 0.95, 0.9]
