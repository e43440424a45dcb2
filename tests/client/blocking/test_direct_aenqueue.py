"""A lone enqueue is sent by its task, and behaves as if the client's event loop had sent it."""

import asyncio
import errno
import gc
import os
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from unittest import mock

import pytest
import uvloop

from raftq import AsyncClient, OutcomeUnknown, Worker
from raftq.client.blocking.background_loop import BackgroundLoop
from raftq.client.connection import direct_attempt
from raftq.client.connection.http.direct_waits import TaskWait
from raftq.client.connection.http.open_sockets import copied_descriptors
from raftq.client.internals import AwaitedQueue
from raftq.node.local.polling import wait_until
from tests.client.blocking.direct_enqueue_helpers import http_response, running_site
from tests.client.fake_nodes import IMPATIENT
from tests.support.direct_enqueues import idle_connections
from tests.support.waiting import until

LOOPS = {"asyncio": asyncio.SelectorEventLoop, "uvloop": uvloop.new_event_loop}


class Program:
    """An event loop that runs only during `run`, and a client whose next enqueue is sent by its task."""

    def __init__(self, site, runner, *, is_own_loop):
        self.run = runner.run
        self.runner = runner
        self._site = site
        self.blocking = None if is_own_loop else site.client()
        self.client = AsyncClient(site.url, patience=IMPATIENT) if is_own_loop else self.blocking._wrapped
        self.queue = self._queue("jobs")
        self.connect()

    def _queue(self, name):
        return self.client.queue(name) if self.blocking is None else AwaitedQueue(self.blocking, name)

    def connect(self):
        direct = self._site.direct
        direct.clear()
        wait_until(lambda: self.run(self._queue("other").enqueue(0)) and direct, 90, "a direct enqueue")
        direct.clear()

    def begin(self, body, loop=None):
        """Return the task of an enqueue that has sent its request, and has not read a response."""
        loop = loop or self.runner.get_loop()
        task = loop.create_task(self.queue.enqueue(body))
        loop.stop()  # before the run, since uvloop would otherwise give the task a second step
        loop.run_forever()
        return task

    def finish(self, task):
        return self.runner.get_loop().run_until_complete(task)

    async def close(self):
        await (self.client.close() if self.blocking is None else asyncio.to_thread(self.blocking.close))


@pytest.fixture
def site(monkeypatch):
    with running_site(monkeypatch) as site:
        yield site
    assert not copied_descriptors


@pytest.fixture(params=["asyncio", pytest.param("uvloop", marks=pytest.mark.sweep)])
def runner(request, site):
    with closing(asyncio.Runner(loop_factory=LOOPS[request.param])) as runner:
        yield runner


@pytest.fixture(params=["own loop", "other loop"])
def program(request, site, runner):
    return Program(site, runner, is_own_loop=request.param == "own loop")


@pytest.fixture
def other(site, runner):
    return Program(site, runner, is_own_loop=False)


@pytest.fixture
def own(site, runner):
    return Program(site, runner, is_own_loop=True)


@pytest.fixture
def short_wait(other, monkeypatch):
    """If the client's loop reads the response, only the task's timer wakes the task."""
    monkeypatch.setattr(direct_attempt, "WAIT_SECONDS", 0.05)


def hold_response(site, response=None):
    """The proxy holds the next request until the returned event is set. It then responds itself, or else forwards."""
    released = threading.Event()

    async def hold(forward):
        await until(released.is_set)
        return response or await forward()

    site.script.append(hold)
    return released


def test_a_tasks_aenqueue_does_not_wake_the_clients_thread(site, monkeypatch):
    @Worker(site.url, patience=IMPATIENT).task(name="note", queue="jobs")
    def note(number: int) -> None: ...

    with monkeypatch.context() as patch:
        acall = BackgroundLoop.acall
        loops = []
        patch.setattr(BackgroundLoop, "acall", lambda loop, work: loops.append(loop) or acall(loop, work))
        wait_until(lambda: asyncio.run(note.aenqueue(0)) and site.direct, 90, "a direct enqueue")
        connections = len(site.writers)
        loops.clear()
        job = asyncio.run(note.aenqueue(1))
    assert (loops, len(site.writers)) == ([], connections)
    assert site.stored()[-1].id == job.id


