"""The blocking client when its caller is interrupted, its process exits, or uWSGI's master is about to fork."""

import asyncio
import multiprocessing.util
import os
import sys
import threading
import time
from concurrent.futures import Future
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from raftq import Client, NewMessage, Unavailable
from raftq.client.blocking import background_loop
from raftq.client.blocking.background_loop import BackgroundLoop
from tests.support.waiting import until


async def nothing(): ...


async def thread_name():
    return threading.current_thread().name


def interrupt_next(iterator, monkeypatch):
    """Interrupt `next` just after its message has arrived, as `gevent.Timeout` or Ctrl-C can."""
    is_done = background_loop._Call.is_done

    def interrupted(call, _seconds):
        assert is_done(call, 90)
        raise KeyboardInterrupt

    with monkeypatch.context() as patch:
        patch.setattr(background_loop._Call, "is_done", interrupted)
        with pytest.raises(KeyboardInterrupt):
            next(iterator)


async def test_a_delivery_that_an_interrupted_next_never_returned_is_released(node, monkeypatch, caplog):
    def program():
        with Client(node.url) as client, client.queue("jobs").consume(lease_seconds=3600) as consumer:
            client.queue("jobs").enqueue("ada")
            interrupt_next(consumer, monkeypatch)
            with next(consumer) as delivery:
                return delivery.body, delivery.failures

    assert await asyncio.wait_for(asyncio.to_thread(program), 90) == ("ada", 0)
    assert "neither acked nor nacked" not in caplog.text


async def test_a_pushed_message_that_an_interrupted_next_never_returned_comes_next(node, monkeypatch):
    def program():
        with Client(node.url) as client, client.stream() as stream:
            client.enqueue("jobs", [NewMessage(body="ada"), NewMessage(body="bob")])
            subscription = stream.subscribe("jobs", credit=2)
            interrupt_next(subscription, monkeypatch)
            return next(subscription).body

    assert await asyncio.to_thread(program) == "ada"


def test_a_result_that_arrives_after_the_interruption_is_passed_on(monkeypatch):
    loop, began, unclaimed = BackgroundLoop(90, at_exit=nothing), threading.Event(), Future()

    async def outlives_its_cancellation():
        began.set()
        with pytest.raises(asyncio.CancelledError):
            await asyncio.Event().wait()
        return 42

    def interrupted(_call, _seconds):
        began.wait()
        raise KeyboardInterrupt

    monkeypatch.setattr(background_loop._Call, "is_done", interrupted)
    with pytest.raises(KeyboardInterrupt):
        loop.call(outlives_its_cancellation(), unclaimed.set_result)
    monkeypatch.undo()
    assert unclaimed.result(90) == 42
    loop.stop(nothing)


@pytest.mark.parametrize(("method", "finalizers"), [("spawn", 0), ("fork", 1), ("forkserver", 1)])
def test_only_a_child_without_exit_handlers_stops_its_clients_early(monkeypatch, method, finalizers):
    monkeypatch.setattr(multiprocessing, "parent_process", object)
    monkeypatch.setattr(multiprocessing, "current_process", multiprocessing.get_context(method).Process)
    monkeypatch.setattr(multiprocessing.util, "Finalize", finalize := Mock())
    background_loop._register_child_exit.__wrapped__(0)
    assert finalize.call_count == finalizers


def test_a_call_during_the_stop_at_exit_waits_for_it_and_then_runs():
    late, is_calling = Future(), threading.Event()

    def daemon():
        is_calling.set()
        late.set_result(loop.call(thread_name()))

    async def at_exit():
        threading.Thread(target=daemon, name="daemon").start()
        await until(is_calling.is_set)

    loop = BackgroundLoop(90, at_exit)
    assert loop.call(thread_name()) == "raftq"
    loop.stop_at_exit()
    assert late.result(90) == "daemon"


def test_a_call_at_exit_does_not_wait_forever_for_a_daemon_thread():
    loop, began, free = BackgroundLoop(0.01, at_exit=nothing), threading.Event(), threading.Event()
    loop.stop_at_exit()

    async def long_poll():
        began.set()
        free.wait()

    daemon = threading.Thread(target=loop.call, args=[long_poll()])
    daemon.start()
    began.wait()
    with pytest.raises(Unavailable, match="the program is exiting"):
        loop.call(nothing())
    free.set()
    daemon.join()


@pytest.mark.slow
async def test_a_destructor_at_exit_gets_an_error_that_names_the_cure(node):
    program = """
import os, sys
from raftq import Client

class Report:
    def __init__(self):
        self.used, self.unused = Client(sys.argv[1]), Client(sys.argv[1])
        self.used.queue("jobs").enqueue("started")

    def __del__(self, write=os.write):
        for client in self.used, self.unused:
            try:
                client.queue("jobs").enqueue("finished")
            except RuntimeError as error:
                client.close()
                write(1, str(error).encode())

report = Report()
"""
    command = sys.executable, "-c", program, node.url
    process = await asyncio.create_subprocess_exec(*command, stdout=asyncio.subprocess.PIPE)
    try:
        output, _ = await asyncio.wait_for(process.communicate(), 90)
    except TimeoutError:
        process.kill()
        raise
    assert output.count(b"atexit.register") == 2


@pytest.mark.parametrize("master", [os.getpid, lambda: 0])
def test_the_thread_does_not_wake_up_between_calls_in_the_master_of_uwsgi(monkeypatch, master):
    uwsgi = SimpleNamespace(masterpid=master, worker_id=lambda: 0)
    monkeypatch.setitem(sys.modules, "uwsgi", uwsgi)
    loop, ticks = BackgroundLoop(90, at_exit=nothing), []

    def tick():
        ticks.append(None)
        asyncio.get_running_loop().call_later(0.001, tick)

    async def start():
        tick()

    for call in loop.call, lambda coroutine: asyncio.run(loop.acall(coroutine)):
        call(start())
        count = len(ticks)
        time.sleep(0.05)
        assert len(ticks) == count
    uwsgi.masterpid, uwsgi.worker_id = lambda: 0, lambda: 1
    loop.call(nothing())
    count = len(ticks)
    asyncio.run(until(lambda: len(ticks) > count))
    loop.stop(nothing)
