"""The interfaces through which the API uses its node and its client connections, and the limits on requests."""

import asyncio
from collections.abc import Callable, Iterable, Sequence
from contextlib import AbstractAsyncContextManager, AbstractContextManager
from pathlib import Path
from typing import Literal, NamedTuple, Protocol

import msgspec
from aiohttp.web_request import BaseRequest

from raftq.queues.archive.queries import Query, Result, Span
from raftq.queues.archive.records import Cleared, Leftover, Messages
from raftq.queues.features.queue_export import QueueCopy
from raftq.queues.views.view import View
from raftq.replication.replica import Replica


class Limits(msgspec.Struct, frozen=True, kw_only=True):
    """Limits on requests and clients. A request that exceeds a limit gets an error response that names the limit."""

    #: Maximum size of one message body, before compression.
    body_bytes: int = 1024 * 1024
    #: Whether this node compresses the large bodies that it receives.
    compress_bodies: bool = True
    #: Maximum number of messages in one bulk enqueue, and maximum size of such a request.
    batch_messages: int = 1000
    batch_bytes: int = 8 * 1024 * 1024
    #: Maximum body size of requests other than the bulk requests that `batch_bytes` limits.
    request_bytes: int = 256 * 1024
    #: Maximum number of messages in one lease, and of receipts in one ack, nack, release, reject or extend.
    lease_messages: int = 1000
    #: Maximum time that a long poll may wait for messages.
    wait_seconds: float = 60.0
    #: Maximum size of the request target (path and query) and of one header value, maximum number of headers, and
    #: maximum size of the whole request head.
    target_bytes: int = 8 * 1024
    field_bytes: int = 16 * 1024
    fields: int = 100
    head_bytes: int = 32 * 1024
    #: Timeout for receiving a request head, counted from its first byte or from the start of the connection.
    head_seconds: float = 10.0
    #: Timeout for receiving a request body.
    read_seconds: float = 60.0
    #: Write timeout: how long a client may read nothing while a response is pending.
    write_seconds: float = 60.0
    #: How long the node waits for more of the body of a refused request, so that the client still gets the response.
    linger_seconds: float = 2.0
    #: Idle timeout of a keep-alive connection.
    keepalive_seconds: float = 300.0
    #: Maximum number of requests in flight. A request with a large body counts as several, in proportion to its size.
    requests: int = 320
    #: Memory budget for large requests that are arriving, and for large responses that clients have not read yet.
    held_bytes: int = 256 * 1024 * 1024
    #: Maximum number of open connections in total, and from one client address (0: no limit).
    connections: int = 20_000
    connections_per_client: int = 0
    #: Maximum number of concurrent long polls.
    waits: int = 10_000
    #: Maximum number of open WebSockets.
    streams: int = 2_000


class NodeMetric(NamedTuple):
    """A metric that the node adds to `/metrics`."""

    name: str
    help: str
    kind: Literal["counter", "gauge"]
    value: float


#: "single" outside a rotation of the cluster secret. "added": a node accepts the new secret, and uses the old one.
#: "switched": it uses the new secret, and still accepts the old one.
SecretStage = Literal["single", "added", "switched"]


class SecretState(NamedTuple):
    """What the API knows of the cluster secrets that the node has loaded."""

    stage: SecretStage
    #: Fingerprint of each accepted secret -> the key from which the secret access keys of AWS clients are derived. The
    #: secret in use comes first.
    aws_keys: dict[str, bytes]
    #: Why the node has not loaded the current content of its secret file. Empty if it has.
    problem: str = ""

    @property
    def aws_key(self) -> bytes:
        """The key from which newly issued AWS keys are derived."""
        return next(iter(self.aws_keys.values()))

    @property
    def old_fingerprint(self) -> str | None:
        """The fingerprint of the secret that the rotation retires. None outside a rotation."""
        if self.stage == "single":
            return None
        position = 0 if self.stage == "added" else 1
        return list(self.aws_keys)[position]


class BackupRefused(Exception):
    """No backup can be made now. The message says why, and what to do."""


class Backup(Protocol):
    """A snapshot of a node's tables, which is read once from start to end."""

    #: Index of the last log entry that the backup includes.
    @property
    def index(self) -> int: ...

    @property
    def cluster_id(self) -> str: ...

    @property
    def size_bytes(self) -> int | None:
        """None for a streamed backup."""
        ...

    async def read(self) -> bytes:
        """Return the next chunk of the file, or empty bytes at its end."""
        ...


class ArchiveUsage(NamedTuple):
    """The sizes and budgets of a node's archive files: with finished messages, and with purges."""

    bytes: int
    bytes_max: int
    purge_bytes: int
    purge_bytes_max: int
    #: Queue key -> (messages, bytes).
    queues: dict[str, tuple[int, int]]


