"""/metrics and /metrics/detailed, read with the parser of the Prometheus client."""

import asyncio
import re
from pathlib import Path
from typing import Any

import pytest
import yaml
from prometheus_client import Metric
from prometheus_client.parser import text_string_to_metric_families

from raftq.api.monitoring import metric_families, metrics
from raftq.api.trackers import oldest_message
from raftq.api.trackers.waiting_workers import Wait
from raftq.node.metrics import METRICS
from raftq.queues import commands
from raftq.queues.commands import Enqueue, EnqueuePart
from raftq.queues.message_format import pack, pack_message
from raftq.replication.commands import Void
from raftq.replication.replica import NotLeader, PeerStatus
from tests.api.conftest import Client, Reply, Serve
from tests.api.standby_helpers import standby
from tests.support.waiting import until

DEPLOY = Path(__file__).parents[3] / "deploy"


def parsed(reply: Reply) -> dict[str, Metric]:
    assert reply.status == 200, reply
    assert reply.headers["Content-Type"].startswith("text/plain; version=")
    families = list(text_string_to_metric_families(reply.data.decode()))
    assert len({family.name for family in families}) == len(families), "the lines of a metric are not together"
    return {family.name: family for family in families}


async def scraped(client: Client, path: str = "/metrics") -> dict[str, Metric]:
    return parsed(await client("GET", path))


def value(families: dict[str, Metric], name: str, **labels: str) -> float:
    samples = [sample for family in families.values() for sample in family.samples if sample.name == name]
    [found] = [sample.value for sample in samples if sample.labels == labels]
    return float(found)


def fill(client: Client, count: int) -> None:
    """Create the queues q00000, q00001, ... with one message each, without HTTP."""
    for number in range(count):
        part = EnqueuePart(0, None, pack([pack_message(b"1")]))
        client.replica.apply(Enqueue(f"default/q{number:05}", [part]))


async def test_every_metric_follows_the_conventions(client: Client) -> None:
    await client.enqueue("a")
    for path in ("/metrics", "/metrics/detailed"):
        text = (await client("GET", path)).data.decode()
        for family in (await scraped(client, path)).values():
            assert family.documentation, family
            assert family.type in ("counter", "gauge", "histogram"), family
            assert re.fullmatch(r"[a-z][a-z0-9_]*", family.name)
            assert not re.search(r"_(ms|milliseconds|minutes|kib|mib|percent)\b", family.name), "base units"
            if family.type == "counter":
                assert all(sample.name.endswith(("_total", "_created")) for sample in family.samples)
                assert f"# TYPE {family.name}_total counter" in text


async def test_the_sums_of_all_queues(client: Client) -> None:
    await client.enqueue("a", "b", "c")
    await client.enqueue("d", queue="other")
    await client.lease(max=2)
    client.replica.clock_ms += 1500
    found = await scraped(client)
    assert value(found, "raftq_queues") == 2
    assert value(found, "raftq_queue_messages_ready") == 2
    assert value(found, "raftq_queue_messages_leased") == 2
    assert value(found, "raftq_queue_messages_enqueued_total") == 4
    assert value(found, "raftq_queue_messages_delivered_total") == 2
    # The age grows even though no command is applied.
    assert value(found, "raftq_queue_oldest_ready_age_seconds") == 1.5


