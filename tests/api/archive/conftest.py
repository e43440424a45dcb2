"""A cluster of in-process nodes with real archives: each node applies the first node's log to its own tables."""

from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from raftq.node.archive.archive import FOLDER, Archive
from raftq.node.archive.store import Budget
from raftq.queues.commands import VERSION_MAX, Expire
from raftq.queues.replicated_machine import QueueMachine
from raftq.replication.commands import SetVersion
from raftq.replication.replica import Committed, PeerStatus
from raftq.replication.state_machine import DetailedReply, Meta
from raftq.storage.memory_transaction import MemoryTxn
from tests.api.conftest import Client, Serve

BUDGET = Budget(86_400, 1 << 30, 1 << 30, 1 << 20, 1 << 30)


class Member:
    def __init__(self, client: Client, folder: Path, budget: Budget) -> None:
        self.client, self.folder, self.budget, self.free_bytes = client, folder, budget, 1 << 40
        self.tables = MemoryTxn()
        self.is_down = False
        self._open()

    def _open(self) -> None:
        self.folder.mkdir(parents=True, exist_ok=True)
        replica = self.client.replica
        self.archive = Archive(self.folder, self.budget, lambda: self.free_bytes, lambda: replica.clock_ms / 1000)
        self.client.node.api.shared.archive = self.archive
        self.machine = replica.machine = QueueMachine(self.tables, archive=self.archive)

    def apply(self, meta: Meta, command: Any) -> Any:
        self.client.replica.index, self.client.replica.clock_ms = meta.index, meta.wall_ms
        reply = self.machine.apply(meta, command, asked=True)
        self.machine.end_entry(meta)
        return reply

    def copy_of_tables(self) -> MemoryTxn:
        copy = MemoryTxn()
        for key, value in self.tables.values.items():
            copy.put(key, value)
        return copy

    async def restart(self, tables: MemoryTxn | None = None) -> None:
        """Start again over the archive's files, and over these tables, as after a snapshot or from a checkpoint."""
        await self.archive.close()
        self.tables = self.tables if tables is None else tables
        self.is_down = False
        self._open()

    def files(self, stream: str = "finished") -> list[Path]:
        return sorted((self.folder / FOLDER).glob(f"{stream}-*.archive"))

    def content(self) -> bytes:
        return b"".join(path.read_bytes() for path in self.folder.rglob("*") if path.is_file())


class Cluster:
    def __init__(self, serve: Serve, folder: Path) -> None:
        self._serve, self._folder = serve, folder
        self.members: list[Member] = []
        self.log: list[tuple[Meta, Any]] = []

    @property
    def client(self) -> Client:
        return self.members[0].client

    async def start(self, size: int = 1, budget: Budget = BUDGET) -> Client:
        self.members = [Member(await self._serve(), self._folder / f"n{number}", budget) for number in range(size)]
        for member in self.members:
            replica = member.client.replica
            replica.members = [
                PeerStatus(str(number), "", "", "follower", True, True, 0, 0, "0")
                for number, other in enumerate(self.members)
                if other is not member
            ]
            replica.call_peer = self._call_peer  # type: ignore[method-assign]
        self.client.replica.apply = self.apply  # type: ignore[method-assign]
        self.apply(SetVersion(VERSION_MAX))
        return self.client

    async def _call_peer(self, node: str, name: str, data: bytes, _seconds: float) -> bytes:
        return await self.members[int(node)].client.node.api.on_peer_request(name, data)

    def apply(self, command: Any) -> Committed:
        """Apply the command on all nodes that are up, 1 ms after the previous command."""
        replica = self.client.replica
        meta = Meta(replica.index + 1, 0, 1, replica.clock_ms + 1, replica.clock_ms + 1)
        self.log.append((meta, command))
        reply, *_ = [member.apply(meta, command) for member in self.members if not member.is_down]
        reply, details = (reply.reply, reply.details) if isinstance(reply, DetailedReply) else (reply, None)
        return Committed(meta.index, 0, reply, details, meta.wall_ms, 0)

    def expire(self, limit: int = 1000) -> None:
        while self.apply(Expire(limit)).reply.more:
            pass

    async def run_jobs(self, *bodies: Any, queue: str = "jobs") -> list[str]:
        ids = await self.client.enqueue(*bodies, queue=queue)
        await self.settle("ack", await self.client.lease(queue, max=len(bodies)), queue)
        return ids

    async def settle(self, how: str, messages: list[Any], queue: str = "jobs", **fields: Any) -> None:
        receipts = [message["receipt"] for message in messages]
        assert (await self.client("POST", f"/v1/queues/{queue}/{how}", {"receipts": receipts, **fields})).status == 200

    async def page(self, query: str = "", node: int = 0, queue: str = "jobs") -> Any:
        reply = await self.members[node].client("GET", f"/v1/queues/{queue}/archive/messages?{query}")
        assert reply.status == 200, reply
        return reply.json

    async def messages(self, query: str = "", node: int = 0, queue: str = "jobs") -> list[Any]:
        """Return the messages of all pages."""
        page = await self.page(query, node, queue)
        found = list(page["messages"])
        while page["cursor"] is not None:
            page = await self.page(f"{query}&cursor={page['cursor']}".lstrip("&"), node, queue)
            found += page["messages"]
        return found

    async def bodies(self, query: str = "", node: int = 0, queue: str = "jobs") -> list[Any]:
        return [message["body"] for message in await self.messages(query, node, queue)]

    async def flush(self) -> None:
        for member in self.members:
            await member.archive.coverage()


@pytest.fixture
async def cluster(serve: Serve, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Cluster]:
    for name in ("_QUERY_WAIT_SECONDS", "_CLOSE_WAIT_SECONDS"):  # a slow disk must not look like a gap
        monkeypatch.setattr(f"raftq.node.archive.archive.{name}", 120.0)
    cluster = Cluster(serve, tmp_path)
    yield cluster
    for member in cluster.members:
        await member.archive.close()
