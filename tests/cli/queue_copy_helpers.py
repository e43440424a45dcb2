import time
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import nullcontext
from typing import Any

import msgspec
import pytest

from raftq.api.repairs.page_sender import Outgoing, PageSender
from raftq.api.repairs.queue_copy import message_fields
from raftq.api.routes.messages.copies import CopyResult
from raftq.cli.backups import restore_queue
from raftq.cli.backups.provenance import Provenance
from raftq.client.client import AsyncClient
from raftq.client.errors import Refused
from raftq.client.models import NewMessage
from raftq.queues import message_format
from raftq.queues.features.copy_records import KEEP_MS
from raftq.queues.features.queue_export import MessageCopy, QueueCopy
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


class _UnidentifiedPages:
    """Sends copies without identities, under request ids that are derived from the position of each page."""

    def __init__(self, client, target, source_name, report, restore_id, _provenance, kind) -> None:
        self._client = client
        self._source_name = source_name
        self._report = report
        self._restore_id = restore_id
        self._suffix = target.state.suffix
        self._kept_keys = target.kept_keys._replace(plain_dedup_ids=kind == "stranded")
        self._position = 0

    def fields(self, copy: MessageCopy) -> dict[str, Any]:
        return message_fields(copy, time.time() * 1000, self._kept_keys)

    async def send(self, outgoing: Sequence[Outgoing | None]) -> None:
        request_id = f"{self._restore_id}-{self._position}-{self._suffix}"
        self._position += len(outgoing)
        await PageSender(self._enqueue, Refused, self._report).send(outgoing, request_id)

    async def finish(self) -> None:
        """Such a restore has never reported its end."""

    async def _enqueue(self, queue: str, copies: list[dict[str, Any]], request_id: str) -> list[CopyResult]:
        results = await self._client.enqueue_copies(
            queue, copies, source=self._source_name, request_id=request_id, request_seconds=KEEP_MS / 1000
        )
        return msgspec.convert(results, list[CopyResult])


def restore_without_identities(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let restores store what releases up to 0.18.0 could: a run without a salt, and copies without identities."""
    begin = AsyncClient.begin_restore

    async def begin_with_salt(*arguments: Any, **options: Any) -> dict[str, Any]:
        return await begin(*arguments, **options) | {"salt": ""}

    monkeypatch.setattr("raftq.api.repairs.restores._Beginning._choose_salt", lambda *_: None)
    monkeypatch.setattr(AsyncClient, "begin_restore", begin_with_salt)
    monkeypatch.setattr("raftq.cli.backups.queue_copy.IdentifiedPages", _UnidentifiedPages)


@pytest.fixture
async def scene(raftq: Raftq, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Scene]:
    now = 1_800_000_000.0
    monkeypatch.setattr(time, "time", lambda: now)
    monkeypatch.setattr(time, "time_ns", lambda: int(now) * 10**9)
    raftq.node.replica.clock_ms = int(now) * 1000
    async with AsyncClient(raftq.node.url) as client:
        yield Scene(raftq, client, monkeypatch)
