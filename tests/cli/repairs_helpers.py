import time
from collections.abc import AsyncIterator
from contextlib import nullcontext
from typing import Any

import pytest
from structlog.testing import capture_logs

from raftq import AsyncClient, NewMessage
from raftq.api.trackers.member_reports import MemberReport
from raftq.cli.backups import restore_queue, stranded_messages
from raftq.client.connection.http.loop_lag import LoopLag
from raftq.queues import versions
from raftq.queues.features.queue_export import QueueCopy
from raftq.queues.machine import Machine
from tests.api.archive.conftest import Cluster
from tests.cli.conftest import Ended, Raftq
from tests.cli.restore_queue_helpers import BACKUP
from tests.cli.stranded_messages_helpers import recovery

#: Tool -> its command, and the queue that it fills.
TOOLS = {
    "move": ("move jobs --to new", "new"),
    "undo of a deletion": ("queues undelete jobs --yes", "jobs"),
    "undo of a purge": ("queues undelete jobs --yes", "jobs"),
    "restore": ("restore BACKUP --queue jobs --add", "jobs"),
    "restore --stranded": ("restore BACKUP --stranded", "jobs"),
}


class Site:
    """A node with an archive, whose queue `jobs` gets repaired."""

    def __init__(self, nodes: Cluster, raftq: Raftq, client: AsyncClient, monkeypatch: pytest.MonkeyPatch) -> None:
        self.cluster, self.raftq, self.client, self._monkeypatch = nodes, raftq, client, monkeypatch
        self.replica = nodes.client.replica
        self.lose_standby()

    def lose_standby(self) -> None:
        """From now on, changes are stranded."""
        recovered = recovery(self.replica.clock_ms, self.replica.clock_ms + 2000)
        self.raftq.node.api.shared.members.own = lambda: MemberReport(recoveries=[recovered])

    def back_up(self) -> None:
        tables = self.cluster.members[0].copy_of_tables()
        for module in restore_queue, stranded_messages:
            self._monkeypatch.setattr(module, "open_backup", lambda _file: nullcontext(Machine(tables).view()))

    async def cause_need_for(self, tool: str) -> None:
        self.back_up()
        if tool != "move":
            await (self.client.purge_queue if tool == "undo of a purge" else self.client.delete_queue)("jobs")
            self.cluster.expire()

    async def repair(self, tool: str, *options: str) -> Ended:
        return await self.raftq(
            *[str(BACKUP) if word == "BACKUP" else word for word in TOOLS[tool][0].split()], *options
        )

    def copy(self, queue: str) -> QueueCopy:
        return self.replica.stale().copy(f"default/{queue}", self.replica.clock_ms)

    async def send(self, queue: str = "jobs", **fields: Any) -> str:
        return (await self.client.enqueue(queue, [NewMessage(body=1, **fields)])).messages[0].id

    async def lease(self, **fields: Any) -> list[str]:
        await self.send(**fields)
        return [message.receipt for message in await self.client.lease("jobs")]


@pytest.fixture
def before_purged_chains(monkeypatch):
    """Start `site` at the last machine version whose purges send all error callbacks."""
    monkeypatch.setattr("tests.api.archive.conftest.VERSION_MAX", versions.PURGED_CHAINS - 1)


@pytest.fixture
async def site(cluster, tmp_path, monkeypatch) -> AsyncIterator[Site]:
    # If this process stalls until an attempt times out, a command reports a later refusal as an unknown outcome.
    monkeypatch.setattr(LoopLag, "allowance_seconds", lambda _self: 600.0)
    with capture_logs():
        node = (await cluster.start()).node
        node.replica.clock_ms = 1_800_000_000_000
        monkeypatch.setattr(time, "time", lambda: node.replica.clock_ms / 1000)
        monkeypatch.setattr(time, "time_ns", lambda: node.replica.clock_ms * 10**6)
        async with AsyncClient(node.url) as client:
            yield Site(cluster, Raftq(node, tmp_path), client, monkeypatch)
