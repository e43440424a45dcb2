"""schemathesis tests a follower of a real cluster with the OpenAPI document: answers must match it, valid requests are
accepted, invalid ones refused, and links lead from an enqueue to the ack."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from raftq.node.local.local_cluster import LocalCluster
from tests.cluster.client import ask, enqueue

pytestmark = pytest.mark.extended

ROOT = Path(__file__).parents[2]
#: These routes change the cluster's members, or are WebSockets.
EXCLUDED = "^/v1/(stream|events|cluster/(nodes.*|leader))$"
#: Links that lead far. Each is tested alone first, since random walks rarely reach their ends.
WAYS = (
    "messages_enqueue|leases_lease|settlements_.*",
    "messages_enqueue|leases_lease|transactions_transact",
    "topics_(define|subscribe|publish)",
)
#: The coverage phase sends 16,000 boundary values and takes minutes, so only `make test SUITE=openapi` runs it.
PHASES = "examples,fuzzing,stateful" + ",coverage" * (os.environ.get("OPENAPI_TESTS") == "all")


def schemathesis(url: str, folder: Path, *options: str) -> None:
    """Run schemathesis with a fixed seed. Fail with its report."""
    config = ROOT / "tests/cluster/schemathesis.toml"
    ran = subprocess.run(
        [*(sys.executable, "-m", "schemathesis.cli", "--config-file", config, "run", url), "--seed=4", *options],
        cwd=folder,
        env=os.environ | {"PYTHONPATH": os.pathsep.join([str(ROOT), str(ROOT / "src")])},
        capture_output=True,
        text=True,
        check=False,
    )
    assert ran.returncode == 0, ran.stdout + ran.stderr


@pytest.mark.timeout(1500)
def test_schemathesis_finds_nothing(cluster: LocalCluster, tmp_path: Path) -> None:
    leader = cluster.leader()
    follower = next(node.id for node in cluster.nodes if node.id != leader)
    url = f"{cluster.url(follower)}/openapi.json"
    for way in WAYS:
        schemathesis(url, tmp_path, "--mode=positive", "--phases=stateful", "--include-operation-id-regex", way)
    totals = ask("GET", f"{cluster.url(follower)}/v1/stats").json()["totals"]
    assert totals["acked"] + totals["nacked"] + totals["released"] > 0, "the links lead from an enqueue to there"
    topics = ask("GET", f"{cluster.url(follower)}/v1/topics?limit=500").json()["topics"]
    assert any(one["published"] for one in topics), "and from a topic to what is published"
    schemathesis(url, tmp_path, f"--phases={PHASES}", "--exclude-path-regex", EXCLUDED)
    assert enqueue(cluster, follower, "after").status == 201
    nodes = ask("GET", f"{cluster.url(follower)}/v1/cluster/digest").json()["nodes"]
    assert len(set(nodes.values())) == 1
    assert None not in nodes.values()
