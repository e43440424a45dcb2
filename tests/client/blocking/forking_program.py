"""Forks while its client has a pending enqueue, a pending ack, a lease, a long poll and a stream."""

import asyncio
import gc
import os
import sys
import threading
import warnings
from concurrent.futures import ThreadPoolExecutor

from raftq import Client, NewMessage
from raftq.client.connection.http.transport import AiohttpTransport

warnings.filterwarnings("ignore", ".*fork", DeprecationWarning)
PARENT = os.getpid()
held_requests = threading.Semaphore(0)
child_has_exited = threading.Event()
send = AiohttpTransport.send


async def send_after_the_child(transport, exchange):
    if os.getpid() == PARENT and exchange.url.endswith(("/sent/messages", "/held/ack")):
        held_requests.release()
        while not child_has_exited.is_set():
            await asyncio.sleep(0.01)
    return await send(transport, exchange)


def is_refused(call):
    try:
        call()
    except RuntimeError as error:
        return "belongs to the parent" in str(error)
    return False


def in_child(work):
    """The child exits normally, so that its exit handlers and destructors run."""
    if (pid := os.fork()) == 0:
        work()
        gc.collect()
        sys.exit()
    assert os.waitpid(pid, 0)[1] == 0


def child():
    with ThreadPoolExecutor(4) as threads:
        list(threads.map(sent.enqueue, ["child"] * 4))
    assert is_refused(running.ack)
    assert is_refused(consumer.close)
    assert is_refused(stream.close)
    assert is_refused(lambda: open_stream.__exit__(None, None, None))
    in_child(grandchild)
    client.queue("own").enqueue(1)
    next(client.queue("own").consume()).ack()
    client.close()


def grandchild():
    sent.enqueue("grandchild")
    assert is_refused(running.release)


def start(work):
    thread = threading.Thread(target=work, daemon=True)
    thread.start()
    return thread


client = Client(sys.argv[1])
sent = client.queue("sent")
sent.enqueue("before")
client.enqueue("held", [NewMessage(body=1), NewMessage(body=2)])
consumer = client.queue("held").consume(prefetch=0)
finished = next(consumer)
running = next(consumer)
open_stream = client.stream()
stream = open_stream.__enter__()
client.queue("polled").define()
polled = []
AiohttpTransport.send = send_after_the_child  # type: ignore[method-assign, assignment]
AiohttpTransport.take_direct = lambda *_: None  # otherwise the calling thread would send the pending enqueue
calls = [
    start(lambda: polled.extend(client.lease("polled", wait_seconds=60))),
    start(lambda: sent.enqueue("pending")),
    start(finished.ack),
]
held_requests.acquire()
held_requests.acquire()

in_child(child)

assert client.stats("held")["leased"] == 2
assert client.stats("sent")["ready"] == 6
child_has_exited.set()
stream.enqueue("polled", NewMessage(body="wake up"))  # a stream never reconnects, so its connection has survived
for call in calls:
    call.join()
assert [message.body for message in polled] == ["wake up"]
running.ack()
sent.enqueue("after")
open_stream.__exit__(None, None, None)
client.close()
