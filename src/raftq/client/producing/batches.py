"""The client's `Batch`: a workflow of many messages (parts), with follow-up messages that are sent when all parts are
done.

This module also has the long polls that wait for the completion of a batch or of jobs.
"""

import math
import re
from base64 import b64decode
from collections.abc import AsyncIterator, Awaitable, Iterator, Mapping, Sequence
from functools import partial
from time import monotonic
from types import TracebackType
from typing import Any, Protocol

from msgspec import structs

from raftq.client.connection.api_request import ApiRequest, PollRequest
from raftq.client.encoding.codec import PayloadCodec, require_decoded
from raftq.client.encoding.recipients import recipients
from raftq.client.encoding.tracing import outgoing_attributes
from raftq.client.errors import NotApplied, OutcomeUnknown, Refused
from raftq.client.models import (
    BatchCancellation,
    BatchResults,
    BatchState,
    Job,
    Jobs,
    NextMessage,
    PendingParts,
    following,
)
from raftq.client.producing.watch import Watch
from raftq.client.validation import check_wait, queue_name

#: Maximum duration of one long poll for the completion of a message or a batch.
WAIT_SECONDS = 20.0
#: Number of batch results that are read per request.
PAGE_SIZE = 500
#: Maximum number of message ids per request. Nodes refuse longer URLs.
IDS_MAX = 150
#: The form of a message id. A node refuses a whole list that contains any other text.
_MESSAGE_ID = re.compile(r"(0|[1-9][0-9]{0,17})-[0-9]-(0|[1-9][0-9]{0,17})")


class SendRequest(Protocol):
    """Sends a request with `value` as its body, and decodes the response as `kind`."""

    def __call__[T](self, call: ApiRequest, kind: type[T], value: Any = None, /) -> Awaitable[T]: ...


class Batch:
    """A batch: a set of jobs that complete together. `AsyncClient.batch` returns this handle.

    `async with client.batch(...) as batch:` creates the batch, and closes it at the end of the block. If the block
    raises, the batch stays open: continue it with the same call, or let it fail after its `open_seconds`.
    """

    name: str

    def __init__(self, exchange: SendRequest, name: str, given: Mapping[str, Any], coding: PayloadCodec) -> None:
        self.name = queue_name(name)
        self._exchange = exchange
        self._definition = given
        self._coding = coding
        self._path = f"/v1/batches/{self.name}"

    def __repr__(self) -> str:
        return f"Batch({self.name!r})"

    async def create(self) -> BatchState:
        """Create the batch, or continue an existing batch that was created with the same arguments.

        Raises:
            Refused: A different batch has this name.
        """
        definition = self._definition
        try:
            return await self._put(definition)
        except Refused as error:
            stored = error.fields.get("encoded_bodies")
            has_codec = self._coding.is_used or any(each.codec is not None for each in recipients(definition))
            if not stored or not has_codec:
                raise
        # The node compares this definition with the stored one, but a codec may encrypt the same body to different
        # bytes each time. So retry with the encrypted bodies that the node has stored.
        then = self._with_stored_bodies(definition["then"], iter(stored))
        return await self._put({**definition, "then": then})

    async def _put(self, definition: Mapping[str, Any]) -> BatchState:
        """Send the batch definition with the current trace context."""
        request = ApiRequest("PUT", self._path, idempotent=True)
        if definition["then"] and (trace := outgoing_attributes()):
            definition = {**definition, "trace": trace}
        return await self._exchange(request, BatchState, definition)

    def _with_stored_bodies(self, then: Sequence[NextMessage], stored: Iterator[str | None]) -> list[NextMessage]:
        """Return the `then` messages with their bodies encoded exactly as the node has stored them.

        stored: the stored bodies in base64, depth first: each message, then the messages in its own `then`.
        """
        messages = []
        for message in then:
            text = next(stored, None)
            coding = self._coding.for_body(message.attributes)
            body = message.body if text is None else coding.reuse_encoding(message.body, b64decode(text))
            later = message.then and self._with_stored_bodies(following(message.then), stored)
            messages.append(structs.replace(message, body=body, then=later))
        return messages

    async def close(self) -> BatchState:
        """Close the batch, so that it completes as soon as all of its parts have completed.

        Until then, more parts can be added.
        """
        return await self._exchange(ApiRequest("POST", f"{self._path}/close", idempotent=True), BatchState, {})

    async def cancel(self) -> BatchState:
        """Cancel the batch: refuse further parts, remove the waiting parts, and tell the workers of the running parts
        to stop. Only follow-up messages with `when="failed"` or `when="always"` are sent afterwards.

        Return the batch's state. The batch is done as soon as its running parts have ended. A batch that was done
        before stays as it is, and its `is_cancelled` is false. If the call is interrupted, repeat it.

        Raises:
            NotFound: The batch does not exist.
            Refused: The token has neither `cancel` nor `admin` on the batch.
        """
        query = ""
        while True:
            request = ApiRequest("POST", f"{self._path}/cancel{query}", idempotent=True)
            try:
                step = await self._exchange(request, BatchCancellation, {})
            except NotApplied as error:
                if query:
                    detail = f"the batch {self.name} is cancelled, but parts may be left: repeat the call ({error})"
                    raise OutcomeUnknown(detail) from error
                raise
            if step.cursor is None:
                return step.batch
            query = f"?cursor={step.cursor}"

    async def wait(self, wait_seconds: float | None = None) -> BatchState:
        """Wait until the batch has completed or `wait_seconds` have passed (None: no limit), and return its state.

        Raises:
            NotFound: The batch does not exist.
        """
        timeout = math.inf if wait_seconds is None else wait_seconds
        return await wait_for_completion(self._exchange, self._path, BatchState, timeout)

    def watch(self, *, poll_seconds: float = 1.0) -> AsyncIterator[BatchState]:
        """Yield the batch's state now, and again whenever it has changed, until the batch is done or has failed.

        The end is seen at once, and other changes within `poll_seconds`.

        Args:
            poll_seconds: How often to poll for changes other than the end. At least 0.05.

        Raises:
            NotFound: The batch does not exist.

        Example::

            async for state in client.batch("import-7").watch():
                print(state.acked, "of", state.parts)
        """
        return Watch(partial(long_poll, self._exchange, self._path, BatchState), poll_seconds)

    async def pending(self) -> PendingParts:
        """Return up to 10 parts that the batch is waiting for, with their queues and workers.

        Raises:
            NotFound: The batch does not exist.
        """
        return await self._exchange(ApiRequest("GET", f"{self._path}/pending", idempotent=True), PendingParts)

    async def results(self) -> list[Any]:
        """Return the result of each part, in the order of the parts, with None for a part without a result.

        Raises:
            Refused: The batch is not done yet, was not closed in time, or its `result_seconds` have passed.
        """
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


