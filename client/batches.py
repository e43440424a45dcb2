"""`Batch`: messages that belong together, and what is sent when all of them are done."""

from __future__ import annotations

import math
from base64 import b64decode
from collections.abc import Awaitable, Iterator, Mapping, Sequence
from time import monotonic
from types import TracebackType
from typing import Any, Protocol, TypeVar
from urllib.parse import quote

from msgspec import structs

from raftq.client.codec import PayloadCodec, require_decoded
from raftq.client.errors import Refused
from raftq.client.models import BatchResults, BatchState, Job, Jobs, NextMessage, PendingParts, following
from raftq.client.request_retries import ApiRequest
from raftq.client.tracing import outgoing_attributes
from raftq.client.validation import check_seconds, queue_name

T = TypeVar("T")
E = TypeVar("E", Job, BatchState)

#: Prefix of the attributes with which handlers mark their messages.
_MARK_PREFIX = "raftq_"
#: Maximum time that one request waits for the end of a message or a batch.
WAIT_SECONDS = 20.0
#: Number of results that one request reads.
PAGE_SIZE = 500
#: Number of messages that one request names: longer URLs are refused.
IDS_MAX = 150


class SendRequest(Protocol):
    """Sends a request, with the value as its body, and decodes the answer."""

    def __call__(self, call: ApiRequest, kind: type[T], value: Any = None, /) -> Awaitable[T]: ...


class Batch:
    """A batch of a client: see `AsyncClient.batch`.

    `async with client.batch(...) as batch:` creates it, and closes it at the end of the block. If the block raises, the
    batch stays open: continue it with the same call, or let it fail after its `open_seconds`.
    """

    name: str

    def __init__(self, exchange: SendRequest, name: str, given: Mapping[str, Any], coding: PayloadCodec) -> None:
        self.name = queue_name(name)
        self._exchange, self._definition, self._coding = exchange, given, coding
        self._path = f"/v1/batches/{self.name}"

    def __repr__(self) -> str:
        return f"Batch({self.name!r})"

    async def create(self) -> BatchState:
        """Create the batch, or continue the one that was created with the same arguments. Raises Refused if the name is
        taken."""
        try:
            return await self._create(self._definition)
        except Refused as error:
            if error.fields.get("reason") != "batch_exists" or not _has_marks(self._definition["then"]):
                raise
        # The job may have run first with raftq 0.4.0 or older, whose handlers made the same messages without marks.
        return await self._create({**self._definition, "then": _without_marks(self._definition["then"])})

    async def _create(self, definition: Mapping[str, Any]) -> BatchState:
        try:
            return await self._put(definition)
        except Refused as error:
            stored = error.fields.get("encoded_bodies")
            if not stored or not self._coding.is_used:
                raise
        # A codec may encrypt a body differently each time. With the stored bytes, the node can compare the definitions.
        then = self._with_stored_bodies(definition["then"], iter(stored))
        return await self._put({**definition, "then": then})

    async def _put(self, definition: Mapping[str, Any]) -> BatchState:
        """Send the definition with the current trace, unless the node is too old for that."""
        request = ApiRequest("PUT", self._path, idempotent=True)
        if definition["then"] and (trace := outgoing_attributes()):
            try:
                return await self._exchange(request, BatchState, {**definition, "trace": trace})
            except Refused as error:
                if "trace: there is no such field" not in error.detail:
                    raise
        return await self._exchange(request, BatchState, definition)

    def _with_stored_bodies(self, then: Sequence[NextMessage], stored: Iterator[str | None]) -> list[NextMessage]:
        """stored: in base64, the body of each message and then those of its own `then`."""
        messages = []
        for message in then:
            text = next(stored, None)
            body = message.body if text is None else self._coding.reuse_encoding(message.body, b64decode(text))
            later = message.then and self._with_stored_bodies(following(message.then), stored)
            messages.append(structs.replace(message, body=body, then=later))
        return messages

    async def close(self) -> BatchState:
        """Let the batch end as soon as all of its parts have ended. Until then, more parts can be added."""
        return await self._exchange(ApiRequest("POST", f"{self._path}/close", idempotent=True), BatchState, {})

    async def wait(self, wait_seconds: float | None = None) -> BatchState:
        """Return the state of the batch once it has ended, or after this time; None: no limit. Raises NotFound."""
        timeout = math.inf if wait_seconds is None else wait_seconds
        return await wait_for_completion(self._exchange, self._path, BatchState, timeout)

    async def pending(self) -> PendingParts:
        """Return up to 10 parts that the batch waits for, with their queues and workers. Raises NotFound."""
        return await self._exchange(ApiRequest("GET", f"{self._path}/pending", idempotent=True), PendingParts)

    async def results(self) -> list[Any]:
        """Return what the work on each part has returned, in the order of the parts: None if it was nothing. Raises
        Refused until the batch is done."""
        found: list[Any] = []
        cursor: str | None = "0"
        while cursor is not None:
            request = ApiRequest("GET", f"{self._path}/results?limit={PAGE_SIZE}&cursor={cursor}", idempotent=True)
            page = await self._exchange(request, BatchResults)
            found += map(require_decoded, page.results)
            cursor = page.cursor
        return found

    async def __aenter__(self) -> Batch:
        await self.create()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if error is None:
            await self.close()


async def wait_for_completion(exchange: SendRequest, path: str, kind: type[E], wait_seconds: float) -> E:
    """Read a message or a batch once it has ended, or after this time."""
    check_seconds(wait_seconds=wait_seconds)

    def build_request(wait_seconds: float) -> tuple[str, None]:
        return f"{path}?wait={wait_seconds:.3f}", None

    deadline = monotonic() + wait_seconds
    while True:  # a node that stops answers early
        wait = min(max(deadline - monotonic(), 0.0), WAIT_SECONDS)
        request = ApiRequest("GET", *build_request(wait), idempotent=True, wait_seconds=wait, for_retry=build_request)
        found = await exchange(request, kind)
        if found.has_ended or monotonic() >= deadline:
            return found


async def wait_for_jobs(exchange: SendRequest, path: str, ids: Sequence[str], wait_seconds: float) -> list[Job]:
    """Read many messages once all of them have ended, or after this time."""
    check_seconds(wait_seconds=wait_seconds)
    deadline, found, pending = monotonic() + wait_seconds, dict[str, Job](), list(dict.fromkeys(ids))

    def build_request(wait_seconds: float) -> tuple[str, None]:
        return f"{path}?ids={quote(','.join(pending[:IDS_MAX]), safe=',')}&wait={wait_seconds:.3f}", None

    while pending:
        wait = min(max(deadline - monotonic(), 0.0), WAIT_SECONDS)
        request = ApiRequest("GET", *build_request(wait), idempotent=True, wait_seconds=wait, for_retry=build_request)
        found |= {job.id: job for job in (await exchange(request, Jobs)).jobs}
        is_over = monotonic() >= deadline
        done = {job_id for job_id, job in found.items() if is_over or job.has_ended or job.state == "unknown"}
        pending = [job_id for job_id in pending if job_id not in done]
    return [found[job_id] for job_id in ids]


def _has_marks(then: Sequence[NextMessage]) -> bool:
    return any(
        any(name.startswith(_MARK_PREFIX) for name in message.attributes) or _has_marks(following(message.then or ()))
        for message in then
    )


def _without_marks(then: Sequence[NextMessage]) -> list[NextMessage]:
    return [
        structs.replace(
            message,
            attributes={name: value for name, value in message.attributes.items() if not name.startswith(_MARK_PREFIX)},
            then=message.then and _without_marks(following(message.then)),
        )
        for message in then
    ]
