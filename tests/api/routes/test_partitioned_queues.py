import asyncio
from typing import Any
from zlib import crc32

import pytest

from raftq.queues import commands
from raftq.replication.replica import NotLeader, OutcomeUnknown, Overloaded
from tests.api.conftest import Client

QUEUE = "/v1/queues/jobs"
COUNT = 4
SETTINGS = {"partitions": COUNT, "lease_seconds": 5}


@pytest.fixture
async def four(client: Client) -> Client:
    reply = await client("PUT", QUEUE, SETTINGS)
    assert (reply.status, reply.json["partitions"], reply.json["name"]) == (201, COUNT, "jobs")
    return client


def of_group(group: str) -> int:
    return crc32(group.encode()) % COUNT


async def ready(client: Client) -> list[int]:
    found = [(await client("GET", f"{QUEUE}.{at}/stats")).json["ready"] for at in range(COUNT)]
    assert (await client("GET", f"{QUEUE}/stats")).json["ready"] == sum(found)
    return found


async def enqueue(client: Client, *groups: str | None) -> list[str]:
    messages = [{"body": at, "group": group} for at, group in enumerate(groups)]
    reply = await client("POST", f"{QUEUE}/messages", {"messages": messages})
    assert reply.status == 201, reply.json
    return [one["id"] for one in reply.json["messages"]]


async def test_partitions_share_their_settings(four: Client) -> None:
    assert (await four("PUT", QUEUE, SETTINGS)).status == 200
    assert (await four("PUT", QUEUE, {"lease_seconds": 6})).json["partitions"] == COUNT
    changed = (await four("PATCH", QUEUE, {"max_messages": 9})).json
    assert (changed["lease_seconds"], changed["max_messages"], changed["partitions"]) == (6, 9, COUNT)
    assert (await four("GET", QUEUE)).json == changed
    for at in range(COUNT):
        found = (await four("GET", f"{QUEUE}.{at}")).json
        assert found == changed | {"name": f"jobs.{at}", "partitions": None}
    listed = (await four("GET", "/v1/queues")).json["queues"]
    assert [one["name"] for one in listed] == [f"jobs.{at}" for at in range(COUNT)]


async def test_the_number_of_partitions_is_fixed(four: Client) -> None:
    await four("PUT", "/v1/queues/plain")
    for method, path, given, reason in (
        ("PUT", QUEUE, {"partitions": 5}, "partitions_fixed"),
        ("PATCH", QUEUE, {"partitions": 1}, "partitions_fixed"),
        ("PUT", "/v1/queues/plain", {"partitions": 1}, "partitions_fixed"),
        ("PUT", f"{QUEUE}.1", {}, "partition"),
        ("DELETE", f"{QUEUE}.1", None, "partition"),
        ("POST", f"{QUEUE}/redrive", {}, "partitioned"),
        ("GET", f"{QUEUE}/redrive", None, "partitioned"),
        ("GET", f"{QUEUE}/messages", None, "partitioned"),
    ):
        reply = await four(method, path, given)
        assert (reply.status, reply.json["reason"]) == (409, reason), (method, path)
    assert (await four("PATCH", "/v1/queues/none", {"partitions": 2})).status == 404
    assert (await four("PUT", "/v1/queues/plain", {"partitions": None})).json["partitions"] is None


async def test_if_missing_leaves_the_number_of_partitions_unchanged(four: Client) -> None:
    await four("PUT", "/v1/queues/plain")
    await four("PUT", "/v1/queues/late.1")
    for queue, partitions in (("jobs", COUNT), ("plain", None), ("jobs.1", None)):
        reply = await four("PUT", f"/v1/queues/{queue}?if_missing=true", {"partitions": 2, "lease_seconds": 7})
        assert (reply.status, reply.json) == (200, (await four("GET", f"/v1/queues/{queue}")).json)
        assert (reply.json["partitions"], reply.json["lease_seconds"]) != (2, 7)
        assert reply.json["partitions"] == partitions
    reply = await four("PUT", "/v1/queues/late?if_missing=true", {"partitions": 2})
    assert (reply.status, reply.json["reason"]) == (409, "partitions_fixed")


@pytest.mark.parametrize("count", [0, 65, 1.5, "2"])
async def test_bad_numbers_of_partitions_are_refused(client: Client, count: Any) -> None:
    reply = await client("PUT", QUEUE, {"partitions": count})
    assert (reply.status, reply.json["field"]) == (422, "partitions")
    reply = await client("PUT", f"/v1/queues/{'x' * 126}", {"partitions": 2})
    assert (reply.status, reply.json["field"]) == (422, "queue")


