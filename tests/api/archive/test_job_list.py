"""`GET /v1/jobs` lists the jobs of all queues by state, and `/runs` those of a schedule. Both also read the archive."""

import re
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

import pytest

from raftq.api.dashboard import dashboard_page
from raftq.api.inspection.jobs import job_list, job_reader, job_states, schedule_runs
from raftq.cli.monitoring import job_list as command
from raftq.node.archive import scan
from raftq.queues.features.schedules.schedules import Tick
from raftq.queues.reads import peek
from tests.api.archive.conftest import Cluster
from tests.api.conftest import Client
from tests.api.token_helpers import bearer


async def pages(client: Client, status: str, headers: Any = None, **query: Any) -> list[Any]:
    found, cursors = [], [{}]
    while cursors:
        path = f"/v1/jobs?{urlencode({'status': status, **query, **cursors.pop(0)})}"
        reply = await client("GET", path, headers=headers or {})
        assert reply.status == 200, reply
        found.append(reply.json)
        cursors += [{"cursor": item["cursor"]} for item in (reply.json, *reply.json["rest"]) if item["cursor"]]
    return found


async def jobs(client: Client, status: str, headers: Any = None, **query: Any) -> list[Any]:
    return [job for page in await pages(client, status, headers, **query) for job in page["jobs"]]


async def bodies(client: Client, status: str, headers: Any = None, **query: Any) -> list[str]:
    return sorted(job["preview"].strip('"') for job in await jobs(client, status, headers, **query))


async def send(client: Client, queue: str, *bodies: Any, **fields: Any) -> None:
    messages = [{"body": body, **fields} for body in bodies]
    assert (await client("POST", f"/v1/queues/{queue}/messages", {"messages": messages})).status == 201


async def one_job_in_each_state(cluster: Cluster, queue: str = "jobs", **settings: Any) -> None:
    client = cluster.client
    await client("PUT", "/v1/queues/dead", {})
    assert (await client("PUT", f"/v1/queues/{queue}", {"dead_letter_queue": "dead", **settings})).status == 201
    endings = {"finished": ("ack", {}), "dead": ("reject", {"reason": "410"}), "running": None}
    for state, ending in (endings | {"retrying": ("nack", {"reason": "503", "delay_seconds": 60})}).items():
        await send(client, queue, f"{queue} {state}", attributes={"kind": f"Do{state.title()}"})
        reply = await client("POST", f"/v1/queues/{queue}/lease", {}, headers={"Raftq-Worker": "w1"})
        if ending is not None:
            await cluster.settle(ending[0], reply.json["messages"], queue, **ending[1])
    await send(client, queue, f"{queue} scheduled", delay_seconds=60, attributes={"task": "shop.DoScheduled"})
    await send(client, queue, f"{queue} waiting", delay_seconds=60, wait_for="x", attributes={"kind": "DoWaiting"})
    await send(client, queue, f"{queue} ready", attributes={"kind": "DoReady"})


@pytest.mark.sweep
@pytest.mark.parametrize("settings", [{}, {"partitions": 3}])
async def test_each_job_is_in_one_state_and_is_found_by_queue_and_handler(cluster: Cluster, settings: Any) -> None:
    client = await cluster.start()
    await one_job_in_each_state(cluster, "jobs", **settings)
    await one_job_in_each_state(cluster, "mail")
    for state in job_states.STATES:
        own = ["jobs dead", "jobs finished"] if state == "finished" else [f"jobs {state}"]
        assert await bodies(client, state) == own + [body.replace("jobs", "mail") for body in own]
        assert await bodies(client, state, queue="jobs") == own
        assert await bodies(client, state, handler=f"do{state}", limit=1) == [f"jobs {state}", f"mail {state}"]
        assert await bodies(client, state, handler="jobs") == []
    assert await bodies(client, "dead", queue="dead") == ["jobs dead", "mail dead"]


