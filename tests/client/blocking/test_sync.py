"""The client for programs without asyncio. The node runs in the test's loop, so the programs run in threads."""

import asyncio
import gc
import os
import signal
import subprocess
import sys
import threading
from collections.abc import Awaitable, Callable, Collection
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

from raftq.client.client import AsyncClient
from raftq.client.errors import NotFound
from raftq.client.models import NewMessage
from raftq.client.sync import Client
from tests.client.fake_nodes import Node, without_delays
from tests.support.waiting import until


async def test_a_message_from_enqueue_to_ack(node: Node) -> None:
    def program() -> None:
        with Client(node.url) as client:
            jobs = client.queue("jobs")
            assert jobs.name == "jobs"
            assert repr(jobs) == "Queue('jobs')"
            assert repr(client) == f"<client of {node.url}>"
            enqueued = jobs.enqueue({"to": "ada"}, priority=3)
            [message] = client.lease("jobs")
            assert (message.id, message.body, message.priority) == (enqueued.id, {"to": "ada"}, 3)
            assert client.ack("jobs", [message.receipt])[0].status == "done"
            assert jobs.stats()["totals"]["acked"] == 1
            with pytest.raises(NotFound):
                client.queue("others").stats()

    await asyncio.to_thread(program)


@pytest.mark.sweep
async def test_consuming(node: Node) -> None:
    def program() -> None:
        with Client(node.url) as client:
            jobs, seen = client.queue("jobs"), []
            jobs.enqueue_many([NewMessage(body=number) for number in range(5)])
            for delivery in jobs.consume(prefetch=2):
                with delivery:
                    seen.append((delivery.body, delivery.deliveries))
                if len(seen) == 4:
                    break
            assert seen == [(number, 1) for number in range(4)]
            with jobs.consume() as deliveries:
                last = next(deliveries)
                with pytest.raises(ZeroDivisionError), last:
                    _ = 1 // 0
                again = next(deliveries)
                assert (again.body, again.failures, again.lost) == (4, 1, False)
                again.ack()
            assert list(deliveries) == []
            assert jobs.stats()["totals"]["acked"] == 5

    await asyncio.to_thread(program)


@pytest.mark.sweep
async def test_many_threads_share_requests(node: Node) -> None:
    def program() -> None:
        with Client(node.url) as client, ThreadPoolExecutor(20) as threads:
            ids = {one.id for one in threads.map(client.queue("jobs").enqueue, range(200))}
            assert len(ids) == 200

    await asyncio.to_thread(program)


async def test_a_stream_and_its_subscription(node: Node) -> None:
    def program() -> None:
        with Client(node.url) as client, client.stream() as stream:
            for number in range(3):
                stream.enqueue("jobs", NewMessage(body=number))
            subscription = stream.subscribe("jobs", credit=3)
            bodies = []
            for message in subscription:
                bodies.append(message.body)
                stream.ack("jobs", [message.receipt])
                if len(bodies) == 3:
                    subscription.end()
            assert bodies == [0, 1, 2]

    await asyncio.to_thread(program)


def threads_of_clients(others: Collection[threading.Thread]) -> list[threading.Thread]:
    """Return the threads of clients, without those that other tests have left."""
    return [thread for thread in threading.enumerate() if thread.name == "raftq" and thread not in others]


async def test_closing_ends_the_thread_and_the_client(node: Node) -> None:
    def program() -> None:
        others = threads_of_clients(())
        with Client(node.url) as client:
            client.stats()
            assert len(threads_of_clients(others)) == 1
        assert not threads_of_clients(others)
        client.close()
        with pytest.raises(RuntimeError, match="closed"):
            client.stats()

    await asyncio.to_thread(program)


@pytest.mark.sweep
async def test_a_client_that_is_dropped_ends_its_thread(node: Node) -> None:
    def program() -> None:
        others = threads_of_clients(())
        client = Client(node.url)
        client.stats()
        [thread] = threads_of_clients(others)
        del client
        gc.collect()
        thread.join(90)
        assert not thread.is_alive()

    await asyncio.to_thread(program)


async def nothing(_process: Any) -> None: ...


