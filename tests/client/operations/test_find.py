"""`find` yields all matches, and the actions on ids take any number of them."""

import asyncio
from base64 import b64decode, b64encode
from itertools import islice
from random import Random
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from msgspec import structs

from raftq import AsyncClient, Client, NewMessage, NotFound, Refused, Unavailable
from raftq.client.operations import message_pages, messages
from tests.client.fake_nodes import IMPATIENT


@pytest.fixture(autouse=True)
def small_pages(monkeypatch):
    monkeypatch.setattr(message_pages, "PAGE_MESSAGES", 4)
    monkeypatch.setattr(messages, "IDS_MAX", 5)


async def fill(client, count=30, **options):
    """Return the ids. Every third message is delayed, and every second one belongs to user 1."""
    made = [
        NewMessage(body=n, attributes={"user": n % 2}, priority=n % 4, delay_seconds=None if n % 3 else 3600, **options)
        for n in range(count)
    ]
    return [(await client.enqueue("mails", [each])).messages[0].id for each in made]


async def bodies(client, **conditions):
    return sorted([message.body async for message in client.find("mails", **conditions)])


@pytest.mark.sweep
@pytest.mark.parametrize("partitions", [None, 3])
async def test_all_matches_of_all_states_pages_and_partitions_are_found_and_deleted(client, partitions):
    await client.queue("mails").define(partitions=partitions)
    await fill(client)
    leased = {message.body for message in await client.lease("mails", max=4, lease_seconds=3600)}
    assert await bodies(client, filter={"user": [1]}) == list(range(1, 30, 2))

    ids = [message.id async for message in client.find("mails", filter={"user": [1]})]
    results = await client.delete_messages("mails", ids)

    assert [result.id for result in results] == ids
    assert await bodies(client) == [n for n in range(30) if n % 2 == 0 or n in leased]


async def test_a_state_narrows_the_search(client):
    await fill(client)
    assert await bodies(client, state="delayed") == list(range(0, 30, 3))


@pytest.mark.sweep
async def test_a_search_ends_although_messages_keep_arriving(client):
    await fill(client, 10)
    found = [await client.queue("mails").enqueue("later") async for _ in client.find("mails")]
    assert len(found) == 10


@pytest.mark.sweep
@pytest.mark.parametrize("partitions", [None, 3])
@pytest.mark.parametrize("state", ["any", "ready", "delayed", "leased"])
async def test_a_search_yields_nothing_that_its_loop_has_written(client, state, partitions):
    async def write(body, priority):
        await client.queue("mails").enqueue(body, priority=priority, delay_seconds=3600 * (state == "delayed"))
        if state == "leased":
            assert await client.lease("mails", lease_seconds=3600)

    await client.queue("mails").define(partitions=partitions)
    for number in range(15):
        await write(number, number % 2)

    found = []
    async for message in client.find("mails", state=state):
        assert message.body != "copy"
        found.append(message.body)
        await write("copy", message.priority)
    assert sorted(found) == list(range(15))


@pytest.mark.parametrize(("state", "count"), [("ready", 8), ("delayed", 4)])
async def test_a_search_ends_although_messages_arrive_faster_than_it_reads(client, monkeypatch, state, count):
    await fill(client, 12)
    arrivals = [NewMessage(body=0, priority=n % 4, delay_seconds=3600 * (state == "delayed")) for n in range(20)]
    peek = client.peek
    allowed_requests = iter(range(1, 10))

    async def peek_and_enqueue(*arguments, **options):
        assert next(allowed_requests, None), "the search follows the arrivals"
        page = await peek(*arguments, **options)
        await client.enqueue("mails", arrivals)
        return page

    monkeypatch.setattr(client, "peek", peek_and_enqueue)
    assert len(await bodies(client, state=state)) == count