async def test_a_job_shows_the_facts_of_its_state(cluster: Cluster) -> None:
    client = await cluster.start()
    await one_job_in_each_state(cluster)
    [running], [retrying], [dead] = [await jobs(client, state) for state in ("running", "retrying", "dead")]
    assert (running["worker"], running["started_at_ms"] - running["enqueued_at_ms"]) == ("w1", 1)
    assert (retrying["error"], retrying["attempts"]) == ("503", 1)
    assert retrying["due_ms"] - retrying["enqueued_at_ms"] == 60_002
    assert (dead["queue"], dead["origin"], dead["error"], dead["attempts"]) == ("dead", "jobs", "410", 1)
    finished = [(job["outcome"], job["worker"], job.get("error")) for job in await jobs(client, "finished")]
    assert finished == [("dead", "w1", "410"), ("acked", "w1", None)]


async def test_a_django_task_is_named_by_its_body_and_a_long_body_is_cut(cluster: Cluster) -> None:
    client = await cluster.start()
    await client.enqueue({"task": "shop.tasks.charge", "args": ["ü" * 500]})
    [job] = await jobs(client, "ready", handler="Charge")
    assert job["handler"] == "shop.tasks.charge"
    assert len(job["preview"].encode()) <= 200


async def test_a_job_without_a_kind_has_the_handler_that_a_worker_has_named_to_any_node(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(job_reader, "_HANDLERS_SECONDS", 120.0)
    client = await cluster.start(2)
    await cluster.run_jobs("done")
    await client.enqueue("waits")
    await client.enqueue("other", queue="mail")
    consumers = cluster.members[1].client.node.api.shared.consumers
    consumers.record_request("default/jobs", "w1", 1, "", "handler=send_bill; started=1")
    assert await bodies(client, "ready", handler="Bill") == ["waits"]
    assert await bodies(client, "finished", handler="Bill") == ["done"]


async def test_a_job_with_a_kind_is_also_found_by_the_function_that_a_worker_has_named_to_any_node(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(job_reader, "_HANDLERS_SECONDS", 120.0)
    client = await cluster.start(2)
    await client("PUT", "/v1/queues/jobs", {"dead_letter_queue": "dead"})
    for kind in ("Notice", "Bill") * 3:
        await client("POST", "/v1/queues/jobs/messages", {"body": kind, "attributes": {"kind": kind}})
    await cluster.settle("ack", await client.lease(max=2))
    await cluster.settle("reject", await client.lease(max=2))
    await client("POST", "/v1/queues/mail/messages", {"body": "elsewhere", "attributes": {"kind": "Notice"}})
    consumers = cluster.members[1].client.node.api.shared.consumers
    consumers.record_request("default/jobs", "w1", 1, kinds="Notice=send_reminder&Bill=charge")
    assert await bodies(client, "ready", handler="Reminder") == ["Notice"]
    assert await bodies(client, "dead", handler="Reminder") == ["Notice"]
    assert await bodies(client, "finished", handler="Reminder") == ["Notice", "Notice"]
    assert await bodies(client, "ready", handler="bill") == ["Bill"]


@pytest.mark.parametrize("node_of_old_worker", [0, 1])
async def test_a_new_function_is_found_while_an_old_worker_still_runs(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch, node_of_old_worker: int
) -> None:
    monkeypatch.setattr(job_reader, "_HANDLERS_SECONDS", 120.0)
    client = await cluster.start(2)
    await client("POST", "/v1/queues/jobs/messages", {"body": 1, "attributes": {"kind": "Notice"}})
    consumers = [member.client.node.api.shared.consumers for member in cluster.members]
    consumers[1].record_request("default/jobs", "new", 1, kinds="Bill=charge&Notice=send_reminder&Sale=book")
    for _ in range(1000):
        consumers[node_of_old_worker].record_request("default/jobs", "old", 1, kinds="Bill=charge&Sale=book")
    assert await bodies(client, "ready", handler="reminder") == ["1"]


async def test_a_token_sees_only_the_jobs_that_it_may_read(cluster: Cluster) -> None:
    client = await cluster.start()
    for queue in ("jobs", "mail"):
        await one_job_in_each_state(cluster, queue)
    client.node.tokens_required = True
    reader, admin = bearer(client, "read:jobs", "admin:mail"), bearer(client, "read:jobs", "admin:jobs")
    for state in ("running", "ready", "retrying", "scheduled"):
        assert await bodies(client, state, reader) == [f"jobs {state}"]
        assert await bodies(client, state, reader, cursor="mail:9-0") == []
        assert await bodies(client, state, bearer(client, "read:*", namespace="other")) == []
    assert await bodies(client, "dead", reader) == await bodies(client, "dead", reader, queue="jobs") == []
    [page] = await pages(client, "dead", reader, queue="jobs")
    assert "may not read the dead-letter queue" in page["notes"][0]
    [page] = await pages(client, "finished", reader)
    assert (page["jobs"], "admin and read" in page["notes"][0]) == ([], True)
    assert await bodies(client, "finished", admin) == ["jobs dead", "jobs finished"]
    assert await bodies(client, "finished", admin, cursor="mail:999-0") == []
    assert (await client("GET", "/v1/jobs?queue=mail", headers=reader)).status == 403


@pytest.mark.sweep
@pytest.mark.parametrize("state", ["ready", "scheduled", "running", "finished"])
async def test_small_queues_come_before_the_rest_of_a_large_one(cluster: Cluster, state: str) -> None:
    client = await cluster.start()
    for queue, count in ("a", 130), ("b", 1):
        await send(client, queue, *range(count), delay_seconds=60 * (state == "scheduled"))
        if state in ("running", "finished"):
            leased = await client.lease(queue, max=count)
            if state == "finished":
                await cluster.settle("ack", leased, queue)
    first, *others = await pages(client, state)
    assert [job["queue"] for job in first["jobs"]] == ["a"] * 25 + ["b"]
    ids = [job["id"] for page in (first, *others) for job in page["jobs"]]
    assert len(ids) == len(set(ids)) == 131


async def test_the_work_of_a_page_is_bounded(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(job_list, "_PAGE_RECORDS_MAX", 50)
    monkeypatch.setattr(peek, "_DELAYED_EXAMINED_MAX", 10)
    client = await cluster.start()
    for queue in "abc":
        await send(client, queue, *range(45), delay_seconds=60)
        await send(client, queue, "retry")
        await cluster.settle("nack", await client.lease(queue), queue, delay_seconds=60)
    found = await pages(client, "retrying")
    assert (found[0]["jobs"], found[0]["cursor"]) == ([], "a")
    assert [job["queue"] for page in found for job in page["jobs"]] == ["a", "b", "c"]


async def test_a_retry_is_listed_after_its_move_to_a_new_queue(cluster: Cluster) -> None:
    client = await cluster.start()
    await client.enqueue("retry")
    await cluster.settle("nack", await client.lease(), delay_seconds=60)
    assert (await client("POST", "/v1/queues/jobs/move", {"to": "other"})).json["moved"] == 1
    assert await bodies(client, "retrying") == ["retry"]


async def test_dead_letters_behind_another_message_are_found(cluster: Cluster) -> None:
    client = await cluster.start()
    await client.enqueue("by hand", queue="dead")
    await one_job_in_each_state(cluster)
    assert await bodies(client, "dead") == ["jobs dead"]


@pytest.mark.parametrize("query", ["status=lost", "cursor=a/b", "cursor=jobs:77-0", "handler=" + "x" * 201])
async def test_an_invalid_query_is_refused(client: Client, query: str) -> None:
    await client.enqueue(1)
    status = "" if "status" in query else "&status=ready"
    assert (await client("GET", f"/v1/jobs?{query}{status}")).status == 422


async def test_without_an_archive_the_list_of_finished_jobs_says_so(client: Client) -> None:
    [page] = await pages(client, "finished")
    assert "archive_seconds" in page["notes"][0]


def test_the_command_and_the_dashboard_have_the_states_of_the_api() -> None:
    script = (Path(dashboard_page.__file__).parent / "page/job_states.js").read_text()
    tabs = re.findall(r"^  (\w+): ", script.partition("JOB_STATES =")[2], re.MULTILINE)
    assert tabs == list(command.STATES) == list(job_states.STATES)


async def define_schedule(client: Client, **target: str) -> None:
    await client("PUT", "/v1/queues/dead", {})
    await client("PUT", "/v1/queues/jobs", {"dead_letter_queue": "dead"})
    definition = {"interval_seconds": 60, "message": {"body": 1}, **(target or {"queue": "jobs"})}
    assert (await client("PUT", "/v1/schedules/nightly", definition)).status == 201


async def run(cluster: Cluster, how: str | None, **fields: Any) -> None:
    due_ms = cluster.client.replica.clock_ms = (await cluster.client("GET", "/v1/schedules/nightly")).json["next_at_ms"]
    cluster.apply(Tick("default/nightly", due_ms, due_ms + 60_000, due_ms))
    if how is not None:
        await cluster.settle(how, await cluster.client.lease(), **fields)


async def runs(client: Client, **options: Any) -> list[tuple[str, str | None]]:
    reply = await client("GET", "/v1/schedules/nightly/runs", **options)
    assert reply.status == 200, reply
    return [(job.get("outcome", job["state"]), job.get("error")) for job in reply.json["runs"]]


async def test_a_schedule_shows_how_its_latest_runs_ended(cluster: Cluster) -> None:
    client = await cluster.start()
    await define_schedule(client)
    for _ in range(9):
        await run(cluster, "ack")
    await cluster.run_jobs({"schedule": "nightly"})
    await run(cluster, "reject", reason="410")
    await run(cluster, "nack", reason="503", delay_seconds=3600)
    await run(cluster, None)
    await client.lease()
    assert await runs(client) == [("running", None), ("retrying", "503"), ("dead", "410"), *[("acked", None)] * 7]
    client.node.tokens_required = True
    assert await runs(client, headers=bearer(client, "read:nightly")) == []
    assert len(await runs(client, headers=bearer(client, "read:nightly", "read:jobs"))) == 2
    client.node.tokens_required, client.node.api.shared.archive = False, None
    assert await runs(client) == [("running", None), ("retrying", "503"), ("dead", "410")]


async def test_the_runs_of_a_topic_are_found_in_its_queues(cluster: Cluster) -> None:
    client = await cluster.start()
    await client("PUT", "/v1/topics/news", {})
    await define_schedule(client, topic="news")
    await client("PUT", "/v1/queues/mail", {})
    for queue in ("jobs", "mail"):
        await client("PUT", f"/v1/topics/news/subscriptions/{queue}", {})
    await run(cluster, "ack")
    assert await runs(client) == [("acked", None), ("ready", None)]


async def test_the_last_run_is_found_in_a_busy_queue(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(scan, "_WORK_MAX", 1)
    monkeypatch.setattr(schedule_runs, "_MESSAGES_MAX", 5)
    client = await cluster.start()
    await define_schedule(client)
    await run(cluster, "ack")
    for _ in range(3):
        await cluster.flush()
        await cluster.run_jobs("other")
    assert await runs(client) == [("acked", None)]
    await client.enqueue(*range(20))
    await run(cluster, None)
    assert (await runs(client))[0] == ("ready", None)


async def test_dead_letters_and_archived_stories_need_their_rights(cluster: Cluster) -> None:
    client = await cluster.start()
    await one_job_in_each_state(cluster)
    [finished] = await jobs(client, "finished", handler="DoFinished")
    client.node.tokens_required = True
    [page] = await pages(client, "dead", bearer(client, "read:jobs"))
    assert page["notes"] == ["The dead letters in dead are left out: the token may not read that queue."]
    for grants, status in (["read:jobs"], 404), (["read:jobs", "admin:jobs"], 200):
        reply = await client("GET", f"/v1/messages/{finished['id']}/story", headers=bearer(client, *grants))
        assert reply.status == status