async def run(program: str, url: str, act: Callable[[Any], Awaitable[None]] = nothing) -> tuple[int | None, str, str]:
    """Run a program, await `act` after its first line of output, and return its exit code, output and errors."""
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-X", "dev", "-c", program, url, stdout=subprocess.PIPE, stderr=subprocess.PIPE
    )
    assert process.stdout is not None
    first = await process.stdout.readline()
    with suppress(ProcessLookupError):
        await act(process)
    out, errors = await process.communicate()
    return process.returncode, (first + out).decode(), without_delays(errors.decode())


#: A program that a shell has started in the background ignores SIGINT, and so do the tests there.
BEGIN = """import os, signal, sys, time
from raftq import Client
signal.signal(signal.SIGINT, signal.default_int_handler)
client = Client(sys.argv[1])
"""


@pytest.mark.slow
async def test_a_program_that_does_not_close_its_client_ends_cleanly(node: Node) -> None:
    assert await run(BEGIN + "print(client.stats()['queues'])", node.url) == (0, "0\n", "")


@pytest.mark.slow
async def test_ctrl_c_ends_a_call_at_once(node: Node, client: AsyncClient) -> None:
    async def interrupt(process: Any) -> None:
        while not any(one.waiting for one in await client.consumers("jobs")):
            await asyncio.sleep(0.01)
        process.send_signal(signal.SIGINT)

    program = (
        BEGIN
        + """
client.queue("jobs").define()
try:
    print("waiting", flush=True)
    client.lease("jobs", wait_seconds=60)
except KeyboardInterrupt:
    print("interrupted")
"""
    )
    ended = await run(program, node.url, interrupt)
    assert ended == (0, "waiting\ninterrupted\n", "")


@pytest.mark.slow
async def test_a_ctrl_c_before_the_wait_ends_a_call(node: Node) -> None:
    """If the signal comes just before the main thread begins to wait, it does not wake the thread."""
    program = (
        "import threading\n"
        + BEGIN
        + """
def press():
    signal.pthread_kill(threading.get_ident(), signal.SIGINT)

client.queue("jobs").define()
try:
    print("waiting", flush=True)
    threading.Timer(0.2, press).start()
    client.lease("jobs", wait_seconds=60)
except KeyboardInterrupt:
    print("interrupted")
"""
    )
    async with asyncio.timeout(90):
        assert await run(program, node.url) == (0, "waiting\ninterrupted\n", "")


@pytest.mark.slow
@pytest.mark.parametrize("used", [False, True])
@pytest.mark.parametrize("registered", ["before raftq is imported", "after"])
async def test_an_exit_handler_can_use_a_client(node: Node, client: AsyncClient, used: bool, registered: str) -> None:
    register = "import atexit\natexit.register(lambda: print(client.queue('jobs').enqueue('bye').duplicate))\n"
    program = register + BEGIN if registered != "after" else BEGIN + register
    if used:
        program += "client.queue('jobs').enqueue('hello')"
    url = node.url.replace("127.0.0.1", "localhost")  # no thread can start to look it up
    assert await run(program, url) == (0, "False\n", "")
    assert (await client.stats("jobs"))["ready"] == 1 + used


@pytest.mark.slow
async def test_other_greenlets_run_while_one_waits_for_a_client(node: Node) -> None:
    """They do not seem to run in an event loop, where Django refuses to use its database."""
    pytest.importorskip("gevent")
    program = f"""from gevent import monkey
monkey.patch_all()
import asyncio, gevent
{BEGIN}
client.queue("jobs").define()
poll = gevent.spawn(client.lease, "jobs", wait_seconds=60)
gevent.sleep(0)
print(asyncio._get_running_loop(), client.queue("jobs").enqueue("work").duplicate, poll.get()[0].body)
client.queue("jobs").enqueue("more")
for message in client.queue("jobs").consume():
    with message:
        print(message.body)
    break
"""
    assert await run(program, node.url) == (0, "None False work\nmore\n", "")


FORKED = """
def child():
    try:
        print(client.stats()["queues"], flush=True)
    except RuntimeError as error:
        print(error, flush=True)

def fork():
    if os.fork() == 0:
        child()
        sys.exit()
    os.wait()
"""


@pytest.mark.slow
@pytest.mark.skipif(not hasattr(os, "fork"), reason="this system does not fork")
async def test_an_unused_client_works_after_a_fork(node: Node) -> None:
    assert await run(f"{BEGIN}{FORKED}\nfork()\nchild()", node.url) == (0, "0\n0\n", "")


