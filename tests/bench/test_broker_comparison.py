import pytest

from raftq.bench import (
    broker_comparison,
    broker_comparison_clients,
    broker_comparison_jobs,
    broker_comparison_json,
    broker_comparison_leaders,
    brokers,
)
from tests.bench.helpers import outcome, results

pytestmark = pytest.mark.sweep


def test_the_faster_one_of_the_others_decides():
    bars = outcome().thresholds
    assert bars[0].value == 0.5
    assert len(bars) == len(broker_comparison.SCENARIOS)
    assert not any(bar.passed for bar in bars)


def test_the_tables_show_the_ratios_of_rates_and_latencies():
    body = outcome().body
    assert "| 1 connection, 1 in flight | 0.500 (0.500 to 0.500) | 1.50 (1.50 to 1.50) | 300 |" in body
    assert "| 1 connection, 1 in flight, without ids | 2.00 (2.00 to 2.00) | 6.00 (6.00 to 6.00) | 1,200 |" in body
    assert "| 1 connection, 1 in flight | 2.00 (2.00 to 2.00) | 0.667 (0.667 to 0.667) |" in body
    assert "1.00 times the memory of RabbitMQ" in body
    assert "RabbitMQ 4.3.6 uses quorum queues" in body
    assert "100 messages per request" not in body.partition("median latency")[2].partition("CPU time")[0]


def test_another_checkout_is_compared_with_the_faster_peer_and_with_this_one():
    body = outcome({broker_comparison.OTHER: 75.0}).body
    assert "| 0.500 (0.500 to 0.500) | 0.125 (0.125 to 0.125) | 4.00 (4.00 to 4.00) | 0.250 (0.250 to 0.250) |" in body


@pytest.mark.parametrize("options", [{"rows": "1,worker"}, {"rows": "no-ids"}, {"source": "nowhere"}])
def test_a_wrong_option_is_refused_before_anything_starts(options, tmp_path):
    with pytest.raises(SystemExit, match=r"choose from 1,32|not a checkout"):
        broker_comparison.run(tmp_path, **options)


def test_what_is_missing_is_named(monkeypatch, tmp_path):
    monkeypatch.setattr(brokers.shutil, "which", lambda _name: None)
    with pytest.raises(SystemExit, match="apt-get install"):
        brokers._build_load_program(tmp_path)


def test_the_json_rows_show_the_cpu_time_for_a_megabyte():
    by_system = {"raftq": results(300.0), "rabbitmq": results(600.0), "nats": results(200.0)}
    body = broker_comparison_json.build_result(2, dict.fromkeys(broker_comparison_json.SCENARIOS, by_system)).body
    assert "100 per request | 0.500 (0.500 to 0.500) | 1.50 (1.50 to 1.50) | 300 |" in body
    assert "100 per request | 1.00 (1.00 to 1.00) | 1.00 (1.00 to 1.00) | 48.8 |" in body


def test_each_style_of_worker_is_compared_with_the_peers_that_have_it():
    rates = {"raftq": 300.0, "rabbitmq": 600.0, "nats": 200.0, broker_comparison.OTHER: 150.0}
    found = {
        scenario.name: {
            system: results(rates[system]) for system in ("raftq", *scenario.peers, broker_comparison.OTHER)
        }
        for scenario in broker_comparison_jobs.SCENARIOS
    }
    result = broker_comparison_jobs.build_result(2, 3, found)
    assert [threshold.value for threshold in result.thresholds] == [1.5, *[0.5] * 8]
    assert "two requests per job | raftq and NATS | - | 1.50 (1.50 to 1.50) | 300 |" in result.body
    assert "one request per job | only raftq | 0.500 (0.500 to 0.500) | 1.50 (1.50 to 1.50) | 300 |" in result.body
    assert (
        "one request per job | 0.500 (0.500 to 0.500) | 0.250 (0.250 to 0.250) | 2.00 (2.00 to 2.00) |" in result.body
    )


def test_the_python_clients_are_compared_with_both_kinds_of_syncs():
    by_system = {"raftq": results(300.0), "rabbitmq": results(600.0), "nats": results(200.0)}
    found = {load.name: by_system for load in broker_comparison_clients.LOADS.values()}
    body = broker_comparison_clients.build_result(2, found, ["pika 1.0"]).body
    for row in ("Python, single enqueues", "Python, single enqueues, slow syncs"):
        assert f"| {row} | 0.500 (0.500 to 0.500) | 1.50 (1.50 to 1.50) | 300 |" in body


def test_the_benchmarks_use_the_python_of_the_image():
    assert f"BASE_IMAGE=python:{brokers.IMAGE_PYTHON}-" in (brokers.CHECKOUT / "Dockerfile").read_text()
    assert f"IMAGE_PYTHON := {brokers.IMAGE_PYTHON}\n" in (brokers.CHECKOUT / "Makefile").read_text()


def test_each_leader_has_its_cpu_time_for_one_job():
    seconds = {"raftq": 2.5, "rabbitmq": 4.0, "nats": 1.5}  # for 10,000 jobs
    by_system = {system: [{"rate": 1.0, "leader_cpu_seconds": each}] for system, each in seconds.items()}
    assert "| pinned | 250 | 400 | 150 |" in broker_comparison_leaders.build_result(1, {"pinned": by_system}).body
