"""The process that extends leases while the program is blocked."""

import asyncio
import errno
import json
import mmap
import os
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import closing, suppress
from functools import partial
from time import monotonic
from unittest.mock import AsyncMock, Mock, patch

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftq.client.client import AsyncClient
from raftq.client.consuming import settlements
from raftq.client.consuming.delivery import lease_of
from raftq.client.consuming.lease import Lease, WorkSpec
from raftq.client.consuming.leases import PREFETCHED_LEASES_MAX, Leases
from raftq.client.lease_guard import guard as guard_module
from raftq.client.lease_guard.guard import ClusterAccess, LeaseGuard, SharedLeases, shared_file
from raftq.client.lease_guard.process import (
    MEMORY_BYTES,
    RECORDS,
    SILENT_SECONDS_MAX,
    Guard,
    blocked_since,
    overdue_leases,
)
from raftq.client.models import LeasedMessage, NewMessage
from raftq.queues import commands
from raftq.testing.server import Server
from tests.client.fake_nodes import Node
from tests.support.waiting import until

JSON = {"Content-Type": "application/json", "Accept": "application/json", "Raftq-Forward": "proxy"}
NOW = 1_000.0


@pytest.fixture
def memory() -> Iterator[tuple[SharedLeases, mmap.mmap]]:
    """Yield the memory as the program and as its guard see it."""
    with shared_file() as file:
        yield SharedLeases(file), mmap.mmap(file.fileno(), MEMORY_BYTES)


