"""One SQS request, as its handler sees it: its protocol hardly matters."""

from __future__ import annotations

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
from raftq.queues.views.view import QueueInfo, View

#: Header that names the operation.
TARGET_HEADER: Final = "X-Amz-Target"
#: The same for all attempts of an SDK at one request.
_INVOCATION_HEADER: Final = "amz-sdk-invocation-id"
#: The same header of PHP, and of older SDKs for Java.
_OLD_INVOCATION_HEADER: Final = "aws-sdk-invocation-id"
#: botocore tries up to 5 times, and waits 60 s for each answer.
_RETRY_WINDOW_MS: Final = 300_000


class SqsRequest(Struct):
    call: RequestContext
    #: The region that the client has signed for. It only appears in ARNs.
    region: str
    #: The answer is XML, which cannot hold all characters.
    reads_xml: bool

    @property
    def base_url(self) -> str:
        """The URL by which the client has reached this node. Clients send later requests to the URLs in answers."""
        headers, transport = self.call.request.headers, self.call.connection.transport
        # Each proxy on the way may have added the scheme that it was asked with: the client's is the first.
        scheme = headers.get("X-Forwarded-Proto", "").partition(",")[0].strip().lower()
        if scheme not in ("http", "https"):
            secure = transport is not None and transport.get_extra_info("sslcontext") is not None
            scheme = "https" if secure else "http"
        return f"{scheme}://{headers.get(hdrs.HOST, '')}"

    @property
    def idempotency_key(self) -> RequestKey | None:
        """Identifies the request, so that a retry after a lost answer takes effect once. None if the SDK does not."""
        headers = self.call.request.headers
        invocation = headers.get(_INVOCATION_HEADER) or headers.get(_OLD_INVOCATION_HEADER)
        return RequestKey(f"sqs {invocation:.100}", _RETRY_WINDOW_MS) if invocation else None

    def resolve_queue(self, url: str, scope: Scope | None) -> str:
        """Return the name of the queue. Enter its namespace, and check the token's scope there (None: any). Raises
        SqsError and Problem."""
        namespace, name = aws_identifiers.parse_url(url)
        if namespace is not None and namespace != identifiers.current_namespace.get():
            self.enter_namespace(namespace)
        auth.require(self.call, scope, name)
        self.call.parameters = [name]
        return name

    def enter_namespace(self, namespace: str) -> None:
        """Enter a namespace. Raises SqsError for a token of another one."""
        token = self.call.token
        if token is not None and token.namespace not in (grants.ALL, namespace):
            raise SqsError("AccessDeniedException", f"This token is limited to the namespace {token.namespace}.")
        identifiers.set_namespace(namespace)

    def require(self, scope: Scope | None, name: str) -> None:
        auth.require(self.call, scope, name)

    def may_see(self, name: str) -> bool:
        """Return whether the client may see the queue."""
        token = self.call.token
        return token is None or grants.allows(self.call.node, token, None, identifiers.namespace(), name)

    async def linearizable_view(self) -> View:
        """Return a view that has everything which was acknowledged before."""
        return await linearizable_view(self.call)

    async def read_queue(self, name: str) -> tuple[View, QueueInfo]:
        """Return the queue. Raises SqsError."""
        view = await self.linearizable_view()
        info = view.queue(identifiers.queue_key(name))
        if info is None:
            raise unknown_queue()
        return view, info