@pytest.mark.sweep
async def test_a_message_that_is_leased_again_is_found_once(client):
    await fill(client, 15)
    remaining = {message.id for message in await client.lease("mails", max=10, lease_seconds=3600)}
    async for message in client.find("mails", state="leased"):
        remaining.remove(message.id)
        await client.end_leases("mails", ids=[message.id])
        await client.lease("mails", lease_seconds=3600)
    assert not remaining


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("condition", "warnings"),
    [({"text": "ada"}, 1), ({"reason": "x"}, 1), ({"filter": {"$body": {"a": [1]}}}, 1), ({"filter": {"a": [1]}}, 0)],
)
async def test_a_search_in_encoded_values_warns(node, client, monkeypatch, caplog, condition, warnings):
    monkeypatch.setattr(messages._limited_log, "_logged_at", {})
    await client.queue("mails").define(partitions=2)
    await bodies(client, **condition)
    assert "codec" not in caplog.text

    async with AsyncClient(node.url, codec=SimpleNamespace(encode=b64encode, decode=b64decode)) as encoding:
        await bodies(encoding, **condition)
    assert caplog.text.count("misses the bodies") == warnings


@pytest.mark.sweep
async def test_a_search_misses_nothing_if_its_matches_are_deleted_on_the_way(client):
    await fill(client)
    async for message in client.find("mails"):
        await client.delete_message("mails", message.id)
    assert await bodies(client) == []


@pytest.mark.sweep
async def test_a_search_ends_at_a_purge(client):
    await fill(client)
    search = client.find("mails")
    await anext(search)
    await client.queue("mails").purge()
    await fill(client)
    assert len([message async for message in search]) == message_pages.PAGE_MESSAGES - 1


@pytest.mark.sweep
@pytest.mark.parametrize("condition", [{"text": ""}, {"filter": {}}, {"group": ""}, {"reason": ""}])
async def test_an_empty_condition_is_refused_instead_of_matching_everything(client, condition):
    await fill(client, 1)
    with pytest.raises(ValueError, match="empty"):
        await bodies(client, **condition)


async def test_a_missing_queue_is_an_error(client):
    with pytest.raises(NotFound):
        await bodies(client)


@pytest.mark.sweep
async def test_the_blocking_client_finds_and_changes_messages(node, client):
    await fill(client)

    def make_all_ready():
        with Client(node.url, patience=IMPATIENT) as blocking:
            delayed = (message.id for message in blocking.find("mails", state="delayed"))
            return [result.status for result in blocking.make_ready("mails", delayed)]

    assert await asyncio.to_thread(make_all_ready) == ["done"] * 10


@pytest.fixture
async def blocking(node):
    """A blocking client. Call it in a thread, since the node runs in the test's event loop."""
    blocking = Client(node.url, patience=IMPATIENT)
    yield blocking
    await asyncio.to_thread(blocking.close)


@pytest.fixture
def peeks(monkeypatch):
    """The options of each request for a page."""
    peeks = []
    peek = AsyncClient.peek

    async def recording_peek(client, queue, **options):
        if "limit" in options:
            peeks.append(options)
        return await peek(client, queue, **options)

    monkeypatch.setattr(AsyncClient, "peek", recording_peek)
    return peeks


async def take(search, count=None):
    return await asyncio.to_thread(lambda: [message.id for message in islice(search, count)])


async def test_the_blocking_search_changes_threads_once_for_each_page(client, blocking, monkeypatch):
    ids = await fill(client, 12)
    run = Mock(wraps=blocking._loop.run)
    monkeypatch.setattr(blocking._loop, "run", run)

    assert await take(blocking.find("mails")) == ids
    assert run.call_count == 3 + 1  # the last call finds the end


@pytest.mark.sweep
@pytest.mark.parametrize(("count", "pages"), [(0, 0), (1, 1), (4, 1), (5, 2)])
async def test_the_blocking_search_reads_no_page_in_advance(client, blocking, peeks, count, pages):
    ids = await fill(client, 12)
    search = blocking.find("mails")

    assert await take(search, count) == ids[:count]
    assert len(peeks) == pages
    assert await take(search) == ids[count:]


async def test_the_blocking_search_yields_all_messages_before_an_error(client, blocking):
    ids = await fill(client, 12)
    search = blocking.find("mails")
    assert await take(search, 1) == ids[:1]

    await client.delete_queue("mails")
    assert await take(search, 3) == ids[1:4]
    with pytest.raises(NotFound):
        await take(search, 1)
    assert await take(search) == []