async def test_requests_raft_and_the_metrics_of_the_node(client: Client) -> None:
    await client.enqueue("a")
    await client("GET", "/nowhere")
    client.node.stopping = True
    client.replica.members.append(PeerStatus("n2", "", "x:2", "follower", True, False, 0, 0, "0"))
    client.replica.stages.peer_lags["n2"].observe(0.002)
    found = await scraped(client)
    enqueued = {"method": "POST", "route": "/v1/queues/{queue}/messages", "status": "201"}
    assert value(found, "raftq_requests_total", **enqueued) == 1
    assert value(found, "raftq_requests_total", method="", route="", status="404") == 1
    assert value(found, "raftq_requests_in_flight") == 1
    assert value(found, "raftq_role", node="n1", role="leader") == 1
    assert value(found, "raftq_raft_term") == 3
    assert value(found, "raftq_raft_applied_index") == 2
    assert value(found, "raftq_raft_log_bytes") == 100
    assert value(found, "raftq_raft_peer_lag_entries", peer="n2") == 2
    assert value(found, "raftq_raft_peer_lag_seconds_count", peer="n2") == 1
    assert value(found, "raftq_raft_peer_lag_seconds_bucket", peer="n2", le="0.001") == 0
    assert value(found, "raftq_raft_peer_reachable", peer="n2") == 0
    assert value(found, "raftq_clock_offset_seconds") == 0.0005
    assert value(found, "raftq_build_info", version="0") == 1
    assert value(found, "raftq_leaders_met_total") == 7


async def test_histograms(client: Client) -> None:
    await client.enqueue("a")
    await client("GET", "/v1/queues/jobs")
    stages = client.replica.stages
    for seconds in (0.0001, 0.003, 60):
        stages.committed.observe(seconds)
    found = await scraped(client)
    name = "raftq_request_stage_seconds"
    assert {sample.labels["stage"] for sample in found[name].samples} == {
        "turn",
        "parse",
        "wait",
        "replicate",
        "commit",
        "apply",
    }
    # The parse stage is measured only for requests that propose a command.
    assert value(found, f"{name}_count", stage="parse") == 1
    assert 0 < value(found, f"{name}_sum", stage="parse") < 5
    assert [value(found, f"{name}_bucket", stage="commit", le=le) for le in ("0.0001", "0.0025", "0.005", "+Inf")] == [
        1,
        1,
        2,
        3,
    ]
    assert value(found, "raftq_commit_seconds_count") == 3
    assert value(found, "raftq_commit_seconds_sum") == pytest.approx(60.0031)
    assert value(found, "raftq_raft_commit_latency_seconds_count") == 0
    assert value(found, "raftq_loop_lag_seconds_count") == 0


async def test_the_wait_of_a_lease_does_not_count_as_parsing(client: Client) -> None:
    await client("PUT", "/v1/queues/jobs", {})
    waiting = asyncio.create_task(client.lease(wait_seconds=30))
    await until(client.node.api.shared.waiters.waiting)
    await client.enqueue("a")
    assert len(await waiting) == 1
    # Two requests: the queue definition and the enqueue.
    assert value(await scraped(client), "raftq_request_stage_seconds_count", stage="parse") == 2


