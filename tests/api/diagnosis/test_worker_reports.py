"""`raftq why` names a worker whose lease requests report a handler that fails only there."""

from typing import Any

import pytest
from hypothesis import given, settings, strategies

from raftq.api.trackers.failing_workers import FailingWorkers, FailureReport
from raftq.client.connection.worker_identity import FailingHandler, LockReport, with_failing, with_locks
from tests.api.conftest import Client, Serve
from tests.api.observed_machine import restart
from tests.api.token_helpers import bearer

CAUSES = "/v1/queues/jobs/causes"


@pytest.fixture
async def client(serve: Serve) -> Client:
    client = await serve()
    restart(client)
    return client


def failing(client: Client, name: str = "mail", failures: int = 8) -> FailingHandler:
    now_ms = client.replica.wall_ms()
    return FailingHandler(name, failures, now_ms, now_ms, "KeyError: 'API_KEY'")


async def report(client: Client, *handlers: FailingHandler, worker: str = "broken") -> None:
    await client("PUT", "/v1/queues/jobs", {})
    headers = with_failing({"Raftq-Worker": worker}, handlers)
    assert (await client("POST", "/v1/queues/jobs/lease", {}, headers=headers)).status == 200


async def job(client: Client, worker: str, how: str) -> None:
    await client("POST", "/v1/queues/jobs/messages", {"messages": [{"body": 1, "attributes": {"kind": "mail"}}]})
    [message] = (await client("POST", "/v1/queues/jobs/lease", {}, headers={"Raftq-Worker": worker})).json["messages"]
    fields = {"reason": "503", "delay_seconds": 3600} if how == "nack" else {}
    assert (await client("POST", f"/v1/queues/jobs/{how}", {"receipts": [message["receipt"]], **fields})).status == 200
    client.replica.later(1)


async def blamed(client: Client, path: str = "/v1/causes", **options: Any) -> list[Any]:
    client.node.forget_causes()
    causes = (await client("GET", path, **options)).json["causes"]
    return [cause for cause in causes if cause["type"].startswith("failing")]


async def test_a_report_names_the_worker_its_handlers_and_the_error_until_it_is_withdrawn(client: Client) -> None:
    await report(client, failing(client, "invoice", 6), failing(client))
    [cause] = await blamed(client)
    assert await blamed(client, CAUSES) == [cause]
    assert (cause["type"], cause["worker"], cause["reason"]) == ("failing-worker", "broken", "KeyError: 'API_KEY'")
    assert cause["text"] == (
        "Only `broken` fails in `jobs`, while the others succeed: all its 8 attempts of `mail` have failed since "
        "22:13 UTC, last with \"KeyError: 'API_KEY'\". It leaves such jobs to the others, except for a trial now and "
        "then. Jobs of `invoice` fail there too."
    )

    await report(client)
    assert await blamed(client) == []


@pytest.mark.parametrize("locks_first", [False, True])
async def test_locks_and_failing_handlers_share_the_header(client: Client, locks_first: bool) -> None:
    locks = LockReport("post", 20, client.replica.wall_ms(), "it took longer than timeout_seconds=1")
    handlers = [failing(client, name) for name in "abc"]
    headers = {"Raftq-Worker": "w"}
    if locks_first:
        headers = with_failing(with_locks(headers, locks), handlers)
    else:
        headers = with_locks(with_failing(headers, handlers), locks)
    assert with_locks(headers, None) == with_failing({"Raftq-Worker": "w"}, handlers)
    assert with_failing(headers, []) == with_locks({"Raftq-Worker": "w"}, locks)

    await client("PUT", "/v1/queues/jobs", {})
    await client("POST", "/v1/queues/jobs/lease", {}, headers=headers)
    assert "kept-lock" not in str((await client("GET", CAUSES)).json)  # the queue has no lease

    await client("POST", "/v1/queues/jobs/messages", {"body": 1})
    await client("POST", "/v1/queues/jobs/lease", {}, headers=headers)
    client.node.forget_causes()
    causes = {cause["type"]: cause["text"] for cause in (await client("GET", "/v1/causes")).json["causes"]}
    assert "Jobs of `b` and `c` fail there too" in causes["failing-worker"]
    assert causes["kept-lock"] == (
        "`w` keeps 20 locks of `jobs` for jobs that have timed out, but still run. The oldest, of `post`, timed out at "
        "22:13 UTC: it took longer than timeout_seconds=1."
    )

    client.node.tokens_required = True
    redacted = (await client("GET", CAUSES, headers=bearer(client, "produce:jobs"))).json["causes"]
    assert "kept-lock" in str(redacted)
    assert "post" not in str(redacted)


