"""Interfaces of the node and of client connections, as the API uses them, and the limits of requests."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from contextlib import AbstractAsyncContextManager, AbstractContextManager
from pathlib import Path
from typing import Literal, NamedTuple, Protocol

import msgspec
from aiohttp.web_request import BaseRequest

from raftq.queues.views.view import View
from raftq.replication.replica import Replica


class Limits(msgspec.Struct, frozen=True, kw_only=True):
    """Limits of requests and clients. A request over a limit gets a problem that names the limit."""

    #: Size of one message's body, as it is stored.
    body_bytes: int = 1024 * 1024
    #: Messages in one enqueue, and the size of its request.
    batch_messages: int = 1000
    batch_bytes: int = 8 * 1024 * 1024
    #: Size of any other request.
    request_bytes: int = 256 * 1024
    #: Messages in one lease, and receipts in one ack, nack, release, reject or extend.
    lease_messages: int = 1000
    #: How long a lease may wait for messages.
    wait_seconds: float = 60.0
    #: The target of a request, the value of one header, the number of headers, and all of them together.
    target_bytes: int = 8 * 1024
    field_bytes: int = 16 * 1024
    fields: int = 100
    head_bytes: int = 32 * 1024
    #: How long the head of a request may take to arrive, from its first byte or from the start of the connection.
    head_seconds: float = 10.0
    #: How long the body may take to arrive.
    read_seconds: float = 60.0
    #: How long a client may read nothing while an answer waits for it.
    write_seconds: float = 60.0
    #: How long the rest of a refused body is read, so that the client gets the answer.
    linger_seconds: float = 2.0
    #: How long a connection may be idle.
    keepalive_seconds: float = 300.0
    #: Small requests in work at once. A large request counts for several.
    requests: int = 320
    #: Bytes of large requests that are arriving, and of large answers that clients have not read.
    held_bytes: int = 256 * 1024 * 1024
    #: Open connections, and those of one address (0: no limit).
    connections: int = 20_000
    connections_per_client: int = 0
    #: Leases that wait for messages at once.
    waits: int = 10_000
    #: Open WebSockets.
    streams: int = 2_000


class NodeMetric(NamedTuple):
    """A metric that the node adds to `/metrics`."""

    name: str
    help: str
    kind: Literal["counter", "gauge"]
    value: float


class BackupRefused(Exception):
    """No backup can be made now. The text says why, and what to do."""


class Backup(Protocol):
    """A snapshot of a node's tables, in a file that exists until the backup ends."""

    #: Index of the last entry in the backup.
    @property
    def index(self) -> int: ...

    @property
    def cluster_id(self) -> str: ...

    @property
    def size_bytes(self) -> int: ...

    async def read(self) -> bytes:
        """Return the next piece, or nothing after the last."""
        ...


class Node(Protocol):
    """`node/` implements it. The tests of the API have a small implementation of their own."""

    @property
    def replica(self) -> Replica[View]: ...

    @property
    def limits(self) -> Limits: ...

    @property
    def version(self) -> str: ...

    @property
    def stopping(self) -> bool:
        """The node refuses new requests with 503, and answers those in flight."""
        ...

    @property
    def tokens_required(self) -> bool:
        """Every request needs a token. This never changes while the node runs."""
        ...

    @property
    def aws_key(self) -> bytes | None:
        """Makes the secret keys with which AWS clients sign. None: the cluster has no secret."""
        ...

    @property
    def api_url(self) -> str:
        """The URLs at which clients reach this node, separated by commas."""
        ...

    @property
    def folder(self) -> Path | None:
        """The data folder, for files that only help people. None: what they would keep is lost when the process
        ends."""
        ...

    def leads(self) -> bool:
        """Return whether this node believes that it leads, so that it need not decode requests for the leader. It may
        be wrong: the replica decides."""
        ...

    def leader_url(self, host: str | None = None) -> str | None:
        """Return the API URL of the leader without a final slash, or None when no leader is known.

        host: `Host` header of a client. The URL is then one that the client can reach (`api.request.advertised`)."""
        ...

    def backup(self) -> AbstractAsyncContextManager[Backup]:
        """Make a backup of everything that this node has applied. Its file is deleted at the end of the block. Raises
        BackupRefused."""
        ...

    def fail(self, error: Exception) -> None:
        """End the node: its data is damaged."""
        ...

    def measures(self) -> Iterable[NodeMetric]:
        """Return the node's own metrics. Called for each request of `/metrics`."""
        ...


class ClientConnection(Protocol):
    """The HTTP connection that a request came on, as the code that answers the request sees it."""

    #: Address of the client, or its network.
    address: str
    #: The client that the request counts for: the id of its token, or its address.
    client: str
    #: The node has too many connections: this one gets answers to health checks only.
    over_limit: bool
    #: Called once, when the WebSocket frames that are arriving take too much memory.
    on_memory_limit: Callable[[], None] | None
    #: None once the client has left.
    transport: asyncio.Transport | None

    def begin_request(self, request: BaseRequest) -> None:
        """The head of a request has arrived at aiohttp. Raises Problem 400, 414 and 431."""
        ...

    async def write(self, data: bytes) -> None:
        """Send, and return once the client has read nearly everything. Raises ConnectionResetError."""
        ...

    def end_request(self) -> None:
        """The answer of the request is on its way."""
        ...

    def upgrade(self) -> None:
        """The connection has become a WebSocket."""
        ...

    def release_frame_bytes(self) -> None:
        """The last WebSocket frame was taken in: its bytes do not count any more."""
        ...

    def holding_bytes(self, size: int) -> AbstractContextManager[None]:
        """Count an answer of `size` bytes as held for the client within the block."""
        ...

    def on_disconnect(self, callback: Callable[[], object]) -> AbstractContextManager[None]:
        """Call `gone` when the client closes the connection within the block."""
        ...


class ClientProtocol(Protocol):
    """The type of `request.protocol`."""

    connection: ClientConnection
