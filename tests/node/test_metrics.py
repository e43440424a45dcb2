"""A real node's `/metrics` has every metric that the documents, the alerts and the benchmarks name."""

import re
from collections.abc import Callable
from pathlib import Path

import pytest
import yaml
from prometheus_client.parser import text_string_to_metric_families

from raftq.api.monitoring.metric_families import FAMILIES
from raftq.bench import system_stats
from raftq.node.local import http_probe
from raftq.node.metrics import METRICS
from tests.node.conftest import Node, Settings

ROOT = Path(__file__).parents[2]
#: Metrics about peers, which this node does not have.
OF_PEERS = {
    "raftq_raft_peer_lag_entries",
    "raftq_raft_peer_lag_seconds",
    "raftq_raft_peer_reachable",
    "raftq_standby_lag_seconds",
}
#: Metrics that are absent until there is a quarantine, a waiting worker, a lease or an ack.
OF_EVENTS = {"raftq_quarantined", "raftq_worker_waiting_seconds", "raftq_signal_store_ratio"} | {
    f"raftq_queue_{of}_{p}_seconds" for of in ("wait", "run") for p in ("p50", "p99")
}


@pytest.mark.quick
def test_a_node_has_all_documented_metrics(start: Callable[..., Node], settings: Settings) -> None:
    node = start(settings.flags)
    node.wait_ready()
    assert http_probe.request("POST", f"{settings.url}/q/jobs").status == 201
    text = http_probe.request("GET", f"{settings.url}/metrics").text
    families = {family.name: family for family in text_string_to_metric_families(text)}
    documented = {name for name, *_ in (*FAMILIES, *METRICS)}
    assert {name.removesuffix("_total") for name in documented - OF_PEERS - OF_EVENTS} == {
        name for name in families if name.startswith("raftq_")
    }
    assert "process_resident_memory_bytes" in families
    there = {sample.name for family in families.values() for sample in family.samples}
    assert _named_elsewhere() <= there | OF_PEERS | OF_EVENTS
    assert system_stats.metric(text, system_stats.COMMITS_METRIC) > 0
    assert system_stats.metric(text, system_stats.COMMIT_SECONDS_METRIC) > 0
    assert 'raftq_request_stage_seconds_count{stage="replicate"} 0' not in text
    detailed = http_probe.request("GET", f"{settings.url}/metrics/detailed").text
    assert 'raftq_queue_messages_ready{queue="jobs"} 1\n' in detailed


def _named_elsewhere() -> set[str]:
    """Return the metrics that the alerts and the benchmarks use."""
    [group] = yaml.safe_load((ROOT / "deploy" / "prometheus" / "alerts.yml").read_text())["groups"]
    found = {name for rule in group["rules"] for name in re.findall(r"raftq_(?!outbox_)\w+", rule["expr"])}
    for file in (ROOT / "bench").glob("*.py"):
        found.update(re.findall(r'"(raftq_\w+)"', file.read_text()))
    return found
