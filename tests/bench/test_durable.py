"""Small runs of `durable` on the real systems, its checks, and the evaluation of the rounds."""

import tempfile
from itertools import product
from pathlib import Path

import pytest

from raftq.bench.connection import BenchmarkError
from raftq.bench.durable import comparison, postgres
from raftq.bench.durable.comparison import Variant
from raftq.bench.durable.job_starts import JobStarts
from raftq.bench.durable.loads import Load
from raftq.bench.durable.programs import PROGRAMS


@pytest.fixture(scope="module")
def folder():
    """A folder that PostgreSQL's user can reach, unlike `tmp_path`."""
    with tempfile.TemporaryDirectory() as name:
        Path(name).chmod(0o755)
        yield Path(name)


@pytest.fixture(scope="module")
def server_url(folder):
    with postgres.running(folder, 3) as url:
        yield url


@pytest.mark.bench
def test_a_commit_waits_for_the_sync_of_one_of_two_standbys(server_url):
    names = "fsync", "synchronous_commit", "synchronous_standby_names"
    settings = [postgres.query(server_url, f"SHOW {name}") for name in names]
    assert settings == [[("on",)], [("on",)], [("ANY 1 (standby1, standby2)",)]]
    assert postgres.query(server_url, "SELECT sync_state FROM pg_stat_replication") == [("quorum",), ("quorum",)]


@pytest.mark.bench
@pytest.mark.timeout(300)
@pytest.mark.parametrize("is_tuned", [False, True], ids=["defaults", "tuned"])
@pytest.mark.parametrize("system", PROGRAMS)
def test_each_system_runs_all_jobs_of_its_loads(folder, server_url, system, is_tuned):
    pytest.importorskip(system.lower(), reason="make test SUITE=bench installs it")

    results = comparison.measure(folder, server_url, Variant(system, 1, is_tuned), jobs=800, seed=0)

    assert set(Load) - set(results) == ({Load.ROUND_TRIP} if system == "Procrastinate" else set())
    assert min(results.values()) > 0


@pytest.mark.parametrize(("numbers", "problem"), [([0, 2], "job 1 ran 0 times"), ([0, 1, 2, 2], "job 2 ran 2 times")])
def test_a_lost_or_repeated_job_fails_the_run(tmp_path, numbers, problem):
    producer = JobStarts.create(tmp_path / "starts", 10)
    worker = JobStarts(tmp_path / "starts")
    for number in numbers:
        worker.record(number)

    assert producer.have_started(3) == (1 in numbers)
    producer.check_each_ran_once(1)
    with pytest.raises(BenchmarkError, match=problem):
        producer.check_each_ran_once(3)


def test_a_ratio_above_one_means_that_raftq_is_faster_in_the_same_round_and_setup():
    values = {"raftq": (10, 40, 20), "PGQueuer": (5, 10, 40), "Procrastinate": (10, 40, 20)}
    results = {}
    for system, nodes, is_tuned in product(PROGRAMS, (1, 3), (False, True)):
        loads = [load for load in Load if (system, load) != ("Procrastinate", Load.ROUND_TRIP)]
        factor = nodes * (10.0 if is_tuned else 1.0)
        results[Variant(system, nodes, is_tuned)] = [dict.fromkeys(loads, each * factor) for each in values[system]]

    table, *_ = comparison.build_result(results, 8000, dict.fromkeys((*comparison.PEERS, "PostgreSQL"), "1")).parts

    rows = {name: cells for name, *cells in table.rows}
    faster = "2.00 (0.500 to 4.00)"
    slower = "0.500 (0.250 to 2.00)"
    equal = "1.00 (1.00 to 1.00)"
    assert rows["Draining async jobs, tuned"] == ["200 jobs/s", faster, equal, "600 jobs/s", faster, equal]
    assert rows["A caller waits for its job, defaults"] == ["20.0 ms", slower, None, "60.0 ms", slower, None]


@pytest.mark.parametrize("options", [{"jobs": 100}, {"rounds": 0}])
def test_a_run_that_is_too_small_is_refused(tmp_path, options):
    with pytest.raises(BenchmarkError, match="pass at least --jobs 8000 and --rounds 1"):
        comparison.run(tmp_path, **options)