@pytest.mark.sweep
def test_lone_and_gathered_calls_keep_their_order_and_a_burst_shares_a_request(site, program):
    async def enqueue():
        await asyncio.gather(*[program.queue.enqueue(number) for number in range(20)])
        requests = len(site.requests)
        for number in range(20, 30):
            await program.queue.enqueue(number)
        return requests

    requests = program.run(enqueue())
    assert site.bodies() == list(range(30))
    assert requests == 2 or program.blocking is not None  # another thread may send before the burst is complete
    assert len(site.direct) > 1, "the task no longer sends after a burst"


def test_the_clients_loop_repeats_a_request_whose_response_is_lost(site, program):
    async def lose(forward):
        await forward()

    site.script.append(lose)
    program.run(program.queue.enqueue("ada"))
    assert (site.bodies(), len(site.requests), len(site.direct)) == (["ada"], 2, 1)


def test_a_silent_node_ends_in_an_unknown_outcome(site, program, monkeypatch):
    site.script.extend([lambda _: asyncio.Event().wait()] * 100)
    monkeypatch.setattr(direct_attempt, "WAIT_SECONDS", 0.001)
    monkeypatch.setattr(program.client._producer, "_timeout_seconds", 0.001)
    with pytest.raises(OutcomeUnknown):
        program.run(program.queue.enqueue("ada"))
    assert len(site.direct) == 1


@pytest.mark.sweep
@pytest.mark.parametrize("wait_seconds", [90, 0], ids=["prompt", "adopted"])
def test_a_cancellation_at_any_time_keeps_later_messages_behind_its_retry(site, program, monkeypatch, wait_seconds):
    monkeypatch.setattr(direct_attempt, "WAIT_SECONDS", wait_seconds)

    async def cancel_after(iterations):
        released = hold_response(site, http_response(502))
        task = asyncio.create_task(program.queue.enqueue("cancelled"))
        for _ in range(iterations):
            await asyncio.sleep(0)
        task.cancel()
        await asyncio.wait([task])
        released.set()
        await program.queue.enqueue("later")
        return task.cancelled()

    for iterations in range(1, 6):
        assert program.run(cancel_after(iterations))
        assert (site.bodies(), len(site.direct)) == (["cancelled", "later"], 1)
        program.connect()


def test_a_blocking_enqueue_stays_behind_an_unfinished_call_of_its_thread(site, other, short_wait):
    hold_response(site, http_response(502)).set()
    task = other.begin("ada")
    other.blocking.queue("jobs").enqueue("bob")
    first = other.finish(task)
    stored = site.stored()
    assert ([message.body for message in stored], stored[0].id) == (["ada", "bob"], first.id)


def test_a_blocked_loop_holds_up_no_other_thread_which_may_close_the_socket(site, other, monkeypatch):
    async def disconnect(_forward):
        pass

    monkeypatch.setattr(direct_attempt, "HANDOVER_SECONDS", 0.001)
    [connection] = idle_connections(other.client._transport)
    site.script.append(disconnect)
    task = other.begin("ada")
    with ThreadPoolExecutor() as threads:
        threads.submit(other.blocking.queue("jobs").enqueue, "bob").result()
    assert connection.is_closed

    first = other.finish(task)
    stored = site.stored()
    assert ([message.body for message in stored], stored[0].id) == (["ada", "bob"], first.id)


def test_a_loop_that_was_blocked_beyond_the_timeout_still_gets_its_success(site, program, monkeypatch):
    async def time_out_after_the_response(wait, _seconds):
        assert wait._connection.wait_for_data(90)
        return False

    monkeypatch.setattr(TaskWait, "for_data", time_out_after_the_response)
    monkeypatch.setattr(program.client._producer, "take_over", None)
    assert program.run(program.queue.enqueue("ada")).id == site.stored()[0].id


def test_a_success_counts_if_another_thread_adopts_its_call_after_the_timeout(site, other, monkeypatch):
    monkeypatch.setattr(direct_attempt, "HANDOVER_SECONDS", 0.2)
    monkeypatch.setattr(direct_attempt, "WAIT_SECONDS", 0.2)
    [connection] = idle_connections(other.client._transport)
    released = hold_response(site)
    task = other.begin("ada")
    released.set()
    assert connection.wait_for_data(90)

    [call] = other.client._producer._direct_calls
    call.deadline = 0.0
    with ThreadPoolExecutor() as threads:
        threads.submit(other.blocking.queue("jobs").enqueue, "bob").result()

    assert other.finish(task).id == site.stored()[0].id


