"""The programs of the workload `ledgers`: real workers that declare `strict_order` for an unprepared queue.

A producer creates the queue with a backlog. Release 1 of the worker declares nothing, and keeps the order by running
one job at a time. Release 2 declares the order, and waits until release 1 has stopped. While the queue adopts its
backlog, the leader is killed, and release 3 replaces release 2. `checkers/ledgers.py` judges the recorded operations.
"""

import asyncio
import itertools
import random
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import Any, Final

from raftq.chaos.checkers.ledgers import DEPLOYED
from raftq.chaos.clusters.cluster import Cluster
from raftq.chaos.history import Writer
from raftq.chaos.programs import Programs
from raftq.client.client import AsyncClient
from raftq.client.consuming.delivery import Delivery
from raftq.client.errors import RaftqError
from raftq.client.models import Causes, NewMessage
from raftq.worker.worker import Worker

_ACCOUNTS: Final = 1_000
_ENTRIES_PER_ACCOUNT: Final = 5
_ACCOUNTS_PER_REQUEST: Final = 100
#: The backlog also has this group, which never runs. It makes the adoption long enough to outlast an election.
_BALLAST_GROUP: Final = "ballast"
_BALLAST_MESSAGES: Final = 40_000
_BALLAST_PER_REQUEST: Final = 1_000
_DECLARING: Final[dict[str, Any]] = {"strict_order": True, "concurrency": 50, "lease_seconds": 3.0}
_RETRIED_SHARE: Final = 0.01
_PRODUCER_PAUSE_SECONDS: Final = 0.02
_POLL_SECONDS: Final = 0.005
#: The deployment continues after this time, even if the cluster has not reached the state that it waits for.
_STAGE_SECONDS: Final = 30.0


