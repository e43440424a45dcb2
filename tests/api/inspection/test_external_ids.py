"""The routes that find jobs by their external id."""

import json
from urllib.parse import quote

import pytest

from tests.api.token_helpers import bearer

ALL = "/v1/jobs/external?external_id=7"


async def send(client, queue, kind, **settings):
    await client("PUT", f"/v1/queues/{queue}", {"result_seconds": 600, **settings})
    message = {"body": 1, "attributes": {"kind": kind, "raftq_id": "7"}}
    return (await client("POST", f"/v1/queues/{queue}/messages", message)).json["messages"][0]["id"]


async def listed(client, **options):
    jobs = (await client("GET", ALL, **options)).json["jobs"]
    return sorted((job["queue"], job["task"], job["id"], job["state"]) for job in jobs)


async def test_the_list_has_the_job_of_each_task_in_any_state(client):
    done = await send(client, "jobs", "export")
    await client("POST", "/v1/queues/jobs/ack", {"receipts": [(await client.lease("jobs"))[0]["receipt"]]})
    waiting = await send(client, "jobs", "scan")
    other = await send(client, "wide", "export", partitions=3)
    expected = [
        ("jobs", "export", done, "acked"),
        ("jobs", "scan", waiting, "ready"),
        ("wide", "export", other, "ready"),
    ]
    assert await listed(client) == expected
    assert (await client("GET", "/v1/queues/jobs/jobs/external?external_id=7&task=export")).json["id"] == done
    assert (await client("GET", "/v1/queues/jobs/jobs/external?external_id=7")).json["id"] == waiting


async def test_a_moved_job_is_listed_once(client):
    first = await send(client, "jobs", "export")
    assert (await client("POST", "/v1/queues/jobs/move", {"to": "new"})).json["moved"] == 1
    assert await listed(client) == [("jobs", "export", first, "ready")]
    await client("POST", "/v1/queues/new/ack", {"receipts": [(await client.lease("new"))[0]["receipt"]]})
    assert await listed(client) == [("jobs", "export", first, "acked")]


@pytest.mark.parametrize("is_acked", [False, True])
async def test_only_a_reader_of_the_new_queue_learns_where_a_job_has_moved(client, is_acked):
    async def now_queues(grant):
        client.node.tokens_required = True
        jobs = (await client("GET", ALL, headers=bearer(client, grant))).json["jobs"]
        client.node.tokens_required = False
        return [job["now_queue"] for job in jobs]

    await send(client, "jobs", "export")
    assert await now_queues("read:jobs") == ["jobs"]

    await client("POST", "/v1/queues/jobs/move", {"to": "new"})
    if is_acked:
        await client("POST", "/v1/queues/new/ack", {"receipts": [(await client.lease("new"))[0]["receipt"]]})
    assert await now_queues("read:*") == ["new"]
    assert await now_queues("read:jobs") == [None]


async def test_a_reader_learns_nothing_of_a_queue_that_it_may_not_read(client):
    own = await send(client, "jobs", "export")
    headers = bearer(client, "read:jobs", "produce:secret")
    stranger = bearer(client, "read:*", namespace="other")

    async def seen():
        client.node.tokens_required = True
        everywhere = await client("GET", ALL, headers=headers)
        direct = await client("GET", "/v1/queues/secret/jobs/external?external_id=7", headers=headers)
        assert await listed(client, headers=stranger) == []
        client.node.tokens_required = False
        return everywhere.json, direct.status, direct.json["detail"]

    before = await seen()
    await send(client, "secret", "export")
    assert await seen() == before
    assert ([job["id"] for job in before[0]["jobs"]], before[1]) == ([own], 403)


@pytest.mark.sweep
@pytest.mark.parametrize("path", ["/v1/jobs/external", "/v1/queues/jobs/jobs/external"])
@pytest.mark.parametrize("query", ["", "?external_id=", "?external_id=" + "x" * 300], ids=["none", "empty", "long"])
async def test_a_bad_id_is_refused(client, path, query):
    assert (await client("GET", path + query)).status == 422


def statuses_path(external_ids, queue="jobs"):
    return f"/v1/queues/{queue}/jobs/external/statuses?external_ids={quote(json.dumps(external_ids))}"


async def test_many_ids_are_read_in_the_order_of_the_request(client):
    export = await send(client, "jobs", "export")
    scan = await send(client, "jobs", "scan")
    for query, newest in ("", scan), ("&task=export", export):
        unknown, job, again = (await client("GET", statuses_path(["7,7", "7", "7"]) + query)).json["jobs"]
        assert (unknown, job["id"], again) == (None, newest, job)
        assert "body" not in job


@pytest.mark.sweep
@pytest.mark.parametrize("external_ids", [[], [7], [""], ["x" * 300], ["7"] * 101, "7", [["7"]], ["\ud800"]])
async def test_a_bad_list_is_refused(client, external_ids):
    await send(client, "jobs", "export")
    assert (await client("GET", statuses_path(external_ids))).status == 422


@pytest.mark.parametrize(
    ("grant", "status"), [("read:jobs", 200), ("consume:jobs", 200), ("produce:jobs", 403), ("read:other", 403)]
)
async def test_many_ids_need_the_scopes_of_one(client, grant, status):
    await send(client, "jobs", "export")
    headers = bearer(client, grant)
    client.node.tokens_required = True
    for path in statuses_path(["7"]), "/v1/queues/jobs/jobs/external?external_id=7":
        assert (await client("GET", path, headers=headers)).status == status
