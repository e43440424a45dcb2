"""SIGTERM and SIGINT stop a worker, and still belong to the program that runs it."""

import asyncio
import signal
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from raftq.client.client import AsyncClient
from raftq.worker import os_signals
from raftq.worker.os_signals import stopped_by_signals
from tests.client.fake_nodes import Node
from tests.worker.helpers import ended, enqueued


@pytest.fixture
def handlers() -> Iterator[None]:
    """Restore the handlers after the test."""
    before = {number: signal.getsignal(number) for number in os_signals.NUMBERS}
    yield
    for number, handler in before.items():
        signal.signal(number, handler)


@pytest.mark.slow
@pytest.mark.parametrize("process", [True, False])
async def test_a_child_that_a_handler_has_forked_ends_at_sigterm_and_the_worker_goes_on(
    client: AsyncClient, node: Node, tmp_path: Path, process: bool
) -> None:
    """Also if the signal comes at once."""
    program = f"""
@worker.handler("forks", process={process})
def forks(body: int) -> None:
    for _ in range(10):
        child = fork.Process(target=time.sleep, args=(600,))
        child.start()
        child.terminate()
        child.join()
        assert child.exitcode == -signal.SIGTERM
    print("ended", body, flush=True)

if __name__ == "__main__":
    asyncio.run(worker.run(until_empty=True, queues=["forks"]))
"""
    for number in (1, 2):
        await client.queue("forks").enqueue(number)
    code, said = await ended(tmp_path, node, program)
    assert (code, sorted(said.splitlines())) == (0, ["ended 1", "ended 2"])  # processes work at the same time


@pytest.mark.slow
@pytest.mark.parametrize("number", os_signals.NUMBERS)
async def test_after_a_signal_the_program_goes_on_behind_its_worker(
    client: AsyncClient, node: Node, tmp_path: Path, number: signal.Signals
) -> None:
    program = """
async def main():
    other = asyncio.create_task(asyncio.sleep(600))
    await worker.run()
    await asyncio.sleep(0.1)  # longer than a program may take that does not wait for its worker
    print("cleaned up")

os_signals.EXIT_GRACE_SECONDS = 0.01
asyncio.run(main())
print("end")
"""
    await enqueued(client, "a")
    assert await ended(tmp_path, node, program, number) == (0, "cleaned up\nend\n")


@pytest.mark.sweep
async def test_a_program_with_a_worker_beside_other_tasks_ends_at_sigterm(
    client: AsyncClient, node: Node, tmp_path: Path
) -> None:
    program = """
@worker.on_stop
def stopped() -> None:
    print("stopped", flush=True)

async def main():
    await asyncio.gather(worker.run(), asyncio.sleep(600))

os_signals.EXIT_GRACE_SECONDS = 0.01
asyncio.run(main())
"""
    await enqueued(client, "a")
    assert await ended(tmp_path, node, program, signal.SIGTERM) == (-signal.SIGTERM, "stopped\n")


def stopped_at(number: signal.Signals, *stops: Callable[[asyncio.Event], object]) -> None:
    """Raise the signal while workers with these functions run."""

    async def run(stop: Callable[[asyncio.Event], object]) -> None:
        stopped = asyncio.Event()
        with stopped_by_signals(lambda: stop(stopped)):
            await stopped.wait()

    async def program() -> None:
        async with asyncio.timeout(90), asyncio.TaskGroup() as workers:
            for stop in stops:
                workers.create_task(run(stop))
            await asyncio.sleep(0)
            signal.raise_signal(number)

    asyncio.run(program())


@pytest.mark.parametrize("number", os_signals.NUMBERS)
@pytest.mark.usefixtures("handlers")
def test_a_signal_stops_all_workers_and_the_program_gets_its_handlers_back(number: signal.Signals) -> None:
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    signal.signal(signal.SIGINT, signal.default_int_handler)
    stopped_at(number, asyncio.Event.set, asyncio.Event.set)
    assert [signal.getsignal(each) for each in os_signals.NUMBERS] == [signal.SIG_IGN, signal.default_int_handler]


@pytest.mark.usefixtures("handlers")
def test_a_handler_of_the_program_gets_the_signal_instead_of_the_worker() -> None:
    seen: list[int] = []

    def own(number: int, _frame: Any) -> None:
        seen.append(number)

    async def program() -> None:
        signal.signal(signal.SIGTERM, own)
        with stopped_by_signals(lambda: seen.append(-1)):
            signal.raise_signal(signal.SIGTERM)
            await asyncio.sleep(0)
        assert signal.getsignal(signal.SIGTERM) is own

    asyncio.run(program())
    assert seen == [signal.SIGTERM]


@pytest.mark.usefixtures("handlers")
def test_a_signal_has_its_usual_effect_after_a_server_has_put_the_handler_of_an_ended_worker_back() -> None:
    """Servers that begin after the worker and end later do so."""
    signal.signal(signal.SIGINT, signal.default_int_handler)
    servers: list[Any] = []

    async def program() -> None:
        with stopped_by_signals(lambda: None):
            servers.append(signal.signal(signal.SIGINT, signal.SIG_IGN))

    asyncio.run(program())
    signal.signal(signal.SIGINT, servers[0])
    with pytest.raises(KeyboardInterrupt):
        signal.raise_signal(signal.SIGINT)


@pytest.mark.usefixtures("handlers")
@pytest.mark.parametrize("number", os_signals.NUMBERS)
async def test_a_forwarded_copy_of_a_signal_is_ignored_and_a_second_signal_is_not(number, monkeypatch) -> None:
    stops = []
    with stopped_by_signals(lambda: stops.append(os_signals.monotonic())):
        for seconds in 100.0, 100.001, 100.25, 100.6:
            monkeypatch.setattr(os_signals, "monotonic", lambda seconds=seconds: seconds)
            signal.raise_signal(number)
            await asyncio.sleep(0)
    assert stops == [100.0, 100.6]