class LedgerDeployment(Programs):
    def __init__(
        self,
        cluster: Cluster,
        history: Writer,
        ids: itertools.count[int],
        is_stopping: Callable[[], bool],
        *,
        seed: int,
        kill_leader: Callable[[], Awaitable[None]],
    ) -> None:
        super().__init__(cluster, history, ids, is_stopping)
        self._rng = random.Random(f"{seed}/{DEPLOYED}")
        self._kill_leader = kill_leader
        #: Set when other faults may begin. Release 1 would lose its order under them.
        self.is_deployed = asyncio.Event()
        self._entry_counts = Counter[int]()
        self._is_first_release_busy = asyncio.Event()
        self._may_first_release_finish = asyncio.Event()
        self._has_ordered_job = False

    async def run(self, drain_seconds: float) -> None:
        try:
            async with self._client() as client, asyncio.TaskGroup() as group:
                await self._produce_backlog(client)
                producer = group.create_task(self._keep_producing(client))
                worker = await self._deploy(client, group)
                self.is_deployed.set()

                await producer
                await self._drain(client, drain_seconds)
                worker.stop()
        finally:
            self.is_deployed.set()

    async def _drain(self, client: AsyncClient, seconds: float) -> None:
        """Wait until only the ballast is left, and purge it. An entry that was purged with it would count as lost."""
        with suppress(RaftqError, TimeoutError):
            async with asyncio.timeout(seconds):
                while True:
                    stats = await client.stats(DEPLOYED)
                    if stats["ready"] + stats["leased"] + stats["delayed"] <= _BALLAST_MESSAGES:
                        break
                    await asyncio.sleep(_PRODUCER_PAUSE_SECONDS)

            await client.purge_queue(DEPLOYED)
            await self._wait_until_empty(client, DEPLOYED, seconds)

    async def _deploy(self, client: AsyncClient, group: asyncio.TaskGroup) -> Worker:
        """Return the worker of the last release."""

        def start(name: str, handle: Callable[[str, Delivery], Awaitable[None]], **options: Any) -> Worker:
            worker = Worker(client, name=name)

            @worker.handler(DEPLOYED, **options)
            async def post(message: Delivery) -> None:
                await handle(name, message)

            group.create_task(worker.run(signals=False))
            return worker

        if self._cluster.old_version_nodes:  # the adoption begins when the nemeses have upgraded all nodes
            return start("release-2", self._post, **_DECLARING)

        first = start("release-1", self._post_slowly, concurrency=1)
        with suppress(TimeoutError):
            await asyncio.wait_for(self._is_first_release_busy.wait(), _STAGE_SECONDS)
        second = start("release-2", self._post, **_DECLARING)
        await self._wait_for_cause(client, "waiting-worker")

        term = (await client.cluster(of_leader=True)).term
        first.stop()
        self._may_first_release_finish.set()
        await self._wait_for_cause(client, "adoption")

        third = start("release-3", self._post, max_leased=40, **_DECLARING)
        second.stop()
        await asyncio.gather(self._kill_leader(), self._record_adoption(client, term))
        return third

    async def _record_adoption(self, client: AsyncClient, term: int) -> None:
        """Record whether a leader of a later term than `term` continues the adoption."""
        with suppress(RaftqError, TimeoutError):
            async with asyncio.timeout(_STAGE_SECONDS):
                while not self._has_ordered_job and (await client.cluster(of_leader=True)).term == term:
                    await asyncio.sleep(_POLL_SECONDS)
        if await self._wait_for_cause(client, "adoption"):
            await self._record("deployer", "continued-adoption", DEPLOYED, asyncio.sleep(0))

    async def _wait_for_cause(self, client: AsyncClient, kind: str) -> bool:
        """Return whether `raftq why` has reported the cause, before a declaring worker has got a job."""
        with suppress(TimeoutError):
            async with asyncio.timeout(_STAGE_SECONDS):
                while not self._has_ordered_job:
                    with suppress(RaftqError):
                        response = await client.read(f"/v1/queues/{DEPLOYED}/causes", Causes)
                        if any(cause.type == kind for cause in response.causes):
                            return True
                    await asyncio.sleep(_POLL_SECONDS)
        return False

    async def _post_slowly(self, worker: str, message: Delivery) -> None:
        self._is_first_release_busy.set()
        await self._record(worker, "job", DEPLOYED, self._may_first_release_finish.wait(), key=message.body)

    async def _post(self, worker: str, message: Delivery) -> None:
        self._has_ordered_job = True
        if message.group == _BALLAST_GROUP:
            await message.nack(delay_seconds=86_400)  # which holds back its whole group
            return

        fails = self._rng.random() < _RETRIED_SHARE
        work = asyncio.sleep(self._rng.uniform(0, 0.01))
        await self._record(worker, "failed-job" if fails else "job", DEPLOYED, work, key=message.body)
        if fails:
            await message.nack(delay_seconds=0.05)

    async def _produce_backlog(self, client: AsyncClient) -> None:
        """The entries of an account are neighbours, so a queue without the order would run them at the same time."""
        for accounts in itertools.batched(range(_ACCOUNTS), _ACCOUNTS_PER_REQUEST, strict=True):
            await self._enqueue(client, [account for account in accounts for _ in range(_ENTRIES_PER_ACCOUNT)])
            if accounts[0] == _ACCOUNTS // 2:  # so each leader adopts some of the entries
                for _ in range(_BALLAST_MESSAGES // _BALLAST_PER_REQUEST):
                    await client.enqueue(DEPLOYED, [NewMessage(body="", group=_BALLAST_GROUP)] * _BALLAST_PER_REQUEST)

    async def _keep_producing(self, client: AsyncClient) -> None:
        """These entries also arrive during the adoption, and must wait for the backlog of their accounts."""
        while not self._is_stopping():
            await self._enqueue(client, [self._rng.randrange(_ACCOUNTS)] * 2)
            await asyncio.sleep(_PRODUCER_PAUSE_SECONDS)

    async def _enqueue(self, client: AsyncClient, accounts: Sequence[int]) -> None:
        messages = []
        for account in accounts:
            self._entry_counts[account] += 1
            messages.append(NewMessage(body=f"{account}/{self._entry_counts[account]}", group=str(account)))

        keys = [message.body for message in messages]
        await self._record("bookkeeper", "submit", DEPLOYED, client.enqueue(DEPLOYED, messages), keys=keys)