async def test_the_report_of_a_stopped_worker_ends_after_a_minute(client: Client) -> None:
    await report(client, failing(client))
    client.replica.later(60)
    assert await blamed(client) == []


async def test_a_deleted_queue_has_no_report(client: Client) -> None:
    await report(client, failing(client))
    await client("DELETE", "/v1/queues/jobs")
    assert await blamed(client) == []


async def test_a_token_without_read_sees_neither_the_handler_nor_the_error(client: Client) -> None:
    await report(client, failing(client))
    client.node.tokens_required = True
    [cause] = await blamed(client, CAUSES, headers=bearer(client, "produce:jobs"))
    assert "API_KEY" not in str(cause)
    assert "mail" not in str(cause)


async def test_an_erasure_hides_an_earlier_error(client: Client) -> None:
    handler = failing(client)
    await report(client, handler)
    client.replica.later(1)
    assert (await client("POST", "/v1/queues/jobs/archive/forget", {})).status == 200
    await report(client, handler)
    [cause] = await blamed(client)
    assert "API_KEY" not in str(cause)


@pytest.mark.sweep
async def test_a_report_replaces_the_blame_on_the_deployment(client: Client) -> None:
    for _ in range(10):
        await job(client, "broken", "nack")
        await job(client, "healthy", "ack")
        await job(client, "broken", "ack")  # stands for another task, and ends the worker's streak
    assert [cause["type"] for cause in await blamed(client)] == ["failing-jobs"]

    await report(client, failing(client, failures=10))
    assert [cause["type"] for cause in await blamed(client)] == ["failing-worker"]


@pytest.mark.sweep
async def test_a_handler_that_mostly_fails_everywhere_blames_no_worker(client: Client) -> None:
    for _ in range(8):
        for worker, how in ("unlucky", "nack"), ("other", "nack"), ("other", "nack"), ("other", "ack"):
            await job(client, worker, how)
    await report(client, failing(client), worker="unlucky")
    assert [cause["type"] for cause in await blamed(client)] == ["failing-jobs"]


async def test_an_outage_of_the_whole_queue_comes_before_a_report(client: Client) -> None:
    for _ in range(12):
        await job(client, "other", "nack")
    await report(client, failing(client, failures=10_000))
    assert [cause["type"] for cause in await blamed(client)] == ["failing-queue"]


@pytest.mark.sweep
@pytest.mark.parametrize(
    "header",
    ["x", ",,", "handler=a", "handler=a&failures=-1&since=0&last=0", "%ff=%", "é", "locks=x&since=0&handler=a"],
)
async def test_an_invalid_header_is_ignored(client: Client, header: str) -> None:
    await client("PUT", "/v1/queues/jobs", {})
    assert (await client("POST", "/v1/queues/jobs/lease", {}, headers={"Rq-Failing": header})).status == 200
    assert await blamed(client) == []


@pytest.mark.sweep
@settings(max_examples=50)
@given(strategies.text(min_size=1, max_size=30), strategies.text(max_size=100))
def test_any_name_and_error_reach_the_node(name: str, error: str) -> None:
    handler = FailingHandler(name, 5, 1, 2, error)
    [header] = with_failing({}, [handler]).values()
    assert header.isascii()
    assert header.isprintable()
    assert list(FailureReport("jobs", "worker", 3, header).handlers()) == [handler]


def test_a_node_keeps_only_the_latest_reports() -> None:
    tracker = FailingWorkers()
    for number in range(1000):
        tracker.record("jobs", str(number), 0, "handler=a")
    assert [report.worker for report in tracker.recent(0)] == [str(number) for number in range(800, 1000)]
