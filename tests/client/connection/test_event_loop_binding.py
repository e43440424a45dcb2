"""One client in several event loops, threads and processes: it works, or an error names the cause at once."""

import asyncio
import os
import subprocess
import sys
from types import ModuleType

import pytest

from raftq.client.client import AsyncClient
from raftq.client.connection.http.transport import NotSent
from raftq.client.connection.request_retries import Patience
from raftq.client.consuming import leases
from raftq.client.consuming.delivery import lease_of
from raftq.client.errors import RaftqError, Unavailable
from raftq.client.models import NewMessage
from raftq.client.sync import Client
from raftq.worker.worker import Worker
from tests.client.fake_nodes import IMPATIENT, ScriptedTransport, answer, client_of, without_delays

ENQUEUED = answer({"messages": [{"id": "1-0-1", "duplicate": False}], "index": 7}, 201)


async def in_a_thread(program):
    """Run the program in a thread, since the node needs the event loop of the test."""
    return await asyncio.wait_for(asyncio.to_thread(program), 90)


@pytest.mark.sweep
async def test_a_client_works_in_one_event_loop_after_another(node, monkeypatch):
    # The client extends the lease a few milliseconds after it began, and has nearly all of it for that.
    monkeypatch.setattr(leases, "CHECKS_PER_LEASE", 6000)
    monkeypatch.setattr(leases, "EXTEND_AT", 5999.0)
    client = AsyncClient(node.url, patience=IMPATIENT)
    jobs = client.queue("jobs")

    async def enqueue_and_consume(body):
        await jobs.enqueue(body)
        async for delivery in jobs.consume():
            async with delivery:
                begun_until = lease_of(delivery).until
                while lease_of(delivery).until == begun_until:  # until its lease is extended
                    await asyncio.sleep(0.001)
            return delivery.body
        return None

    def program():
        seen = [asyncio.run(enqueue_and_consume(number)) for number in range(3)]
        asyncio.run(client.close())
        return seen

    assert await in_a_thread(program) == [0, 1, 2]


@pytest.mark.slow
async def test_connections_close_with_their_event_loop(node):
    """Python prints no warning at the end of a program that does not close its client."""
    program = f"""
import asyncio, warnings
from raftq import AsyncClient
client = AsyncClient({node.url!r})
for _ in range(2):
    asyncio.run(client.queue("jobs").enqueue(1))
"""
    command = [sys.executable, "-X", "dev", "-c", program]
    ended = await in_a_thread(lambda: subprocess.run(command, capture_output=True, text=True, check=False))
    assert (ended.returncode, without_delays(ended.stderr)) == (0, "")


async def test_a_second_open_event_loop_is_refused(node, client):
    await client.queue("jobs").enqueue(1)
    delivery = await anext(deliveries := client.queue("jobs").consume())
    await delivery.ack()

    async def use():
        for used in (client.queue("jobs").enqueue(2), client.stats(), anext(deliveries), client.close()):
            with pytest.raises(RuntimeError, match="another event loop"):
                await used

    await in_a_thread(lambda: asyncio.run(use()))


async def test_a_stream_is_refused_in_another_event_loop(client):
    async with client.stream() as stream:

        async def use():
            with pytest.raises(RuntimeError, match="another event loop"):
                await stream.enqueue("jobs", NewMessage(body=1))

        await in_a_thread(lambda: asyncio.run(use()))


async def test_a_closed_client_refuses_everything(client):
    jobs = client.queue("jobs")
    await jobs.enqueue(1)
    await client.close()
    await client.close()
    for use in (jobs.enqueue(2), jobs.enqueue_many([]), anext(jobs.consume()), client.stats(), client.__aenter__()):
        with pytest.raises(RuntimeError, match="the client is closed"):
            await use
    with pytest.raises(RuntimeError, match="the client is closed"):
        async with client.stream():
            pass


async def test_closing_ends_calls_that_wait(node):
    client = client_of(node)
    await client.define_queue("jobs")
    poll = asyncio.create_task(client.lease("jobs", wait_seconds=60))
    while not node.api.shared.waiters.waiting():
        await asyncio.sleep(0)
    await client.close()
    with pytest.raises(RaftqError, match="the client was closed"):
        await asyncio.wait_for(poll, 90)


