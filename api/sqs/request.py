"""The context that an SQS or SNS handler gets for one request, independent of the wire protocol (JSON or query)."""

from typing import Final

from aiohttp import hdrs
from msgspec import Struct

from raftq.api.http import identifiers
from raftq.api.request import auth, grants
from raftq.api.request.context import RequestContext
from raftq.api.request.reads import linearizable_view
from raftq.api.sqs import aws_identifiers
from raftq.api.sqs.errors import SqsError, unknown_queue
from raftq.queues.commands import RequestKey, Scope
from raftq.queues.repeated_requests import sdk_request_id
from raftq.queues.views.view import QueueInfo, View

#: Header that names the operation.
TARGET_HEADER: Final = "X-Amz-Target"
#: How long the SDK's retries of a request are deduplicated. botocore tries up to 5 times, and waits 60 s for each
#: response, which makes 300 s.
_RETRY_WINDOW_MS: Final = 300_000


class SqsRequest(Struct):
    ctx: RequestContext
    #: The region that the client has signed for. It only appears in ARNs.
    region: str
    #: True if the response is XML, which cannot represent all characters.
    reads_xml: bool
    #: The id that the SDK sends with each attempt of a call, or "".
    invocation: str = ""
    #: A hash of the operation and its parameters, or "" while the cluster identifies a call by its id alone.
    content_hash: str = ""
    #: The number of this attempt, from 1. 0 if it is unknown.
    attempt: int = 0

    @property
    def base_url(self) -> str:
        """The URL by which the client reached this node.

        Queue URLs in responses use it, because clients send later requests to them.
        """
        headers = self.ctx.request.headers
        transport = self.ctx.connection.transport
        # Each proxy on the way may append the scheme that it was called with. The first one is the client's.
        scheme = headers.get("X-Forwarded-Proto", "").partition(",")[0].strip().lower()
        if scheme not in ("http", "https"):
            secure = transport is not None and transport.get_extra_info("sslcontext") is not None
            scheme = "https" if secure else "http"
        return f"{scheme}://{headers.get(hdrs.HOST, '')}"

    def idempotency_key(self, prefix: str = "", suffix: str = "") -> RequestKey | None:
        """Return the key that makes a retry after a lost response idempotent, or None without an invocation id."""
        if not self.invocation:
            return None
        name = prefix + self.invocation + suffix
        return RequestKey(sdk_request_id(name, self.content_hash, self.attempt), _RETRY_WINDOW_MS)

    def resolve_queue(self, url: str, scope: Scope | None) -> str:
        """Return the queue name in a queue URL.

        Switch to the queue's namespace, and check that the token has `scope` on the queue (None: any scope). Raises
        SqsError and Problem.
        """
        namespace, name = aws_identifiers.parse_url(url)
        if namespace is not None and namespace != identifiers.current_namespace.get():
            self.enter_namespace(namespace)
        auth.require(self.ctx, scope, name)
        self.ctx.parameters = [name]
        return name

    def enter_namespace(self, namespace: str) -> None:
        """Make `namespace` the request's namespace. Raises SqsError if the token is limited to another namespace."""
        token = self.ctx.token
        if token is not None and token.namespace not in (grants.ALL, namespace):
            raise SqsError("AccessDeniedException", f"This token is limited to the namespace {token.namespace}.")
        identifiers.set_namespace(namespace)

    def require(self, scope: Scope | None, name: str) -> None:
        auth.require(self.ctx, scope, name)

    def may_see(self, name: str) -> bool:
        """Return whether the client may see the queue."""
        token = self.ctx.token
        return token is None or grants.allows(self.ctx.node, token, None, identifiers.namespace(), name)

    async def linearizable_view(self) -> View:
        """Return a view of the tables that includes every write acknowledged before this call."""
        return await linearizable_view(self.ctx)

    async def read_queue(self, name: str) -> tuple[View, QueueInfo]:
        """Return a linearizable view and the queue's state in it. Raises SqsError if the queue does not exist."""
        view = await self.linearizable_view()
        info = view.queue(identifiers.queue_key(name))
        if info is None:
            raise unknown_queue()
        return view, info
