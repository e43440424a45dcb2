"""Scans take bounded steps, stop when their last client disconnects, and are shared only by equal requests."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Any

import pytest

from raftq.api.state import incremental_scans
from raftq.queues import commands
from raftq.queues.commands import Enqueue, EnqueuePart
from raftq.queues.message_format import pack, pack_message
from raftq.queues.reads import peeked_message
from raftq.queues.views.view import View
from raftq.replication.replica import NotLeader
from raftq.storage.memory_transaction import MemoryTxn
from tests.api.conftest import Client, Serve
from tests.api.token_helpers import bearer, guarded, header, made
from tests.support.waiting import until

DETAILED = "/metrics/detailed"
MANY = 300


def fill(client: Client, count: int, namespace: str = "default") -> None:
    """Create the queues q000, q001, ... with one message each, without HTTP."""
    part = EnqueuePart(0, None, pack([pack_message(b"1")]))
    for number in range(count):
        client.replica.apply(Enqueue(f"{namespace}/q{number:03}", [part]))


@pytest.fixture
def looks(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """Return a list that records how many queues each read of the queue counters returns."""
    found: list[int] = []
    tallies = View.counters_page

    def counted(*given: Any, **options: Any) -> Any:
        page = tallies(*given, **options)
        found.append(len(page[0]))
        return page

    monkeypatch.setattr(View, "counters_page", counted)
    return found


@asynccontextmanager
async def held(client: Client) -> AsyncIterator[None]:
    """Block all scan steps of the node during the `with` block."""
    shared = client.node.api.shared
    async with shared.scanner._step_lock, shared.background_scanner._step_lock:
        yield


async def test_a_list_of_queues_does_not_wait_for_background_scans(client: Client) -> None:
    fill(client, 60)
    async with client.node.api.shared.background_scanner._step_lock:
        assert len((await client("GET", "/v1/queues?limit=100")).json["queues"]) == 60


async def fill_and_explain(client: Client, looks: list[int]) -> None:
    """Create 60 queues and evaluate their causes once. After that, the cause finder reads only queues that change."""
    fill(client, 60)
    await client("GET", "/v1/causes")
    looks.clear()


# Steps


def fill_all(client: Client) -> None:
    fill(client, MANY)
    messages = [pack_message(b"%d" % number) for number in range(MANY)]
    for state, delay_ms in (("ready", None), ("delayed", 60_000), ("leased", None)):
        client.replica.apply(Enqueue(f"other/{state}", [EnqueuePart(0, delay_ms, pack([one])) for one in messages]))
    for number in range(MANY):
        client.replica.apply(commands.Lease("other/leased", 1, 60_000))
        client.replica.apply(commands.DefineTopic(f"default/t{number:03}"))
        schedule = commands.Schedule(
            None, "UTC", 60_000, "default/q000", None, EnqueuePart(0, None, pack([messages[0]]))
        )
        client.replica.apply(
            commands.DefineSchedule(f"default/s{number:03}", schedule, client.replica.clock_ms + 60_000)
        )


@pytest.mark.sweep
@pytest.mark.parametrize(
    "path",
    [
        "/v1/queues?limit=500",
        "/v1/queues?limit=500&stats=true",
        "/v1/topics?limit=500",
        "/v1/schedules?limit=500",
        "/healthz?limit=500",
        DETAILED,
        *(f"/v1/queues/{state}/messages?state={state}&limit=500" for state in ("ready", "delayed", "leased")),
        "/v1/queues/ready/messages?state=any&limit=500",
    ],
)
async def test_a_step_reads_a_bounded_number_of_records(
    client: Client, path: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    fill_all(client)
    in_step = total = most = 0
    scan: Callable[..., Any] = MemoryTxn.scan
    found: Callable[..., Any] = peeked_message.from_delivery

    def scanned(*given: Any, **options: Any) -> Any:
        for item in scan(*given, **options):
            count()
            yield item

    def peeked(*given: Any) -> Any:
        count()
        return found(*given)

    def count() -> None:
        nonlocal in_step, total
        in_step += 1
        total += 1

    async def look() -> None:
        nonlocal in_step, most
        while True:
            most, in_step = max(most, in_step), 0
            await asyncio.sleep(0)

    monkeypatch.setattr(MemoryTxn, "scan", scanned)
    monkeypatch.setattr(peeked_message, "from_delivery", peeked)
    looking = asyncio.create_task(look())
    namespace = "other" if "messages" in path else "default"
    reply = await client("GET", path, headers={"Raftq-Namespace": namespace})
    looking.cancel()
    assert reply.status == 200, reply
    assert total >= MANY
    assert most <= 6 * incremental_scans.RECORDS_PER_STEP
    if "json" in reply.headers["Content-Type"]:
        [listed] = [value for value in reply.json.values() if isinstance(value, list | dict)]
        assert len(listed) == MANY
        assert reply.json["cursor"] is None or "any" in path


async def test_a_list_shows_changes_between_its_steps(client: Client) -> None:
    fill(client, 60)
    async with held(client):
        listed = asyncio.ensure_future(client("GET", "/v1/queues?limit=60&stats=true"))
        assert (await client("DELETE", "/v1/queues/q030")).status == 200
        assert not listed.done()
    assert [queue["name"] for queue in (await listed).json["queues"]] == [f"q{n:03}" for n in range(60) if n != 30]


# Clients that disconnect


@pytest.mark.parametrize("path", [DETAILED, "/v1/queues?limit=500&stats=true", "/healthz?limit=500"])
async def test_a_read_ends_when_its_client_leaves(client: Client, path: str, monkeypatch: pytest.MonkeyPatch) -> None:
    fill(client, MANY)
    steps = 0
    step = incremental_scans.Scanner.step
    second = asyncio.Event()
    goes_on = asyncio.Event()

    async def counted(self: incremental_scans.Scanner, look: Any) -> Any:
        nonlocal steps
        steps += 1
        if steps == 2:
            second.set()
            await goes_on.wait()
        return await step(self, look)

    monkeypatch.setattr(incremental_scans.Scanner, "step", counted)
    asked = asyncio.ensure_future(client("GET", path))
    await second.wait()
    asked.cancel()
    await until(lambda: client.node.api.shared.counters.connections == 0)
    goes_on.set()
    await until(lambda: client.node.api.shared.counters.in_flight == 0)
    assert steps == 2


async def test_a_shared_scrape_continues_for_the_remaining_client(client: Client, looks: list[int]) -> None:
    await fill_and_explain(client, looks)
    async with held(client):
        leaves, stays = (asyncio.ensure_future(client("GET", DETAILED)) for _ in range(2))
        await until(lambda: client.node.api.shared.counters.in_flight == 2)
        leaves.cancel()
        await until(lambda: client.node.api.shared.counters.in_flight == 1)
    assert (await stays).data.count(b"raftq_queue_messages_ready{") == 60
    assert sum(looks) == 60


@pytest.mark.sweep
async def test_a_search_for_causes_goes_on_where_its_last_client_left(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    fill(client, MANY)
    read: list[str] = []
    standing = View.diagnostics

    def counted(self: View, key: str, failures_min: int) -> Any:
        read.append(key)
        if len(read) == MANY // 2:
            asked.cancel()
        return standing(self, key, failures_min)

    monkeypatch.setattr(View, "diagnostics", counted)
    asked = asyncio.ensure_future(client.node.api.shared.causes.find_all())
    with pytest.raises(asyncio.CancelledError):
        await asked
    assert len(read) < MANY
    await client("GET", "/v1/causes")
    assert sorted(read) == [f"default/q{number:03}" for number in range(MANY)]


# Shared results


async def test_equal_requests_share_one_walk(client: Client, looks: list[int]) -> None:
    await fill_and_explain(client, looks)
    async with held(client):
        asked = [asyncio.ensure_future(client("GET", DETAILED)) for _ in range(5)]
        await until(lambda: client.node.api.shared.counters.in_flight == 5)
    replies = await asyncio.gather(*asked)
    assert len({reply.data for reply in replies}) == 1
    assert sum(looks) == 60
    await client("GET", DETAILED)
    assert sum(looks) == 120, "a result is not kept for later requests"


async def test_requests_for_other_queues_do_not_share_a_walk(client: Client) -> None:
    fill(client, 2)
    fill(client, 3, "other")
    async with held(client):
        asked = [
            asyncio.ensure_future(client("GET", f"{DETAILED}{query}", headers={"Raftq-Namespace": namespace}))
            for namespace, query in (
                ("default", ""),
                ("other", ""),
                ("other", "?prefix=q001"),
                ("other", "?queue=q002"),
            )
        ]
        await until(lambda: client.node.api.shared.counters.in_flight == 4)
    counts = [(await reply).data.count(b"raftq_queue_messages_ready{") for reply in asked]
    assert counts == [2, 3, 1, 1]


async def test_each_request_is_authorized_by_itself(serve: Serve) -> None:
    client = await guarded(serve)
    fill(client, 2)
    revoked = made(client, "consume:*")
    async with held(client):
        asked = [
            asyncio.ensure_future(client("GET", DETAILED, headers=headers))
            for headers in (bearer(client, "consume:*"), header(revoked))
        ]
        await until(lambda: client.node.api.shared.counters.in_flight == 2)
        assert (await client("GET", DETAILED)).status == 401
        assert (await client("GET", DETAILED, headers=bearer(client, "consume:q001"))).status == 403
        client.replica.apply(commands.RevokeToken(revoked.id))
    allowed, refused = await asyncio.gather(*asked)
    assert (allowed.status, refused.status) == (200, 401)
    assert b"q001" not in refused.data


# Limits


async def test_a_client_with_too_many_lists_gets_429(serve: Serve, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(incremental_scans, "_REQUESTS_MAX", 3)
    client = await serve()
    async with held(client):
        asked = [asyncio.ensure_future(client("GET", "/v1/queues")) for _ in range(3)]
        await until(lambda: client.node.api.shared.counters.in_flight == 3)
        refused = await client("GET", "/v1/queues")
    assert (refused.status, refused.headers["Retry-After"], refused.json["applied"]) == (429, "1", "no")
    assert {(await reply).status for reply in asked} == {200}
    assert (await client("GET", "/v1/queues")).status == 200


async def test_a_scrape_waits_a_bounded_time_for_the_previous_one(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(incremental_scans, "_WAIT_SECONDS", 0)
    async with client.node.api.shared.scanner.exclusive():
        refused = await client("GET", DETAILED)
        assert (refused.status, refused.headers["Retry-After"]) == (429, "1")
        assert (await client("GET", "/metrics")).status == 200
        assert (await client("GET", "/v1/queues")).status == 200
    assert (await client("GET", DETAILED)).status == 200


async def test_a_scrape_does_not_wait_for_a_leader(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    fill(client, 1)
    client.node.follow(None)
    assert b'raftq_queue_messages_ready{queue="q000"} 1' in (await client("GET", DETAILED)).data
    client.node.follow("http://127.0.0.1:1")

    def stale() -> Any:
        raise NotLeader("n2")

    monkeypatch.setattr(client.replica, "stale", stale)
    reply = await client("GET", DETAILED)
    assert (reply.status, reply.headers["Retry-After"]) == (503, "1")
    assert (await client("GET", "/metrics")).status == 200