async def test_a_closed_client_sends_nothing_for_calls_that_it_was_repeating():
    """Otherwise it would open another connection, which stays open."""
    tried = asyncio.Event()

    def script(exchange):
        tried.set()
        raise NotSent("connection refused")

    transport = ScriptedTransport(script)
    client = AsyncClient("http://a:1", patience=IMPATIENT, transport=transport)
    call = asyncio.create_task(client.stats())
    await tried.wait()
    await client.close()
    sent = len(transport.seen)
    with pytest.raises(Unavailable, match="the client was closed"):
        await call
    assert len(transport.seen) == sent


async def test_closing_ends_the_search_for_a_node_that_accepts_a_stream():
    tried = asyncio.Event()

    class Unreachable(ScriptedTransport):
        async def connect(self, url, headers, protocol):
            tried.set()
            raise NotSent("connection refused")

    def script(exchange):
        raise NotSent("connection refused")

    client = AsyncClient("http://a:1", patience=Patience(timeout_seconds=1e9), transport=Unreachable(script))
    opening = asyncio.create_task(client.stream().__aenter__())
    await tried.wait()
    await client.close()
    with pytest.raises(Unavailable, match="the client was closed"):
        await opening


async def test_closing_the_client_ends_a_call_of_another_thread(node):
    client = Client(node.url)

    def program():
        client.queue("jobs").define()
        with pytest.raises(RaftqError, match="the client was closed"):
            client.lease("jobs", wait_seconds=60)

    waiting = asyncio.create_task(in_a_thread(program))
    while not node.api.shared.waiters.waiting():
        await asyncio.sleep(0.001)
    await in_a_thread(client.close)
    await waiting


@pytest.mark.sweep
@pytest.mark.parametrize("loop_is_there", [False, True])
async def test_the_first_call_raises_when_no_file_descriptor_is_left(node, loop_is_there):
    """The program is a separate process, since it lowers its limit of open files."""
    program = f"""
import os, resource
from raftq import Client, Patience
client = Client({node.url!r}, patience=Patience(timeout_seconds=1))
if {loop_is_there}:
    client._loop.run(__import__("asyncio").sleep(0))
free = os.dup(0); os.close(free)
resource.setrlimit(resource.RLIMIT_NOFILE, (free, resource.getrlimit(resource.RLIMIT_NOFILE)[1]))
try:
    client.queue("jobs").enqueue(1)
except Exception as error:
    print(type(error).__name__, error)
"""
    ended = await in_a_thread(
        lambda: subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=False)
    )
    assert "Too many open files" in ended.stdout


async def test_an_unexpected_error_ends_the_iteration(monkeypatch):
    """After any error of a background task, the caller must not wait forever."""

    def script(exchange):
        raise LookupError("no such thing")

    client = AsyncClient("http://a:1", patience=IMPATIENT, transport=ScriptedTransport(script))
    with pytest.raises(LookupError):
        await asyncio.wait_for(anext(client.queue("jobs").consume()), 90)
    with pytest.raises(LookupError):
        await asyncio.wait_for(client.queue("jobs").enqueue(1), 90)


@pytest.mark.slow
@pytest.mark.skipif(not hasattr(os, "fork"), reason="this system does not fork")
async def test_a_used_client_is_refused_after_a_fork(node):
    program = f"""
import asyncio, os, sys
from raftq import AsyncClient
client = AsyncClient({node.url!r})
async def use():
    try:
        print((await client.stats())["queues"], flush=True)
    except RuntimeError as error:
        print(error, flush=True)
loop = asyncio.new_event_loop()
loop.run_until_complete(use())
if os.fork() == 0:
    asyncio.run(use())
    sys.exit()
os.wait()
loop.run_until_complete(use())
loop.run_until_complete(client.close())
"""
    ended = await in_a_thread(
        lambda: subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=False)
    )
    forked = "the client was used before this process was forked: create one in each process"
    assert ended.stdout.splitlines() == ["0", forked, "0"], ended.stderr


@pytest.mark.parametrize("use", ["request", "consumer", "worker", "handler"])
def test_under_trio_the_error_says_that_raftq_needs_asyncio(monkeypatch: pytest.MonkeyPatch, use: str) -> None:
    monkeypatch.setitem(sys.modules, "trio", ModuleType("trio"))
    client, worker = AsyncClient("http://127.0.0.1:1"), Worker("http://127.0.0.1:1")

    @worker.handler("jobs")
    def work(number: int) -> None: ...

    uses = {
        "request": client.cluster,
        "consumer": client.queue("jobs").consume().__anext__,
        "worker": worker.run,
        "handler": lambda: work.aenqueue(1),
    }
    with pytest.raises(RuntimeError, match=r"raftq needs asyncio.*trio\.to_thread"):
        uses[use]().send(None)  # as trio runs a coroutine