@pytest.mark.sweep
def test_close_waits_for_the_retry_of_an_unfinished_call(site, program):
    async def fail_after_adoption(_forward):
        await until(lambda: not program.client._producer._direct_calls)
        return http_response(502)

    site.script.append(fail_after_adoption)
    task = program.begin("ada")
    program.run(program.close())
    assert [message.id for message in site.stored()] == [program.finish(task).id]


@pytest.mark.sweep
@pytest.mark.parametrize("is_exit", [False, True])
def test_a_call_gets_its_result_if_the_clients_loop_has_stopped_meanwhile(
    site, other, short_wait, is_exit, monkeypatch
):
    monkeypatch.setattr(direct_attempt, "HANDOVER_SECONDS", 0.001)
    task = other.begin("ada")
    if is_exit:
        other.blocking._loop._background.stop_at_exit()
    else:
        other.blocking.close()
    assert other.finish(task).id == site.stored()[0].id


def test_a_cancelled_close_leaves_the_outcome_of_a_sent_call_unknown(site, own):
    async def cancel_close():
        close = asyncio.create_task(own.client.close())
        await asyncio.sleep(0)
        close.cancel()
        await asyncio.wait([close])

    released = hold_response(site, http_response(502))
    task = own.begin("ada")
    own.run(cancel_close())
    released.set()
    with pytest.raises(OutcomeUnknown):
        own.finish(task)


def test_the_end_of_asyncio_run_leaves_no_task_of_an_unfinished_call(site, program, caplog):
    released = hold_response(site)
    loop = program.runner.get_loop()
    task = program.begin("ada")
    program.runner.close()
    released.set()
    assert (task.cancelled(), asyncio.all_tasks(loop), caplog.messages) == (True, set(), [])


@pytest.mark.sweep
def test_the_clean_up_after_a_cancelled_call_spares_a_call_that_is_still_awaited(site, own):
    async def enqueue_during_clean_up():
        later = asyncio.create_task(own.queue.enqueue("bob"))
        await asyncio.sleep(0)
        await own.client._producer._loop_end.aclose()
        released.set()
        await later

    released = hold_response(site)
    own.begin("ada").cancel()
    own.run(until(lambda: own.client._producer._loop_end))
    own.run(enqueue_during_clean_up())
    assert site.bodies() == ["ada", "bob"]


@pytest.mark.sweep
def test_a_call_that_a_closed_loop_has_abandoned_stays_before_later_messages(site, other):
    hold_response(site, http_response(502)).set()
    loop = type(other.runner.get_loop())()
    task = other.begin("ada", loop)
    loop.set_exception_handler(lambda *_: None)  # asyncio reports the pending task
    loop.close()
    del task
    gc.collect()

    other.run(other.queue.enqueue("bob"))
    assert (site.bodies(), len(site.direct)) == (["ada", "bob"], 1)


@pytest.mark.sweep
@pytest.mark.parametrize("obstacle", ["no descriptor", "no polling"])
def test_the_clients_loop_reads_the_response_if_the_task_cannot_poll(site, program, monkeypatch, obstacle):
    def enter_with_obstacle(wait):
        with monkeypatch.context() as patch:
            if obstacle == "no descriptor":
                patch.setattr(os, "dup", mock.Mock(side_effect=OSError(errno.EMFILE, "Too many open files")))
            else:
                patch.setattr(wait, "_loop", asyncio.AbstractEventLoop())
            enter(wait)

    enter = TaskWait.__enter__
    monkeypatch.setattr(TaskWait, "__enter__", enter_with_obstacle)
    program.run(program.queue.enqueue("ada"))
    assert (site.bodies(), len(site.requests), len(site.direct)) == (["ada"], 1, 1)


def test_without_an_event_loop_of_asyncio_nothing_is_sent(site):
    queue = AwaitedQueue(site.connect(), "jobs")
    with pytest.raises(RuntimeError, match="event loop"):
        queue.enqueue("ada").send(None)
    assert site.direct == []


@pytest.mark.sweep
@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
def test_a_forked_child_does_not_keep_the_connection_of_an_unfinished_call(site, other):
    task = other.begin("ada")
    [copy] = copied_descriptors
    inode = os.fstat(copy).st_ino
    child = os.fork()
    if child == 0:
        os._exit(os.fstat(copy).st_ino == inode)
    assert os.waitpid(child, 0)[1] == 0
    assert other.finish(task).id == site.stored()[0].id