@pytest.mark.slow
@pytest.mark.skipif(not hasattr(os, "fork"), reason="this system does not fork")
async def test_a_used_client_reconnects_after_a_fork_and_leaves_its_parent_alone(
    node: Node, client: AsyncClient
) -> None:
    program = Path(__file__).with_name("forking_program.py").read_text()
    assert await run(program, node.url) == (0, "", "")
    bodies = [message.body for message in (await client.peek("sent")).messages]
    assert bodies == ["before", *["child"] * 4, "grandchild", "pending", "after"]
    totals = (await client.stats("held"))["totals"]
    assert (totals["delivered"], totals["acked"], totals["released"]) == (2, 2, 0)


@pytest.mark.slow
@pytest.mark.skipif(not hasattr(os, "fork"), reason="this system does not fork")
async def test_a_forked_child_exits_cleanly_in_a_program_that_uses_uvloop(node: Node) -> None:
    program = """
import asyncio, os, sys, uvloop, warnings
from raftq import Client
warnings.simplefilter("ignore")
asyncio.set_event_loop_policy(uvloop.EventLoopPolicy())
client = Client(sys.argv[1])
client.queue("jobs").enqueue(1)
if os.fork():
    print(os.wait()[1])
    client.queue("jobs").enqueue(2)
"""
    assert await run(program, node.url) == (0, "0\n", "")


POLLING_PARENT = """
import os, sys, threading
from raftq import Client
client = Client(sys.argv[1])
threading.Thread(target=lambda: client.lease("jobs", wait_seconds=60)).start()
sys.stdin.readline()
if os.fork() == 0:
    print("forked", flush=True)
    sys.stdin.read()
os._exit(0)
"""


def start_polling_parent(url: str) -> subprocess.Popen[bytes]:
    command = [sys.executable, "-Wignore", "-c", POLLING_PARENT, url]
    return subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0)


@pytest.mark.slow
@pytest.mark.skipif(not hasattr(os, "fork"), reason="this system does not fork")
async def test_the_connections_of_a_dead_parent_do_not_live_on_in_its_child(node: Node, client: AsyncClient) -> None:
    await client.define_queue("jobs", {})
    with start_polling_parent(node.url) as parent:
        await until(node.api.has_polls)
        parent.stdin.write(b"\n")
        assert await asyncio.to_thread(parent.stdout.readline) == b"forked\n"
        await asyncio.to_thread(parent.wait)
        await client.queue("jobs").enqueue(1)
        await until(lambda: not node.api.has_polls())
        assert (await client.stats("jobs"))["leased"] == 0


IN_A_CHILD = """
import multiprocessing, os, sys, threading, warnings
from raftq import Client
warnings.simplefilter("ignore", DeprecationWarning)
queue = Client(sys.argv[1]).queue("jobs")

def in_child(work):
    child = multiprocessing.get_context("fork").Process(target=work)
    child.start()
    child.join()
    assert child.exitcode == 0
"""


@pytest.mark.slow
@pytest.mark.skipif(not hasattr(os, "fork"), reason="this system does not fork")
async def test_a_child_of_multiprocessing_releases_its_messages_at_its_exit(node: Node, client: AsyncClient) -> None:
    await client.enqueue("jobs", [NewMessage(body=number) for number in range(3)])
    program = """
consumer = queue.consume(prefetch=10, lease_seconds=600)

def handle_one():
    next(consumer).ack()
    while queue.stats()["ready"]:
        pass

in_child(handle_one)
"""
    assert await run(IN_A_CHILD + program, node.url) == (0, "", "")
    assert (await client.stats("jobs"))["ready"] == 2


@pytest.mark.slow
@pytest.mark.skipif(not hasattr(os, "fork"), reason="this system does not fork")
async def test_a_child_works_if_it_was_forked_during_the_first_call_of_another_thread(node: Node) -> None:
    program = """
importing, forking = threading.Event(), threading.Event()

def hold_the_import(event, arguments):
    if event == "exec" and getattr(arguments[0], "co_filename", "").endswith("connection/http/resolver.py"):
        importing.set()
        forking.wait()

sys.addaudithook(hold_the_import)
os.register_at_fork(before=forking.set)
threading.Thread(target=queue.enqueue, args=[1]).start()
importing.wait()
in_child(lambda: queue.enqueue(2))
"""
    assert await run(IN_A_CHILD + program, node.url) == (0, "", "")