@pytest.fixture
def frozen_clock(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(guard_module, "monotonic", lambda: NOW)


def test_a_silent_node_costs_one_timeout_for_all_queues(frozen_clock, memory, monkeypatch) -> None:
    leases, _ = memory
    for queue in "abc":
        leases.add(f"{queue} 1.2.3", 30.0, NOW + 30, 0.0)
    asked = []

    def post(url, *_):
        asked.append(url)
        if url == "silent":
            raise TimeoutError
        return 200, b'{"results": [{"status": "done"}]}'

    guard = Guard(leases._descriptor)
    guard._access, guard._post = {"nodes": ["silent", "healthy"]}, post
    with monkeypatch.context() as patches:
        patches.setattr(time, "monotonic", lambda: NOW + 20)
        guard._handle_overdue()
    assert asked == ["silent", "healthy", "healthy", "healthy"]


def test_only_leases_that_the_program_neglects_are_late(
    frozen_clock: None, memory: tuple[SharedLeases, mmap.mmap]
) -> None:
    leases, seen = memory
    leases.add("jobs 1.2.3", 10.0, NOW + 10, 0.0)
    settled = leases.add("jobs 1.2.4", 10.0, NOW + 10, 0.0)
    limited = leases.add("mails 1.2.5", 10.0, NOW + 10, NOW + 7)
    assert settled is not None
    assert limited is not None
    leases.remove(settled)

    def found(seconds: float) -> list[str]:
        return [f"{one.queue} {one.receipt}" for one in overdue_leases(seen, NOW + seconds)]

    assert found(4) == []
    assert found(6) == ["jobs 1.2.3", "mails 1.2.5"]
    assert found(8) == ["jobs 1.2.3"]
    assert found(SILENT_SECONDS_MAX + 60) == []
    leases.extend(limited, NOW + 100)
    assert found(6) == ["jobs 1.2.3"]


def test_deliveries_for_which_the_disk_has_no_room_are_not_guarded(memory, monkeypatch) -> None:
    leases, _ = memory
    monkeypatch.setattr(os, "pwrite", Mock(side_effect=OSError(errno.ENOSPC, "full")))
    places = [leases.add("jobs 1.2.3", 10.0, 0.0, 0.0) for _ in range(RECORDS)]
    assert places.count(None) == 1
    assert places[0] is not None
    leases.remove(places[0])
    again = leases.add("jobs 1.2.3", 10.0, 0.0, 0.0)
    assert again is not None
    assert (again.offset, again.number) == (places[0].offset, RECORDS)


@pytest.mark.sweep
@given(st.lists(st.tuples(st.sampled_from("ab"), st.sampled_from([1, 999, RECORDS, 2500])), min_size=1, max_size=3))
@settings(max_examples=10)
def test_the_guard_extends_any_number_of_leases_in_requests_that_a_node_accepts(waves) -> None:
    def post(_url, _path, body, *_):
        receipts = json.loads(body)["receipts"]
        if len(receipts) > settlements.RECEIPTS_MAX:
            return 413, b"{}"
        return 200, json.dumps({"results": [{"status": "done"}] * len(receipts)})

    with shared_file() as file, patch.object(guard_module, "monotonic", lambda: NOW):
        leases, guard, slots = SharedLeases(file), Guard(file.fileno()), []
        guard._access, guard._post = {"nodes": ["node"]}, post
        for queue, count in waves:
            slots += [leases.add(f"{queue} 1.2.3", 30.0, NOW + 30, 0.0) for _ in range(count)]
            with patch.object(time, "monotonic", lambda: NOW + 20):
                guard._handle_overdue()
            assert {leases.extended_until(slot) for slot in slots} == {NOW + 50}


@pytest.mark.sweep
async def test_the_guard_extends_a_late_lease_at_the_node_that_answers(node: Node, client: AsyncClient) -> None:
    await client.enqueue("jobs", [NewMessage(body=1), NewMessage(body=2)])
    held, gone = await client.lease("jobs", max=2)
    await client.ack("jobs", [gone.receipt])
    guard = LeaseGuard(lambda: ClusterAccess(["http://127.0.0.1:1", node.url], JSON, None))
    try:
        assert str(guard._process.args).count("127.0.0.1") == 0  # lists of processes show the arguments
        places = [guard.add(f"jobs {one.receipt}", 1.0, monotonic() + 1, 0.0) for one in (held, gone)]
        assert places[0] is not None
        assert places[1] is not None
        before = monotonic()
        await until(lambda: guard.leases.extended_until(places[0]) > before)
        assert guard.leases.extended_until(places[1]) == 0
        [extended, *_] = [one for one in node.replica.applied if isinstance(one, commands.Extend)]
        assert extended.lease_ms == 1000
    finally:
        guard.close()
    assert guard._process.returncode == -signal.SIGKILL


@pytest.mark.sweep
async def test_messages_that_the_program_leased_but_could_not_read_go_back(node: Node, client: AsyncClient) -> None:
    await client.enqueue("jobs", [NewMessage(body=1), NewMessage(body=2), NewMessage(body=3)])
    request = {"max": 2, "lease_seconds": 1.0, "request_id": "a", "request_seconds": 60.0}
    unread = await client.lease("jobs", **request)
    guard = LeaseGuard(lambda: ClusterAccess([node.url], JSON, None))
    try:
        guard.add(f"jobs {json.dumps(request)}", 1.0, monotonic() + 1, 0.0)
        await until(lambda: any(isinstance(one, commands.Release) for one in node.replica.applied))
    finally:
        guard.close()
    stats = await client.stats("jobs")
    assert (stats["ready"], stats["leased"], stats["totals"]["released"]) == (3, 0, 2)
    assert {one.status for one in await client.extend("jobs", [one.receipt for one in unread])} == {"gone"}


@pytest.mark.sweep
async def test_the_guard_ends_with_a_killed_program_whose_forks_live() -> None:
    program = """
import os, signal, time
from raftq.client.lease_guard.guard import ClusterAccess, LeaseGuard
guard = LeaseGuard(lambda: ClusterAccess([], {}, None))
guard.add("jobs 1.2.3", 1.0, 0.0, 0.0)
fork = os.fork()
if not fork:
    os.close(1)
    time.sleep(600)
print(fork, guard._process.pid, flush=True)
os.kill(os.getpid(), signal.SIGKILL)
"""
    done = await asyncio.to_thread(subprocess.run, [sys.executable, "-c", program], stdout=subprocess.PIPE)
    fork, process = map(int, done.stdout.split())
    try:
        await until(lambda: not is_running(process))
        assert is_running(fork)
    finally:
        os.kill(fork, signal.SIGKILL)


def is_running(process: int) -> bool:
    """Return whether the process exists and is not a zombie."""
    done = subprocess.run(["ps", "-o", "stat=", "-p", str(process)], capture_output=True, text=True)
    return done.stdout.strip()[:1] not in ("", "Z")


async def test_a_guard_that_was_killed_is_logged_once(caplog: pytest.LogCaptureFixture) -> None:
    guard = LeaseGuard(lambda: ClusterAccess([], JSON, None))
    guard.heartbeat()
    guard._process.kill()
    guard._process.wait()
    for _ in range(3):
        guard.heartbeat()
    [warning] = caplog.messages
    assert "has exited" in warning


def test_a_program_without_an_interpreter_has_no_guard(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "frozen", True, raising=False)
    assert guard_module.start(lambda: ClusterAccess([], {}, None)) is None


@pytest.mark.slow
async def test_work_that_blocks_the_program_keeps_its_lease(raftq_server: Server) -> None:
    async with AsyncClient(raftq_server.url) as client:
        jobs = client.queue("jobs")
        await jobs.enqueue(1)
        async with await anext(jobs.consume(lease_seconds=20)) as message:
            guard = client.leases._guard
            assert guard is not None
            assert lease_of(message).guard_slot is not None
            while not guard.leases.extended_until(lease_of(message).guard_slot):
                time.sleep(0.1)  # noqa: ASYNC251 - blocks the client
        totals = (await jobs.stats())["totals"]
    assert (totals["delivered"], totals["acked"], totals["expired"]) == (1, 1, 0)


class Extending:
    """A guard that has extended each lease."""

    def __init__(self) -> None:
        self.leases = self

    def add(self, *_: object) -> object:
        return object()

    def extended_until(self, _: object) -> float:
        return monotonic() + 1000

    silent_seconds = 45.0

    def extend(self, *_: object) -> None: ...
    def set_limit(self, *_: object) -> None: ...
    def remove(self, *_: object) -> None: ...
    def heartbeat(self) -> None: ...

    is_closed = False

    def close(self) -> None:
        self.is_closed = True


def test_the_guard_ends_with_the_event_loop() -> None:
    """The process may live on, without anything that works on the messages."""
    message = LeasedMessage(id="1", body=1, receipt="1.2.3", fence=1, deliveries=1, enqueued_at_ms=0, deadline_ms=0)
    guard, held = Extending(), []

    async def program() -> None:
        leases = Leases(AsyncMock(), AsyncMock(), AsyncMock(), lambda: guard)  # type: ignore[arg-type, return-value]
        for lease_seconds in (30.0, 20.0):  # the shorter one replaces the task that looks after the first
            until = asyncio.get_running_loop().time() + lease_seconds
            held.append(Lease(message, leases, "jobs", lease_seconds, until))
            leases.hold(held[-1:])
            await asyncio.sleep(0)
        assert not guard.is_closed

    asyncio.run(program())
    assert guard.is_closed


async def test_a_message_whose_lease_the_guard_extended_is_kept_and_its_handler_is_logged(
    client: AsyncClient, caplog: pytest.LogCaptureFixture
) -> None:
    await client.enqueue("jobs", [NewMessage(body=1)])
    client.leases._start_guard = Extending
    consumer = client.queue("jobs").consume()
    consumer.serve(WorkSpec("crunch"))
    async with await anext(consumer) as delivery:
        lease_of(delivery).until = 0.0  # as after a long block
        client.leases._check()
        assert not delivery.lost
        assert lease_of(delivery).until > asyncio.get_running_loop().time()
    [warning] = caplog.messages
    assert warning.startswith("crunch blocked this process for 45.0 s")
    assert (await client.stats("jobs"))["totals"]["acked"] == 1


async def test_a_block_is_logged_with_its_length_although_a_heartbeat_precedes_the_check(client, caplog, monkeypatch):
    monkeypatch.setattr(Extending, "silent_seconds", 0.0)
    await client.enqueue("jobs", [NewMessage(body=1)])
    client.leases._start_guard = Extending
    consumer = client.queue("jobs").consume()
    consumer.serve(WorkSpec("crunch"))
    async with await anext(consumer) as delivery:
        lease_of(delivery).until, client.leases._blocked_seconds = 0.0, 15.0
        client.leases._check()
    assert "crunch blocked this process for 15.0 s" in caplog.text


def test_the_guard_starts_in_a_python_made_for_old_versions_of_linux(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(os, "memfd_create", raising=False)
    guard = guard_module.start(lambda: ClusterAccess([], JSON, None))
    assert guard is not None
    guard.close()


@pytest.mark.sweep
def test_programs_without_the_signals_of_unix_have_no_guard() -> None:
    program = """
import signal
del signal.SIGHUP, signal.pthread_sigmask
import raftq
from raftq.client.lease_guard import guard
assert guard.start(lambda: None) is None
"""
    subprocess.run([sys.executable, "-c", program], check=True)


@pytest.mark.parametrize(("timeout_seconds", "is_extended"), [(None, True), (400.0, False), (1000.0, True)])
async def test_the_limit_of_a_prefetched_message_ends_when_its_job_starts(
    client: AsyncClient, memory: tuple[SharedLeases, mmap.mmap], timeout_seconds: float | None, is_extended: bool
) -> None:
    shared, of_guard = memory
    client.leases._start_guard = lambda: Mock(leases=shared, add=shared.add)
    await client.enqueue("jobs", [NewMessage(body=1)])
    consumer = client.queue("jobs").consume(prefetch=0)
    consumer.serve(WorkSpec("crunch", timeout_seconds))
    async with consumer, await anext(consumer) as delivery:
        later = monotonic() + (PREFETCHED_LEASES_MAX + 5) * lease_of(delivery).seconds
        receipts = [lease.receipt for lease in overdue_leases(of_guard, later)]
        assert (lease_of(delivery).receipt in receipts) == is_extended


@pytest.mark.sweep
@pytest.mark.parametrize("log_format", ["text", "json"])
async def test_a_blocked_program_is_reported_while_it_is_blocked(
    capfd: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, log_format: str
) -> None:
    monkeypatch.setattr(guard_module, "log_format", log_format)
    monkeypatch.setattr(guard_module, "monotonic", lambda: monotonic() - 60)
    guard = LeaseGuard(lambda: ClusterAccess([], JSON, None))
    try:
        guard.add("jobs 1.2.3", 0.1, 0.0, 0.0)
        await until(lambda: os.fstat(2).st_size)
        await asyncio.sleep(0.1)  # the warning is not repeated
    finally:
        guard.close()
    [line] = capfd.readouterr().err.splitlines()
    text = json.loads(line)["event"] if log_format == "json" else line.partition(" UTC WARNING raftq.client: ")[2]
    assert text.startswith(f"the event loop of process {os.getpid()} has been blocked")


def test_only_a_program_that_holds_messages_owes_a_heartbeat(
    frozen_clock: None, memory: tuple[SharedLeases, mmap.mmap]
) -> None:
    leases, seen = memory
    leases.add('jobs {"max": 1}', 30.0, NOW + 30, 0.0)
    slot = leases.add("jobs 1.2.3", 600.0, NOW + 600, NOW + 5)
    assert slot is not None
    assert blocked_since(seen, NOW + 110) is None
    assert blocked_since(seen, NOW + 160) == NOW
    leases.remove(slot)
    assert blocked_since(seen, NOW + 160) is None


@pytest.mark.sweep
async def test_a_full_log_pipe_does_not_stop_the_guard(
    node: Node, client: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    await client.enqueue("jobs", [NewMessage(body=1)])
    [held] = await client.lease("jobs")
    log, unread = socket.socketpair()
    with suppress(BlockingIOError):
        while True:
            log.send(bytes(4096), socket.MSG_DONTWAIT)
    monkeypatch.setattr(subprocess, "Popen", partial(subprocess.Popen, stderr=log))
    monkeypatch.setattr(guard_module, "monotonic", lambda: monotonic() - 60)
    with log, unread, closing(LeaseGuard(lambda: ClusterAccess([node.url], JSON, None))) as guard:
        guard.add(f"jobs {held.receipt}", 1.0, 0.0, 0.0)
        await until(lambda: sum(isinstance(one, commands.Extend) for one in node.replica.applied) >= 3)
