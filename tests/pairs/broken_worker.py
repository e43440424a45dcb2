"""The row `broken worker`: one job fails in a second worker, which must learn that it has succeeded elsewhere."""

import asyncio
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from typing import TYPE_CHECKING, Any
from unittest import mock

from raftq.node.local.polling import wait_until
from raftq.worker.failures import standing_back, streak
from tests.pairs.program import Program
from tests.pairs.services import WAIT_SECONDS

if TYPE_CHECKING:
    from tests.pairs.scenario import Scenario

#: The broken worker shares the scenario's token, codec, kinds and bodies.
_OWN_ROWS = {"handler": "ack with lease", "lifespan": "none", "checkpoint": "none", "state": "none", "log": "none"}


def prove_a_worker_broken(scenario: Scenario, queue: str) -> None:
    if not scenario.depth(queue):
        return

    folder = scenario.folder / "broken"
    folder.mkdir()
    arguments = scenario.url, scenario.token, scenario.rows | _OWN_ROWS, scenario.name, str(folder)
    broken = Program(*arguments, scenario.body_bytes)
    broken.set_mode("fail")

    with ExitStack() as stack:
        stack.enter_context(mock.patch.object(streak, "JOBS_MIN", 1))
        stack.enter_context(mock.patch.object(standing_back, "LOOK_SECONDS_MIN", 0.02))
        scenario.work(before_start=lambda: stack.enter_context(_after_one_failure(broken, queue)))
        wait_until(lambda: _stands_back(broken), WAIT_SECONDS, "the broken worker stands back")


def _stands_back(broken: Program) -> bool:
    queues = list(broken.worker.counts.standing_back.queues.values())
    return any(each.stands_back(time.monotonic()) for queue in queues for each in list(queue.streaks.values()))


@contextmanager
def _after_one_failure(broken: Program, queue: str) -> Iterator[None]:
    """Run the worker, which gets only one message. The block begins when the worker has seen that job alive."""
    client, leased = broken.clients[1], []
    real_lease = client.lease

    async def lease_once(*arguments: Any, **options: Any) -> list[Any]:
        if leased:
            await asyncio.sleep(0.05)
            return []
        leased.extend(await real_lease(*arguments, **options | {"max": 1}))
        return list(leased)

    async def run() -> None:
        async with broken.clients[0], client:
            await broken.worker.run(signals=False, queues=[queue])

    with (
        mock.patch.object(client, "lease", lease_once),
        mock.patch.object(streak.Streak, "on_look", autospec=True, side_effect=streak.Streak.on_look) as on_look,
        ThreadPoolExecutor() as threads,
    ):
        running = threads.submit(asyncio.run, run())
        try:
            wait_until(lambda: on_look.called or running.done(), WAIT_SECONDS, "the broken worker reads its failed job")
            yield
        finally:
            broken.worker.stop()
            running.result()