async def test_messages_go_to_the_partition_of_their_group_or_in_turn(four: Client) -> None:
    ids = await enqueue(four, "a", "b", "c", "a")
    assert len(set(ids)) == 4
    expected = [[of_group(group) for group in "abca"].count(at) for at in range(COUNT)]
    assert await ready(four) == expected
    for _ in range(COUNT):
        await enqueue(four, None, None)
    assert await ready(four) == [count + 2 for count in expected]
    for at, one in enumerate(ids):
        assert (await four("GET", f"{QUEUE}/messages/{one}")).json["body"] == at
        assert (await four("DELETE", f"{QUEUE}/messages/{one}")).status == 204
        assert (await four("GET", f"{QUEUE}/messages/{one}")).status == 404
    assert await ready(four) == [2] * COUNT


async def test_the_name_leases_from_all_partitions(four: Client) -> None:
    for _ in range(COUNT):
        await enqueue(four, None)
    [own] = await four.lease("jobs.2", max=9)
    others = await four.lease("jobs", max=2) + await four.lease("jobs", max=9)
    assert await four.lease("jobs", max=9) == []
    receipts = [one["receipt"] for one in (own, *others)]
    assert len({receipt.partition(".")[0] for receipt in receipts}) == COUNT
    for _ in range(2):
        reply = await four("POST", f"{QUEUE}/ack", {"receipts": receipts, "request_id": "r"})
        assert [one["status"] for one in reply.json["results"]] == ["done"] * COUNT
    reply = await four("POST", f"{QUEUE}/ack", {"receipts": [*receipts[1:], "99.1.0"], "request_id": "s"})
    assert [one["status"] for one in reply.json["results"]] == ["done"] * 3 + ["gone"]
    more = [f"{receipt[:-1]}1" for receipt in receipts]
    reply = await four("POST", f"{QUEUE}/ack", {"receipts": receipts + more, "request_id": "r"})
    assert reply.status == 409
    assert (await four("GET", f"{QUEUE}/stats")).json["totals"]["acked"] == COUNT


async def test_a_consumer_is_shown_with_the_messages_of_all_partitions(four: Client) -> None:
    for _ in range(COUNT):
        await enqueue(four, None)
    await four.lease("jobs", max=9)
    [consumer] = (await four("GET", f"{QUEUE}/consumers")).json["consumers"]
    assert consumer["leased"] == COUNT


