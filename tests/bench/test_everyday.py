"""The application behind the benchmarks of light loads works, whatever its speed."""

import statistics
import subprocess
import sys
from itertools import pairwise

import pytest

from raftq.bench import cluster
from raftq.bench.everyday import application, programs


def test_a_seed_gives_the_same_random_arrivals_at_the_requested_rate():
    calls = programs.schedule("a", 100, 50, 0.02)
    gaps = [later - earlier for (earlier, _), (later, _) in pairwise(calls)]
    assert calls == programs.schedule("a", 100, 50, 0.02) != programs.schedule("b", 100, 50, 0.02)
    assert (statistics.mean(gaps), statistics.stdev(gaps)) == pytest.approx((0.01, 0.01), rel=0.1)
    assert statistics.mean(seconds for _, seconds in calls) == pytest.approx(0.02, rel=0.1)


@pytest.mark.sweep
def test_a_producer_connects_from_its_own_address():
    program = (
        "import socket; from raftq.bench.everyday import programs; programs._use_producer_address()\n"
        "server = socket.create_server(('127.0.0.1', 0)); client = socket.create_connection(server.getsockname())\n"
        "print(server.accept()[1][0])"
    )
    assert subprocess.check_output([sys.executable, "-c", program], text=True).strip() == programs.PRODUCER_ADDRESS


@pytest.mark.bench
def test_all_jobs_run_while_one_retry_waits(tmp_path):
    with cluster.running(tmp_path, nodes=1) as nodes:
        hosts = [nodes.leader().api_url.removeprefix("http://")]
        with application.running(tmp_path, "raftq", hosts, application.WEB._replace(processes=1)) as running:
            result = running.run(20, 1, seed=0)
        assert result["jobs"] == 20
        assert min(result.values()) > 0
        assert nodes.stats(programs.QUEUE)["delayed"] == 1