async def long_poll[E: (Job, BatchState)](
    exchange: SendRequest, path: str, kind: type[E], wait: float, query: str = ""
) -> E:
    """Send one request for the state of a message or a batch, which waits up to `wait` seconds for its completion.

    `query` has further parameters, each with a leading `&`.
    """

    def build_request(wait_seconds: float) -> PollRequest:
        return PollRequest(f"{path}?wait={wait_seconds:.3f}{query}", None)

    request = ApiRequest("GET", *build_request(wait), idempotent=True, wait_seconds=wait, for_retry=build_request)
    return await exchange(request, kind)


async def wait_for_completion[E: (Job, BatchState)](
    exchange: SendRequest, path: str, kind: type[E], wait_seconds: float, query: str = ""
) -> E:
    """Long-poll a message or a batch until it has completed or `wait_seconds` have passed, and return its state."""
    check_wait(wait_seconds)
    deadline = monotonic() + wait_seconds
    while True:  # poll again if needed: a node that is shutting down responds early
        found = await long_poll(exchange, path, kind, min(max(deadline - monotonic(), 0.0), WAIT_SECONDS), query)
        if found.has_ended or monotonic() >= deadline:
            return found


async def wait_for_jobs(
    exchange: SendRequest, path: str, ids: Sequence[str | bytes], wait_seconds: float, query: str = ""
) -> list[Job]:
    """Long-poll many messages until all have completed or `wait_seconds` have passed, and return their states.

    `query` has further parameters, each with a leading `&`.
    """
    check_wait(wait_seconds)
    deadline = monotonic() + wait_seconds
    texts = [each.decode(errors="replace") if isinstance(each, bytes) else each for each in ids]  # as from Redis
    found = {text: Job(id=text, state="unknown") for text in texts if not _MESSAGE_ID.fullmatch(text)}
    pending = [text for text in dict.fromkeys(texts) if text not in found]

    def build_request(wait_seconds: float) -> PollRequest:
        return PollRequest(f"{path}?ids={','.join(pending[:IDS_MAX])}&wait={wait_seconds:.3f}{query}", None)

    while pending:
        wait = min(max(deadline - monotonic(), 0.0), WAIT_SECONDS)
        request = ApiRequest("GET", *build_request(wait), idempotent=True, wait_seconds=wait, for_retry=build_request)
        found |= {job.id: job for job in (await exchange(request, Jobs)).jobs}
        is_over = monotonic() >= deadline
        done = {job_id for job_id, job in found.items() if is_over or job.has_ended or job.state == "unknown"}
        pending = [job_id for job_id in pending if job_id not in done]
    return [found[text] for text in texts]