async def test_the_blocking_search_loses_no_page_to_a_late_interruption(client, blocking, monkeypatch):
    ids = await fill(client, 6)
    search = blocking.find("mails")
    run = blocking._loop.run

    def run_and_interrupt(coroutine):
        run(coroutine)
        raise TimeoutError("raised by a signal handler")

    with monkeypatch.context() as patch:
        patch.setattr(blocking._loop, "run", run_and_interrupt)
        with pytest.raises(TimeoutError):
            await take(search)
    assert await take(search) == ids


async def test_the_blocking_search_refuses_an_empty_condition_at_once_and_stops_at_close(client, blocking):
    await fill(client, 3)
    with pytest.raises(ValueError, match="empty"):
        blocking.find("mails", text="")

    search = blocking.find("mails")
    await take(search, 1)
    await asyncio.to_thread(blocking.close)
    with pytest.raises(RuntimeError, match="closed"):
        await take(search, 1)


@pytest.mark.sweep
@pytest.mark.parametrize("seed", range(12))
async def test_both_searches_yield_the_same_while_the_queue_changes(client, blocking, seed):
    random = Random(seed)
    await client.queue("mails").define(partitions=random.choice([None, 3]))
    ids = await fill(client, random.randrange(1, 16))
    conditions = random.choice([{}, {"state": "ready"}, {"state": "delayed"}, {"filter": {"user": [1]}}])
    changes = [
        lambda: client.queue("mails").enqueue("later"),
        lambda: client.delete_messages("mails", [random.choice(ids)]),
        lambda: client.make_ready("mails", [random.choice(ids)]),
        lambda: client.lease("mails", lease_seconds=3600),
    ]

    search = blocking.find("mails", **conditions)
    async for message in client.find("mails", **conditions):
        assert await take(search, 1) == [message.id]
        await random.choice(changes)()
    assert await take(search) == []


class QuerySet:
    """Like Django's query set, it is no iterator, and `for` cannot read it in an event loop."""

    def __init__(self, ids):
        self.ids = ids

    def __iter__(self):
        with pytest.raises(RuntimeError, match="no running event loop"):
            asyncio.get_running_loop()
        return iter(self.ids)


class AsyncQuerySet(QuerySet):
    async def __aiter__(self):
        for each in self.ids:
            yield each


async def test_the_blocking_client_reads_any_iterable_in_the_thread_of_its_caller(node, client):
    ids = QuerySet(await fill(client, 2))
    await client.lease("mails", lease_seconds=3600)

    def use_ids():
        with Client(node.url, patience=IMPATIENT) as blocking:
            assert [job.state for job in blocking.jobs("mails", ids)] == ["delayed", "leased"]
            blocking.end_leases("mails", ids=ids)
            assert [result.status for result in blocking.delete_messages("mails", ids)] == ["done"] * 2
            with pytest.raises(TypeError, match="must be a list"):
                blocking.delete_messages("mails", "1-0-1")

    await asyncio.to_thread(use_ids)


async def test_the_async_client_reads_a_query_set_without_blocking(client):
    ids = AsyncQuerySet(await fill(client, 2))
    await client.lease("mails", lease_seconds=3600)
    await client.end_leases("mails", ids=ids)
    assert [result.status for result in await client.delete_messages("mails", ids)] == ["done"] * 2


async def test_no_ids_are_no_error(client):
    assert await client.redrive_messages("mails", [], request_id="r") == []


async def test_a_node_with_a_lower_limit_gets_smaller_requests(node, client):
    ids = await fill(client, 9)
    node.limits = structs.replace(node.limits, lease_messages=2)
    with pytest.raises(Refused, match="1 to 2 message ids"):
        await client.delete_messages("mails", ids, request_id="mine")
    assert [result.status for result in await client.delete_messages("mails", ids)] == ["done"] * 9


async def test_an_error_half_way_says_what_was_done(client, monkeypatch):
    ids = await fill(client, 12)
    post = client._post

    async def fail_third_request(path, body, kind):
        if body["ids"] == ids[10:]:
            raise Unavailable("no node")
        return await post(path, body, kind)

    monkeypatch.setattr(client, "_post", fail_third_request)
    with pytest.raises(Unavailable, match="first 10 of 12 ids, and changed 10") as raised:
        await client.delete_messages("mails", ids)
    assert [result.id for result in raised.value.results] == ids[:10]
