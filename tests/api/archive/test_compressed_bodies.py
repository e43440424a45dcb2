"""Compressed bodies in the API and in the archive."""

import msgspec
import pytest

from raftq.api.interfaces import Limits
from raftq.node.archive import compression, scan
from raftq.queues import commands, message_format, versions
from raftq.replication.commands import SetVersion
from tests.api.archive.helpers import finish
from tests.api.archive.purges_helpers import PATH
from tests.api.repairs.replays_helpers import REPLAY, UNDO

FILLER = "all work and no play "
#: LZ4 stores this address as references to its parts, which come earlier in the body.
ADDRESS = "lovelace@example.org"


def body(address=ADDRESS, repeats=100):
    return {"name": "lovelace", "host": "@example.org", "to": address, "text": FILLER * repeats}


def is_plain(stored):
    return FILLER.encode() * 3 in stored


def tables(client):
    return b"".join(client.replica.machine._state.txn.values.values())


@pytest.fixture(autouse=True)
def searchable_files(monkeypatch):
    monkeypatch.setattr(compression, "compress", bytes)


@pytest.mark.sweep
@pytest.mark.parametrize("repeats", [100, 10_000])
@pytest.mark.parametrize("way", ["single", "bulk", "transaction", "topic", "edit"])
async def test_a_body_is_compressed_in_the_log_the_tables_and_the_archive(cluster, way, repeats):
    client = await cluster.start()
    message = {"body": body(repeats=repeats)}
    await client("PUT", PATH, {})
    await client("PUT", "/v1/topics/orders", {})
    await client("PUT", "/v1/topics/orders/subscriptions/jobs", {"filter": {"$body": {"to": [ADDRESS]}}})
    [original] = await client.enqueue(1) if way == "edit" else [""]
    path, content = {
        "single": (f"{PATH}/messages", message),
        "bulk": (f"{PATH}/messages", {"messages": [message, message]}),
        "transaction": ("/v1/transactions", {"operations": [{"enqueue": {"queue": "jobs", "messages": [message]}}]}),
        "topic": ("/v1/topics/orders/messages", {"messages": [message, {"body": body("other")}]}),
        "edit": (f"{PATH}/messages/{original}/edit", message),
    }[way]
    assert (await client("POST", path, content)).status in (200, 201)
    assert not is_plain(tables(client))
    leased = await client.lease(max=10)
    assert [item["body"] for item in leased] == [message["body"]] * (2 if way == "bulk" else 1)
    await cluster.settle("ack", leased)
    assert await cluster.bodies("outcome=acked") == [item["body"] for item in leased]
    assert not is_plain(cluster.members[0].content())
    assert not is_plain(commands.encode([command for _, command in cluster.log]))


@pytest.mark.machine_version(versions.COMPRESSED_BODIES - 1)
async def test_a_body_from_before_the_compression_is_read_next_to_a_compressed_one(client):
    blob = message_format.pack([message_format.PLAIN_JSON + msgspec.json.encode(body())])
    client.replica.apply(commands.Enqueue("default/jobs", [commands.EnqueuePart(0, None, blob)]))
    assert tables(client).count(ADDRESS.encode()) == 1
    client.replica.apply(SetVersion(versions.VERSION_MAX))
    await client.enqueue(body())
    assert tables(client).count(ADDRESS.encode()) == 1
    assert [item["body"] for item in await client.lease(max=2)] == [body(), body()]


async def test_a_setting_turns_compression_off(client):
    client.node.limits = Limits(compress_bodies=False)
    await client.enqueue(body())
    assert is_plain(tables(client))


async def test_the_limit_of_a_queue_counts_plain_bytes(client):
    await client("PUT", PATH, {"max_bytes": 5_000})
    await client.enqueue(body(), body())
    for fields in {}, {"dedup_id": "a"}:
        assert "max_bytes" in (await client("POST", f"{PATH}/messages", {"body": body(), **fields})).json["detail"]


@pytest.mark.parametrize("path", [REPLAY, UNDO])
async def test_searches_and_repairs_see_a_text_that_the_stored_bytes_lack(cluster, path):
    client = await cluster.start()
    bodies = [body("other"), body(), "small", body(repeats=5_000)]
    await client.enqueue(*bodies)
    assert ADDRESS.encode() not in tables(client)
    found = (await client("GET", f"{PATH}/messages?text={ADDRESS}")).json["messages"]
    assert [item["body"] for item in found] == bodies[1::2]
    await (client("POST", f"{PATH}/purge") if path == UNDO else cluster.settle("ack", await client.lease(max=4)))
    cluster.expire()
    assert (await cluster.bodies(f"outcome=acked,purged&text={ADDRESS}"))[::-1] == bodies[1::2]
    await finish(cluster, path)
    assert not is_plain(tables(client))
    assert [item["body"] for item in await client.lease(max=4)] == bodies


async def test_a_search_of_the_archive_counts_the_expanded_bytes_as_its_work(cluster, monkeypatch):
    await cluster.start()
    bodies = [body(ADDRESS if number % 7 == 0 else "other", 2_000 + number) for number in range(15)]
    await cluster.run_jobs(*bodies)
    monkeypatch.setattr(scan, "_WORK_MAX", 300_000)
    works = []
    run = scan.Scanner.run

    def counted(scanner, query):
        result = run(scanner, query)
        works.append(scanner.work)
        return result

    monkeypatch.setattr(scan.Scanner, "run", counted)
    assert (await cluster.bodies(f"text={ADDRESS}"))[::-1] == bodies[::7]
    assert len(works) >= 7
    assert max(works) < 600_000


@pytest.mark.sweep
@pytest.mark.parametrize("mode", ["no-bodies", "off"])
@pytest.mark.parametrize("is_dead_letter", [False, True])
async def test_the_archive_withholds_compressed_bodies(cluster, mode, is_dead_letter):
    client = await cluster.start()
    await client("PUT", "/v1/queues/cards", {"dead_letter_queue": "jobs"})
    await client("PUT", "/v1/queues/cards/archive", {"mode": mode})
    await client.enqueue(body(), body(), body(repeats=5_000), queue="cards")
    queue = "jobs" if is_dead_letter else "cards"
    if is_dead_letter:
        await cluster.settle("reject", await client.lease("cards", max=3), "cards")
    assert b"lovelace" in tables(client)
    await cluster.settle("ack", await client.lease(queue), queue)
    await client("POST", f"/v1/queues/{queue}/purge")
    cluster.expire()
    assert await cluster.bodies("outcome=acked,purged", queue=queue) == [None] * 3 * (mode == "no-bodies")
    assert b"lovelace" not in cluster.members[0].content()
