import time
from collections.abc import AsyncIterator, Callable
from contextlib import nullcontext
from typing import Any

import pytest

from raftq.cli.backups import restore_queue
from raftq.cli.backups.provenance import Provenance
from raftq.client.client import AsyncClient
from raftq.client.models import NewMessage
from raftq.queues import message_format
from raftq.queues.features.queue_export import QueueCopy
from raftq.queues.machine import Machine
from raftq.storage.memory_transaction import MemoryTxn
from tests.cli.conftest import Ended, Raftq
from tests.storage.helpers import MADE

JOBS = "default/jobs"
#: Lends its header to the tables that a test has built.
BACKUP = str(MADE[-1] / "backup.raftq")
PROVENANCE = Provenance("backup", "c1", 0, JOBS)


class Scene:
    """A cluster with a client, and a backup of it."""

    def __init__(self, raftq: Raftq, client: AsyncClient, monkeypatch: pytest.MonkeyPatch) -> None:
        self._raftq, self.client, self._monkeypatch = raftq, client, monkeypatch
        self.apply: Callable[[Any], Any] = raftq.node.replica.apply

    def back_up(self) -> None:
        tables = MemoryTxn()
        for key, value in self._raftq.node.replica.machine._state.txn.scan(b"\0", b"\xff"):
            tables.put(key, value)
        self._monkeypatch.setattr(restore_queue, "open_backup", lambda _file: nullcontext(Machine(tables).view()))

    async def lose(self) -> None:
        """Make a backup, then delete the queue."""
        self.back_up()
        await self.client.delete_queue("jobs")

    async def run(self, *arguments: str) -> Ended:
        return await self._raftq("restore", BACKUP, "--queue", "jobs", *arguments)

    async def restore(self, *arguments: str) -> dict[str, Any]:
        """Return the details of each kind that is left out, or else its count. Without the kinds of every restore."""
        ended = await self.run("--json", *arguments)
        assert ended.code == 0, ended
        found = {kind: one["details"] or one["count"] for kind, one in ended.json["left_out"].items()}
        return {kind: value for kind, value in found.items() if kind not in ("identity", "counters")}

    def copy(self, key: str = JOBS) -> QueueCopy:
        found = self._raftq.node.replica.stale().copy(key, self._raftq.node.replica.clock_ms)
        assert found is not None
        return found

    def bodies(self) -> list[bytes]:
        return [message_format.unpack_message(one.message.data).body for one in self.copy().messages]

    async def enqueue(self, *messages: NewMessage) -> list[str]:
        return [one.id for one in (await self.client.enqueue("jobs", messages)).messages]


def as_command_of_0_10(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let restores send no identities, as the command of 0.10.0 did."""
    begin = AsyncClient.begin_restore
    monkeypatch.setattr(AsyncClient, "begin_restore", lambda *arguments, again, **_: begin(*arguments, again=again))


@pytest.fixture
async def scene(raftq: Raftq, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Scene]:
    now = 1_800_000_000.0
    monkeypatch.setattr(time, "time", lambda: now)
    monkeypatch.setattr(time, "time_ns", lambda: int(now) * 10**9)
    raftq.node.replica.clock_ms = int(now) * 1000
    async with AsyncClient(raftq.node.url) as client:
        yield Scene(raftq, client, monkeypatch)