class Archive(Protocol):
    """The archive files of this node. `node.archive` implements it."""

    enabled: bool
    #: Whether it also keeps the logs and tracebacks of attempts.
    keeps_logs: bool
    keep_seconds: float

    def purge_room(self) -> int:
        """Return the size of the largest queue whose purge fits into the budget, and onto the disk as it is now."""
        ...

    def spare_purge_room(self) -> int:
        """Like `purge_room`, for a purge that evicts no earlier purge."""
        ...

    async def coverage(self) -> dict[int, list[Span]]:
        """Wait briefly until all applied entries are written, and return the log entries that each stream covers."""
        ...

    async def query(self, query: Query) -> Result:
        """Answer a query about log entries that this node covers. The work is bounded, and runs in a thread."""
        ...

    def rebuild(
        self, key: str, events: Sequence[Cleared], remains: Iterable[Messages | Leftover], *, is_complete: bool
    ) -> QueueCopy:
        """Return a queue as it was at the time of its purge. This blocks, so call it in a thread."""

    async def usage(self) -> ArchiveUsage: ...


class Node(Protocol):
    """The interface through which the API uses its node. `node/` implements it, and the API tests use a fake."""

    @property
    def replica(self) -> Replica[View]: ...

    @property
    def limits(self) -> Limits: ...

    @property
    def version(self) -> str: ...

    @property
    def stopping(self) -> bool:
        """True during shutdown: the node refuses new requests with 503, and completes the requests in flight."""
        ...

    @property
    def tokens_required(self) -> bool:
        """True if every request needs a token. This never changes while the node runs."""
        ...

    @property
    def secrets(self) -> SecretState | None:
        """The cluster secrets that this node accepts now. None if the cluster has no secret."""
        ...

    @property
    def api_url(self) -> str:
        """The URLs at which clients reach this node, separated by commas."""
        ...

    @property
    def folder(self) -> Path | None:
        """The data folder, in which the API saves monitoring data.

        If None, that data is lost when the process exits.
        """
        ...

    def leads(self) -> bool:
        """Return whether this node believes that it is the leader.

        The API uses this hint to avoid decoding requests that it redirects. The hint may be wrong: the replica decides.
        """
        ...

    def leader_url(self, host: str | None = None) -> str | None:
        """Return the API URL of the leader without a final slash, or None if no leader is known.

        `host` is the `Host` header of a client. If it is given, the URL is one that this client can reach (see
        `api.request.advertised_urls`).
        """
        ...

    def backup(self, *, streamed: bool) -> AbstractAsyncContextManager[Backup]:
        """Make a backup of everything that this node has applied. Raises BackupRefused.

        Unless it is `streamed`, the backup knows its size in advance. For that, the node writes it to a file, which is
        deleted when the context manager exits. A node that has lost its data folder reads its tables twice instead.
        """
        ...

    def fail(self, error: Exception) -> None:
        """Shut the node down because its data is damaged."""
        ...

    def on_scan_failed(self, error: Exception) -> None:
        """Report damage that a scan has found. The node shuts down, but only when the cluster can do without it."""
        ...

    def measures(self) -> Iterable[NodeMetric]:
        """Return the node's own metrics. Called for each request of `/metrics`."""
        ...


class ClientIdentity(Protocol):
    """The sender of a request."""

    #: IP address of the client, or its /64 network for IPv6.
    address: str
    #: The client whose limits on requests and memory the current request counts against: the id of its token, or its
    #: address.
    client: str
    #: None once the client has disconnected.
    transport: asyncio.Transport | None


class ClientConnection(ClientIdentity, Protocol):
    """The client's HTTP connection, as the code that handles a request sees it."""

    #: True if the connection was accepted beyond the connection limit. It then serves only health checks.
    over_limit: bool
    #: Callback that runs once if incoming WebSocket frames exceed the client's memory budget.
    on_memory_limit: Callable[[], None] | None

    def begin_request(self, request: BaseRequest) -> None:
        """Called when aiohttp has parsed a request head, to validate it. Raises Problem 400, 414 or 431."""
        ...

    async def write(self, data: bytes) -> None:
        """Send the bytes, and wait until the write buffer has drained. Raises ConnectionResetError."""
        ...

    def end_request(self) -> bool:
        """Called when the handler has finished and its response is about to be sent. Return whether the connection
        can be reused.
        """
        ...

    def upgrade(self) -> None:
        """Called when the connection has been upgraded to a WebSocket."""
        ...

    def release_frame_bytes(self) -> None:
        """Called when a WebSocket frame has been consumed, to release its bytes from the client's memory budget."""
        ...

    def holding_bytes(self, size: int) -> AbstractContextManager[None]:
        """Charge a response of `size` bytes to the client's memory budget for the duration of the `with` block."""
        ...

    def on_disconnect(self, callback: Callable[[], object]) -> AbstractContextManager[None]:
        """Call `callback` if the client disconnects during the `with` block."""
        ...


class ClientProtocol(Protocol):
    """The type of aiohttp's `request.protocol`, through which a request finds its `ClientConnection`."""

    connection: ClientConnection
