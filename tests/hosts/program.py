"""The program that runs in each host. It enqueues at import, in a request, after a fork, from a logging handler and at
exit. The file `calls` in the working directory gets a line for each call that has returned or raised, and the
file `direct` for each of them that its own thread has sent.
"""

import asyncio
import atexit
import logging
import os
import queue
import threading
import time
import uuid
from pathlib import Path

from raftq import Client, Worker
from raftq.client.connection.direct_attempt import DirectAttempt

CALLS = Path("calls").absolute()
DIRECT = Path("direct").absolute()
worker, client = Worker(), Client()


@worker.handler("plain")
def plain_job(body: str) -> None: ...


@worker.handler("async")
async def async_job(body: str) -> None: ...


@worker.handler("connect")
def connect_job(body: str) -> None: ...


def send_directly(attempt, wait, send=DirectAttempt.send):
    direct_requests.append(attempt.request.body)
    return send(attempt, wait)


direct_requests = []
DirectAttempt.send = send_directly


def is_direct(body):
    return any(body.encode() in request for request in direct_requests)


def connect():
    """Enqueue until both clients send from the calling thread, if the host allows that."""
    for enqueue in connect_job.enqueue, client.queue("connect").enqueue:
        body = uuid.uuid4().hex
        while os.environ["SENDS_DIRECTLY"] and not is_direct(body):
            enqueue(body)
            time.sleep(0.01)


def note(line, file=CALLS):
    with file.open("a") as calls:
        calls.write(f"{line}\n")


def send(moment):
    for enqueue in plain_job.enqueue, async_job.enqueue, client.queue("client").enqueue:
        body = f"{moment} {uuid.uuid4().hex}"
        try:
            enqueue(body)
        except Exception as error:
            note(f"raised {moment}: {error!r}")
        else:
            note(body)
            if is_direct(body):
                note(moment, DIRECT)


class Alerts(logging.Handler):
    def emit(self, record):
        send("logging")


log = logging.getLogger("shop")
log.addHandler(Alerts())
log.propagate = False


def fork():
    if pid := os.fork():
        os.waitpid(pid, 0)
    else:
        send("fork")
        connect()
        send("fork")
        os._exit(0)


def drain_at_exit():
    """Send from an exit handler, and from a daemon thread for which the handler waits, as `QueueListener` does."""
    moments = queue.Queue()

    def drain():
        send(moments.get())
        moments.task_done()

    def finish():
        if os.getpid() == pid:
            moments.put("exit")
            moments.join()
            send("exit")

    pid = os.getpid()
    threading.Thread(target=drain, daemon=True).start()
    atexit.register(finish)


def request():
    send("request")
    connect()
    send("request")
    log.warning("the order is late")
    fork()
    drain_at_exit()


def wsgi(environ, start_response):
    if environ["PATH_INFO"] != "/idle":
        request()
    start_response("200 OK", [("Content-Length", "0")])
    return []


async def asgi(scope, receive, respond):
    if scope["path"] != "/idle":
        for job in plain_job, async_job:
            await job.aenqueue(body := f"request {uuid.uuid4().hex}")
            note(body)
        log.warning("the order is late")
        await asyncio.to_thread(request)
    await respond({"type": "http.response.start", "status": 200})
    await respond({"type": "http.response.body"})


async def tick(_client=None):
    """Wake the client's thread often. Otherwise only the timer of an idle connection does, after 15 seconds."""
    loop = asyncio.get_running_loop()

    def again():
        loop.call_later(0.01, again)

    again()


send("import")
client._call(tick)