async def test_receipts_that_are_settled_in_part_have_an_unknown_outcome(
    four: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    for _ in range(COUNT):
        await enqueue(four, None)
    given = {"receipts": [one["receipt"] for one in await four.lease("jobs", max=9)]}
    propose, refused = four.replica.propose, [True, True, False, True]

    def propose_some(*command: Any) -> Any:
        if refused.pop():
            raise Overloaded
        return propose(*command)

    monkeypatch.setattr(four.replica, "propose", propose_some)
    reply = await four("POST", f"{QUEUE}/nack", given)
    assert (reply.status, reply.json["applied"], sum(await ready(four))) == (503, "unknown", 1)
    refused += [True] * COUNT
    reply = await four("POST", f"{QUEUE}/nack", given)
    assert (reply.status, reply.json["applied"], sum(await ready(four))) == (429, "no", 1)


@pytest.mark.parametrize("accept", ["application/json", "application/msgpack"])
async def test_a_lease_takes_from_several_partitions_and_can_be_repeated(four: Client, accept: str) -> None:
    for _ in range(2 * COUNT):
        await enqueue(four, None)
    found = []
    for _ in range(2):
        given = {"max": 5, "request_id": "r"}
        reply = await four("POST", f"{QUEUE}/lease", given, headers={"Accept": accept})
        found.append((reply.json if accept.endswith("json") else reply.msgpack)["messages"])
    assert found[0] == found[1]
    receipts = [one["receipt"] for one in found[0]]
    assert len(set(receipts)) == 5
    assert await ready(four) == [0, 0, 1, 2]
    assert len(await four.lease("jobs", max=9)) == 3
    reply = await four("POST", f"{QUEUE}/ack", {"receipts": receipts})
    assert [one["status"] for one in reply.json["results"]] == ["done"] * 5


def fail_third_lease(client: Client, monkeypatch: pytest.MonkeyPatch, error: Exception) -> None:
    """A lease with an unknown outcome is applied. The other errors prove that it was not."""
    replica = client.replica
    propose = replica.propose
    leases = []

    def propose_or_fail(command: Any, *more: Any) -> Any:
        if isinstance(command, commands.Lease):
            leases.append(command)
            if len(leases) == 3:
                if isinstance(error, OutcomeUnknown):
                    replica.apply(command)
                raise error
        return propose(command, *more)

    monkeypatch.setattr(replica, "propose", propose_or_fail)


@pytest.fixture
async def filled(four: Client) -> Client:
    """Each partition has one message."""
    for _ in range(COUNT):
        await enqueue(four, None)
    return four


async def test_a_retry_gets_the_messages_of_a_partition_whose_lease_had_an_unknown_outcome(filled, monkeypatch) -> None:
    given = {"max": 9, "request_id": "r"}
    fail_third_lease(filled, monkeypatch, OutcomeUnknown())
    reply = await filled("POST", f"{QUEUE}/lease", given)
    assert (reply.status, reply.json["applied"]) == (503, "unknown")
    assert (len(await filled.lease("jobs", **given)), sum(await ready(filled))) == (3, 1)


@pytest.mark.parametrize("error", [Overloaded(), NotLeader(None)])
async def test_a_retry_never_succeeds_with_a_part_of_its_messages(filled, monkeypatch, error) -> None:
    given = {"max": 9, "request_id": "r"}
    leased = await filled.lease("jobs", **given)
    fail_third_lease(filled, monkeypatch, error)
    reply = await filled("POST", f"{QUEUE}/lease", given)
    assert (reply.status, reply.json["applied"]) == (503, "unknown")
    assert await filled.lease("jobs", **given) == leased


async def test_a_lease_and_its_retry_succeed_although_another_partition_is_refused_each_time(
    filled, monkeypatch
) -> None:
    for _ in range(2):
        fail_third_lease(filled, monkeypatch, Overloaded())
        assert len(await filled.lease("jobs", max=9, request_id="r")) == 2


async def test_without_a_request_id_a_lease_returns_the_messages_before_an_unknown_outcome(filled, monkeypatch) -> None:
    fail_third_lease(filled, monkeypatch, OutcomeUnknown())
    assert len(await filled.lease("jobs", max=9)) == 2


async def test_an_ack_keeps_its_outcome_if_the_lease_of_another_partition_is_unknown(filled, monkeypatch) -> None:
    await enqueue(filled, None)
    [earlier] = await filled.lease("jobs")
    given = {"max": 9, "request_id": "r", "ack": [earlier["receipt"]]}
    fail_third_lease(filled, monkeypatch, OutcomeUnknown())
    unknown = (await filled("POST", f"{QUEUE}/lease", given)).json
    repeated = (await filled("POST", f"{QUEUE}/lease", given)).json
    assert (unknown["applied"], [each["status"] for each in unknown["acked"]]) == ("unknown", ["done"])
    assert (len(repeated["messages"]), repeated["acked"]) == (3, unknown["acked"])


async def test_a_repeated_lease_returns_no_newer_messages(four: Client) -> None:
    """A partition that was empty at the first lease has messages now."""
    given = {"max": 5, "request_id": "r"}
    await enqueue(four, None)
    [first] = (await four("POST", f"{QUEUE}/lease", given)).json["messages"]
    for _ in range(COUNT):
        await enqueue(four, None)
    assert (await four("POST", f"{QUEUE}/lease", given)).json["messages"] == [first]
    await four("POST", f"{QUEUE}/ack", {"receipts": [first["receipt"]]})
    assert (await four("POST", f"{QUEUE}/lease", given)).json["messages"] == []
    assert await ready(four) == [1] * COUNT


@pytest.mark.sweep
async def test_each_partition_wakes_a_lease_that_waits_for_the_name(four: Client) -> None:
    waiting = [asyncio.ensure_future(four.lease("jobs", max=1, wait_seconds=30)) for _ in range(COUNT)]
    await asyncio.sleep(0.05)
    for _ in range(COUNT):
        await enqueue(four, None)
    async with asyncio.timeout(20):
        found = await asyncio.gather(*waiting)
    assert [len(one) for one in found] == [1] * COUNT


async def test_an_enqueue_reaches_all_its_partitions_or_none(four: Client) -> None:
    await four("PATCH", QUEUE, {"max_messages": 1})
    groups = ["a", "b", "c", "d", "e"]
    reply = await four("POST", f"{QUEUE}/messages", {"messages": [{"body": 1, "group": group} for group in groups]})
    assert (reply.status, reply.json["type"].rpartition("/")[2]) == (429, "queue-full")
    assert await ready(four) == [0] * COUNT


async def test_a_queue_with_partitions_is_purged_paused_and_deleted(four: Client) -> None:
    await enqueue(four, "a", "b", "c", "d")
    assert (await four("POST", f"{QUEUE}/pause")).json["paused"]
    assert await four.lease("jobs") == await four.lease(f"jobs.{of_group('a')}") == []
    assert (await four("POST", f"{QUEUE}/resume")).json["partitions"] == COUNT
    assert (await four("POST", f"{QUEUE}/purge")).json == {"messages": 4}
    await enqueue(four, "a", "b")
    assert (await four("DELETE", QUEUE)).json == {"messages": 2}
    assert (await four("GET", QUEUE)).status == (await four("GET", f"{QUEUE}.0")).status == 404


async def test_transactions_and_curl_use_partitions(four: Client) -> None:
    await enqueue(four, "a")
    [leased] = await four.lease("jobs")
    operations = [
        {"ack": {"queue": "jobs", "receipts": [leased["receipt"]]}},
        {"enqueue": {"queue": "jobs", "messages": [{"body": 1, "group": "a"}, {"body": 2, "group": "b"}]}},
    ]
    reply = await four("POST", "/v1/transactions", {"operations": operations})
    for at, one in enumerate(reply.json["operations"][1]["messages"]):
        assert (await four("GET", f"{QUEUE}/messages/{one['id']}")).json["body"] == at + 1
    await four("POST", f"{QUEUE}/purge")
    put = await four("POST", "/q/jobs", data=b"raw", headers={"Content-Type": "application/octet-stream"})
    assert (await four("GET", f"{QUEUE}/messages/{put.data.decode().strip()}")).status == 200
    taken = await four("GET", "/q/jobs?lease=5")
    assert taken.data == b"raw"
    assert (await four("POST", f"/q/jobs/ack/{taken.headers['Raftq-Receipt']}")).status == 200


async def test_a_receipt_of_no_possible_queue_is_gone(four: Client) -> None:
    """An impossible queue number in the log must not crash a node."""
    receipt = f"{1 << 32}.1.0"
    for operation, fields in (("ack", {}), ("nack", {}), ("extend", {"lease_seconds": 5})):
        reply = await four("POST", f"{QUEUE}/{operation}", {"receipts": [receipt], **fields})
        assert [one["status"] for one in reply.json["results"]] == ["gone"]
    operation = {"ack": {"queue": "jobs", "receipts": [receipt]}}
    assert (await four("POST", "/v1/transactions", {"operations": [operation]})).status == 409
    for method in ("GET", "DELETE"):
        assert (await four(method, f"{QUEUE}/messages/{1 << 32}-0-1")).status == 404


@pytest.mark.parametrize(("action", "left"), [("delete", 0), ("ready", 1), ("redrive", 0)])
async def test_chosen_messages_of_all_partitions_are_changed_through_the_name(
    four: Client, action: str, left: int
) -> None:
    [foreign] = await four.enqueue("other", queue="other")
    replies = [await four("POST", f"{QUEUE}/messages", {"body": at, "delay_seconds": 60}) for at in range(COUNT)]
    ids = [reply.json["messages"][0]["id"] for reply in reversed(replies)]
    given = {"ids": [ids[0], foreign, *ids], "request_id": "a"} | ({"to": "other"} if action == "redrive" else {})
    for _ in range(2):  # a retry gets the first response
        reply = await four("POST", f"{QUEUE}/messages/{action}", given)
        assert [one["status"] for one in reply.json["results"]] == ["done", "gone", *["done"] * COUNT]
    assert await ready(four) == [left] * COUNT
    assert (await four("GET", f"{QUEUE}/stats")).json["delayed"] == 0
    assert len(await four.lease("other", max=10)) == 1 + COUNT * (action == "redrive")


async def test_a_redrive_to_the_name_is_told_to_name_a_partition(four: Client) -> None:
    ids = await four.enqueue("a", queue="dead")
    for path, given in (("redrive", {}), ("messages/redrive", {"ids": ids})):
        reply = await four("POST", f"/v1/queues/dead/{path}", given | {"to": "jobs"})
        assert (reply.status, reply.json["detail"]) == (422, "to: jobs has 4 partitions: name one of them, as jobs.0")