async def test_other_metrics_are_shown_while_a_snapshot_is_installed(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    await client.enqueue("a")

    def stale() -> Any:
        raise NotLeader(None)

    monkeypatch.setattr(client.replica, "stale", stale)
    found = await scraped(client)
    assert value(found, "raftq_raft_term") == 3
    assert "raftq_queues" not in found


async def test_causes_are_counted_by_type_and_level(client: Client) -> None:
    for queue in ("jobs", "other", "paused"):
        await client.enqueue("a", queue=queue)
    await client("POST", "/v1/queues/paused/pause", {})
    client.replica.later(300)
    found = await scraped(client)
    assert value(found, "raftq_causes", type="no-consumer", level="stuck") == 2
    assert value(found, "raftq_causes", type="paused", level="look") == 1
    assert value(found, "raftq_causes", type="full", level="look") == 0
    found = await scraped(client, "/metrics/detailed?prefix=o")
    [sample] = found["raftq_causes"].samples
    assert (sample.labels, sample.value) == ({"queue": "other", "type": "no-consumer", "level": "stuck"}, 1)


async def test_a_scrape_does_not_wait_for_a_slow_search_for_causes(client: Client, serve: Serve) -> None:
    """The next scrape shows the result of the background search."""
    follower, answered = await serve(), asyncio.Event()
    await client.enqueue("a")
    client.replica.later(300)
    follower.node.follow("http://x")

    async def ask(node: str, name: str, data: bytes, within: float = 10.0) -> bytes:
        await answered.wait()
        return await client.node.api.on_peer_request(name, data)

    follower.replica.call_peer = ask  # type: ignore[method-assign]
    assert "raftq_causes" not in await scraped(follower)
    answered.set()
    await until(lambda: follower.node.api.shared.cause_summary._refresh_task is None)
    assert value(await scraped(follower), "raftq_causes", type="no-consumer", level="stuck") == 1


async def test_two_nodes_in_a_process_have_their_own_metrics(client: Client, serve: Any) -> None:
    other = await serve()
    await client.enqueue("a")
    assert value(await scraped(other), "raftq_queue_messages_ready") == 0


# /metrics/detailed


async def test_details_of_each_queue(client: Client) -> None:
    await client.enqueue("a", "b")
    await client.enqueue("c", queue="other.one")
    await client.lease(max=1)
    client.replica.clock_ms += 2000
    found = await scraped(client, "/metrics/detailed")
    assert value(found, "raftq_queue_messages_ready", queue="jobs") == 1
    assert value(found, "raftq_queue_messages_leased", queue="jobs") == 1
    assert value(found, "raftq_queue_messages_enqueued_total", queue="jobs") == 2
    assert value(found, "raftq_queue_messages_ready", queue="other.one") == 1
    assert value(found, "raftq_queue_oldest_ready_age_seconds", queue="other.one") == 2
    assert value(found, "raftq_detailed_cut") == 0
    names = {name.removesuffix("_total") for name, _, _ in metrics.DETAILED}
    assert set(found) == names | {"raftq_causes", "raftq_detailed_cut"}
    names -= {name for name, _ in metric_families.TIMINGS}  # the fake node measures no timings
    assert names <= set(await scraped(client)), "the same names without a queue are the sums"


@pytest.mark.parametrize(
    ("query", "queues"),
    [
        ("", {"a1", "a2", "b1"}),
        ("?prefix=a", {"a1", "a2"}),
        ("?queue=b1", {"b1"}),
        ("?queue=none", set()),
        ("?queue=b1&prefix=a", set()),
    ],
)
async def test_details_of_some_queues(client: Client, query: str, queues: set[str]) -> None:
    for queue in ("a1", "a2", "b1"):
        await client.enqueue("a", queue=queue)
    found = await scraped(client, f"/metrics/detailed{query}")
    assert {sample.labels["queue"] for sample in found["raftq_queue_messages_ready"].samples} == queues


@pytest.mark.parametrize("query", ["queue=a/b", "queue=", "prefix=%20", "limit=3", "colour=1"])
async def test_bad_queries_for_details(client: Client, query: str) -> None:
    reply = await client("GET", f"/metrics/detailed?{query}")
    assert (reply.status, reply.json["field"]) == (422, f"query.{query.partition('=')[0]}")


async def test_details_are_cut_at_the_maximum_number_of_queues(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    fill(client, 60)
    monkeypatch.setattr(metrics, "QUEUES_MAX", 60)
    assert value(await scraped(client, "/metrics/detailed"), "raftq_detailed_cut") == 0
    monkeypatch.setattr(metrics, "QUEUES_MAX", 59)
    found = await scraped(client, "/metrics/detailed")
    assert value(found, "raftq_detailed_cut") == 1
    assert len(found["raftq_queue_messages_ready"].samples) == 59


async def test_a_scrape_reads_no_queue_when_there_are_many(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    """The oldest message is searched in the background, and shown when it is known."""
    fill(client, oldest_message._DIRECT_READ_QUEUES_MAX + 1)
    client.replica.clock_ms += 3000
    assert "raftq_queue_oldest_ready_age_seconds" not in await scraped(client)
    await until(lambda: client.node.api.shared.oldest._search is None)
    found = await scraped(client)
    assert value(found, "raftq_queue_oldest_ready_age_seconds") == 3
    assert value(found, "raftq_queue_messages_ready") == oldest_message._DIRECT_READ_QUEUES_MAX + 1
    for number in range(oldest_message._DIRECT_READ_QUEUES_MAX + 1):
        client.replica.apply(commands.DeleteQueue(f"default/q{number:05}"))
    assert value(await scraped(client), "raftq_queue_oldest_ready_age_seconds") == 0


# Files in deploy/


def rules() -> list[dict[str, Any]]:
    [group] = yaml.safe_load((DEPLOY / "prometheus" / "alerts.yml").read_text())["groups"]
    return [rule for rule in group["rules"] if "raftq_outbox_" not in rule["expr"]]  # tests/outbox checks those


def scrape_jobs() -> dict[str, str]:
    """Return the metrics path of each Prometheus scrape job."""
    given = yaml.safe_load((DEPLOY / "prometheus" / "prometheus.yml").read_text())
    return {job["job_name"]: job.get("metrics_path", "/metrics") for job in given["scrape_configs"]}


@pytest.mark.sweep
@pytest.mark.parametrize("rule", rules(), ids=lambda rule: rule["alert"])
async def test_alerts_use_existing_metrics(client: Client, rule: dict[str, Any]) -> None:
    """Each alert uses metrics that its job scrapes."""
    client.replica.members = [standby()]
    await client.enqueue("a")
    client.replica.apply(Void(1, "topic default/news", "KeyError", ""))
    obstacle: dict[str, Any] = {"reason": "leased", "detail": "", "needs_person": False}
    wait = Wait(queue="default/jobs", worker="w", declared={"fair": True}, missing=["fair"], **obstacle)
    client.node.api.shared.members.waiting_workers.record(wait)
    named = re.findall(r'(raftq_\w+){job="([\w-]+)"', rule["expr"])
    assert len(named) == len(re.findall(r"raftq_\w+", rule["expr"]))
    for name, job in named:
        path = scrape_jobs()[job]
        there = {sample.name for family in (await scraped(client, path)).values() for sample in family.samples}
        there |= {measured.name for measured in METRICS if path == "/metrics"}
        assert name in there, (job, path)
    assert {"severity"} <= set(rule["labels"])
    assert {"summary", "description"} <= set(rule["annotations"])


def triggers() -> list[dict[str, str]]:
    credentials, scaled = yaml.safe_load_all((DEPLOY / "keda" / "scaledobject.yaml").read_text())
    named = {trigger["authenticationRef"]["name"] for trigger in scaled["spec"]["triggers"]}
    assert named == {credentials["metadata"]["name"]}
    assert (scaled["apiVersion"], scaled["kind"]) == ("keda.sh/v1alpha1", "ScaledObject")
    assert {trigger["type"] for trigger in scaled["spec"]["triggers"]} == {"metrics-api"}
    return [trigger["metadata"] for trigger in scaled["spec"]["triggers"]]


@pytest.mark.parametrize("metadata", triggers(), ids=lambda metadata: metadata["valueLocation"])
async def test_the_keda_manifest_names_an_existing_number(client: Client, metadata: dict[str, str]) -> None:
    await client.enqueue("a", "b", "c")
    await client.lease(max=1)
    # KEDA may query any node, and must not be redirected.
    client.node.follow("http://x")
    path = re.sub(r"^https://[^/]+", "", metadata["url"])
    reply = await client("GET", path)
    assert reply.status == 200, reply
    # tests/release/test_keda.py evaluates the whole path.
    [name] = re.findall("ready|leased", metadata["valueLocation"])
    assert (reply.json[name], reply.json["paused"]) == ({"ready": 2, "leased": 1}[name], False)
    assert float(metadata["targetValue"]) > 0
