"""A queue's backlog, its workers' time and its run times, by handler."""

import pytest

from raftq.api.trackers import lease_sampler
from tests.api.token_helpers import bearer, guarded

JOBS = "/v1/queues/jobs"


async def send(client, *kinds):
    await client("POST", f"{JOBS}/messages", {"messages": [{"body": 1, "attributes": {"kind": k}} for k in kinds]})


async def begin(client, *kinds):
    await send(client, *kinds)
    return {"receipts": [message["receipt"] for message in await client.lease(max=len(kinds), lease_seconds=3600)]}


async def sample_after(client, seconds):
    client.replica.later(seconds)
    await client.node.api.shared.lease_sampler.sample()


async def figures(client):
    rows = (await client("GET", f"{JOBS}/handlers")).json["handlers"]
    return {row["handler"]: (row["ready"], row["time_share"]) for row in rows}


async def has_long_lease(client):
    return "long-lease" in [cause["type"] for cause in (await client("GET", f"{JOBS}/causes")).json["causes"]]


@pytest.mark.parametrize("settings", [{}, {"partitions": 3}])
async def test_the_backlog_and_the_recent_time_are_split_by_handler(client, settings):
    await client("PUT", JOBS, settings)
    await begin(client, "export")
    mail = await begin(client, "mail")
    await sample_after(client, 2)
    await client("POST", f"{JOBS}/ack", mail)
    for _ in range(2):
        await sample_after(client, 2)
    await send(client, "mail", "mail", "bill")
    assert await figures(client) == {"export": (0, 0.75), "mail": (2, 0.25), "bill": (1, 0)}
    client.replica.later(360)
    assert await figures(client) == {"mail": (2, 0), "bill": (1, 0)}


async def test_a_lease_counts_once_for_each_of_its_messages(client):
    await begin(client, *["mail"] * 99)
    await begin(client, "export")
    await sample_after(client, 2)
    assert await figures(client) == {"mail": (0, 0.99), "export": (0, 0.01)}


async def test_an_evicted_handler_does_not_raise_the_share_of_others(client, monkeypatch):
    monkeypatch.setattr(lease_sampler, "_HANDLERS_MAX", 2)
    await begin(client, *"abcd")
    await sample_after(client, 2)
    assert list((await figures(client)).values()) == [(0, 0.25)] * 2


async def test_a_new_queue_does_not_show_the_handlers_of_a_deleted_one(client):
    await begin(client, "secret")
    await sample_after(client, 2)
    await client("DELETE", JOBS)
    await sample_after(client, 0)
    assert (await client("GET", f"{JOBS}/handlers")).status == 404
    await client.enqueue("a")
    assert await figures(client) == {None: (1, 0)}


async def test_a_message_without_a_kind_belongs_to_the_only_handler(client):
    await client.enqueue("a")
    client.node.api.shared.consumers.record_request("default/jobs", "w1", 1, "", "handler=send_bill; started=1")
    assert await figures(client) == {"send_bill": (1, 0)}


async def test_the_names_of_handlers_need_the_scope_read(serve):
    client = await guarded(serve)
    await client("POST", f"{JOBS}/messages", {"body": 1}, headers=bearer(client, "produce:*"))
    for grant, status in (("produce:*", 403), ("read:other", 403), ("read:jobs", 200)):
        assert (await client("GET", f"{JOBS}/handlers", headers=bearer(client, grant))).status == status


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("verb", "kind", "seconds", "is_reported"),
    [
        ("ack", "export", 400, False),
        ("ack", "export", 500, True),
        ("ack", "mail", 70, True),
        ("nack", "export", 70, True),
        ("reject", "export", 70, True),
    ],
)
async def test_a_job_is_compared_with_the_completed_jobs_of_its_handler(client, verb, kind, seconds, is_reported):
    export = await begin(client, "export")
    await sample_after(client, 150)
    await client("POST", f"{JOBS}/{verb}", export)
    await begin(client, kind)
    await send(client, "mail")
    await sample_after(client, seconds)
    assert await has_long_lease(client) == is_reported


@pytest.mark.parametrize(("seconds", "is_reported"), [(150, False), (310, True)])
async def test_the_first_job_of_a_handler_gets_five_minutes_while_other_jobs_run(client, seconds, is_reported):
    await begin(client, "export")
    await sample_after(client, seconds)
    await begin(client, "mail")
    await send(client, "mail")
    assert await has_long_lease(client) == is_reported


async def test_the_tasks_that_workers_report_are_listed(client):
    await client("PUT", JOBS, {})
    for kinds in ("shop.mail=&shop.b%C3%BCcher=&cut", "shop.mail=&Order=take_order"):
        await client("POST", f"{JOBS}/lease", {}, headers={"Rq-Kinds": kinds})
    assert (await client("GET", f"{JOBS}/handlers")).json["tasks"] == ["shop.bücher", "shop.mail"]
