from collections import defaultdict
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from raftq.replication.halts import promises
from raftq.replication.raft_replica import RaftReplica
from raftq.replication.replica import HaltSummary, OutcomeUnknown
from tests.replication.halts.faulty_machine import Defects, FaultyMachine, Put
from tests.replication.replicas import Replicas
from tests.support.waiting import until

BAD = "secret body"


class Cluster(Replicas):
    def __init__(self, folder: Path, size: int, **settings: Any) -> None:
        super().__init__(folder, size, **settings)
        self.defects: defaultdict[str, Defects] = defaultdict(Defects)

    def machine(self, name: str, _version_max: int) -> Callable[..., Any]:
        return partial(FaultyMachine, self.defects[name])

    def plant(self, *names: str, method: str = "apply", error: type[Exception] = KeyError, times: int = -1) -> None:
        """Make `method` raise for the value `BAD`, on these nodes or on all."""
        for name in names or self.voters:
            left = [times]

            def check(called: str, command: Any, left: list[int] = left) -> None:
                if called == method and getattr(command, "value", BAD) == BAD and left[0]:
                    left[0] -= 1
                    raise error(BAD)

            self.defects[name].check = check

    def fix(self, *names: str) -> None:
        self.plant(*names, times=0)

    async def fail(self, owner: str = "jobs", at: str = "n1") -> None:
        with pytest.raises(OutcomeUnknown):
            await self.running[at].propose(Put(owner, BAD))

    async def halted(self, *names: str) -> HaltSummary:
        """Wait until the first node knows that all these nodes have promised, and return its summary."""
        status = self.running[names[0]].status
        await until(lambda: {halt.node for halt in status().halts if halt.promised} >= set(names))
        summary = status().halt
        assert summary is not None
        return summary

    async def agree_on(self, *values: str) -> None:
        def agree() -> bool:
            assert not self.fatal, self.fatal
            return all(
                node._applier.has_tables
                and node.status().ready
                and not node.status().halts
                and node.stale() == [*values]
                for node in self.running.values()
            )

        await until(agree)

    async def restart(self, name: str) -> RaftReplica[Any]:
        await self.kill(name)
        return await self.start(name)


@asynccontextmanager
async def cluster_in(folder: Path, size: int = 3, **settings: Any) -> AsyncIterator[Cluster]:
    """Yield a cluster that n1 leads, and whose nodes have applied the value "first"."""
    cluster = Cluster(folder, size, members_pause=0.02, **settings)
    try:
        for name in cluster.voters:
            await cluster.start(name)
        await cluster.elect("n1")
        await (await cluster.leader()).propose(Put("other", "first"))
        await cluster.agree_on("first")
        yield cluster
    finally:
        for name in list(cluster.running):
            await cluster.kill(name)


def voided(node: RaftReplica[Any]) -> list[range]:
    journal = node._raft.journal
    log = promises.read_entries(journal, journal.first_index + 1, journal.last_index)
    return promises.voided_ranges((index, entry) for entry, index, _ in log)
