"""The loads work with real nodes, and the cluster holds what they count."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from raftq.bench import cluster, failover, load_generator, request_scripts, system_stats
from raftq.bench.connection import BenchmarkError

pytestmark = pytest.mark.extended


@pytest.fixture(scope="module")
def nodes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[cluster.Cluster]:
    """One cluster for all tests, each with its own queue. A busy machine must not cause an election."""
    with pytest.MonkeyPatch.context() as patched:
        patched.setenv("RAFTQ_ELECTION_MS_MIN", "3000")
        patched.setenv("RAFTQ_ELECTION_MS_MAX", "4000")
        patched.chdir(tmp_path_factory.mktemp("cluster"))
        with cluster.running(Path()) as nodes:  # make passes a relative folder, too
            yield nodes


def test_enqueues_are_in_the_queue(nodes: cluster.Cluster) -> None:
    seen = nodes.run_load(request_scripts.enqueue("enqueued", 7), connections=3, seconds=1).load.require_success()
    assert nodes.stats("enqueued")["ready"] == seen.messages > 0


def test_streamed_enqueues_are_in_the_queue(nodes: cluster.Cluster) -> None:
    seen = nodes.run_load(request_scripts.stream("streamed", 20), connections=1, seconds=1).load.require_success()
    assert nodes.stats("streamed")["ready"] == seen.messages > 0
    with pytest.raises(BenchmarkError, match="a name has 1 to 128"):
        nodes.run_load(request_scripts.stream("no/name", 1), connections=1, seconds=1)


def test_cycles_ack_what_they_enqueue(nodes: cluster.Cluster) -> None:
    seen = nodes.run_load(request_scripts.cycle("cycled", 7), connections=3, seconds=1).load.require_success()
    assert len(seen.steps[0]) == 3
    stats = nodes.stats("cycled")
    assert stats["totals"]["acked"] == seen.messages > 0
    # Each connection leaves at most one batch.
    assert stats["ready"] + stats["leased"] <= 3 * 7


def test_a_load_on_a_follower_gives_no_figures(nodes: cluster.Cluster) -> None:
    url = nodes.followers()[0].api_url
    with pytest.raises(BenchmarkError, match="'307'"):
        load_generator.run_load(url, request_scripts.cycle("jobs", 7), connections=3, seconds=1).require_success()


def test_usage_grows_with_work(nodes: cluster.Cluster) -> None:
    used = nodes.run_load(request_scripts.enqueue("used"), connections=1, seconds=1)
    assert used.fsyncs * used.load.messages >= 2
    assert min(used.commit_ms, used.cpu_us, used.anonymous_bytes) > 0
    assert nodes.memory().pss > system_stats.MIB
    assert nodes.allocated_bytes() > 0


def test_a_failover_loses_nothing_acknowledged(nodes: cluster.Cluster) -> None:
    client = failover.Client()
    client.enqueue(nodes.leader().api_url)
    before = nodes.stats("failover")["ready"]
    assert failover.measure_failover(nodes, client) > 0
    assert nodes.stats("failover")["ready"] >= before + 2
