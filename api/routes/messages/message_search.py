"""Lists and searches messages without leasing them, in one queue or in all queues that a client may read.

In a search across queues, small queues do not wait for large ones: a page covers only the first messages of each queue,
and includes a cursor to continue in each larger queue. Invariant: the work for one page is bounded, whatever the number
of queues and messages.
"""

from collections.abc import Generator, Iterable, Iterator
from typing import Literal, NamedTuple, cast

import msgspec

from raftq.api.http import identifiers, problems, response_schemas
from raftq.api.http.response_schemas import Count, MessagePage, ResponseStruct
from raftq.api.http.responses import Response
from raftq.api.request import completion_wait, grants
from raftq.api.request.context import RequestContext
from raftq.api.request.reads import (
    PAGE_BYTES_MAX,
    PAGE_MAX,
    bool_parameter,
    int_parameter,
    name_parameter,
    requested_view,
    require_unpartitioned_queue,
    seconds_parameter,
)
from raftq.api.request.search_text import search_forms
from raftq.api.routes.messages import failure_reasons, job_status, large_json, message_responses
from raftq.api.state.incremental_scans import RECORDS_PER_STEP
from raftq.queues import message_format
from raftq.queues.counters import COUNTS
from raftq.queues.features.topics import filters
from raftq.queues.views import text_search, view
from raftq.queues.views.view import MessageState, PeekedMessage, QueueCounters
from raftq.requests import REASON_BYTES_MAX

STATES = ("ready", "delayed", "leased", "any")
#: In a search across queues, the number of messages searched in one queue before moving on to the next.
_MESSAGES_PER_QUEUE_MAX = 1000
#: A page ends after reading this many records, even if it has no matches: for one queue, and for a whole namespace.
_QUEUE_PAGE_RECORDS_MAX = 200 * RECORDS_PER_STEP
_NAMESPACE_PAGE_RECORDS_MAX = 50 * RECORDS_PER_STEP
#: Searching this many bytes for a text counts as reading one record. Otherwise a page of large messages would take
#: longer than a client waits for it.
_TEXT_BYTES_PER_RECORD = 2048
#: Poll interval of a request with `wait`. A message that cannot be leased at once wakes no request.
_POLL_SECONDS = 5.0

_State = MessageState | Literal["any"]


class QueueMatches(MessagePage):
    """Messages found in one queue.

    To search the rest of the queue, pass the cursor to its message list with `state=any`. The cursor is null if all
    messages were searched.
    """

    queue: str


class SearchResponse(ResponseStruct):
    """One page of a search across queues."""

    #: Queues in which messages were found, or that have more messages to search.
    queues: list[QueueMatches]
    #: Number of queues that this page has searched.
    searched: Count
    #: Cursor that continues the search with the next queues. null after the last queue.
    cursor: str | None


class _Hit(NamedTuple):
    """A message that a search has found."""

    queue_number: int
    message: PeekedMessage


async def peek(ctx: RequestContext) -> Response:
    """GET /v1/queues/{queue}/messages?state=&text=&filter=&reason=&group=&batch=&origin=&worker=&newest=&limit=&cursor=&wait=&consistency=:
    Look at messages without leasing them. A page of up to 25 shows one point in time. With `text`, `filter`, `reason`,
    `group`, `batch`, `origin` or `worker`, a page ends after a few thousand messages, and may be empty although there
    are more: continue with its cursor. `origin` is the queue that a dead letter came from. `worker` needs
    `state=leased`. With `state=any`, `wait` delays the response until the queue has a message after the cursor.
    `newest=true` begins with the newest message, and needs the state `ready` or `any`. Its pages may be empty too.
    """  # noqa: E501 - the route cannot be wrapped
    queue = ctx.queue
    replica = ctx.node.replica
    state = ctx.query.get("state", "ready")
    if state not in STATES:
        raise problems.invalid("query.state", f"give one of {', '.join(STATES)}")
    wait_seconds = seconds_parameter(ctx, "wait", minimum=0, maximum=ctx.node.limits.wait_seconds)
    if wait_seconds and state != "any":
        raise problems.invalid("query.wait", "give it only with state=any")
    if ctx.query.get("worker") and state != "leased":
        raise problems.invalid("query.worker", "give it only with state=leased")
    limit = int_parameter(ctx, "limit", 10, minimum=1, maximum=PAGE_MAX)
    newest = bool_parameter(ctx, "newest")
    if newest and (wait_seconds or state not in ("ready", "any")):
        raise problems.invalid("query.newest", "give it only with state=ready or state=any, and without wait")
    page = _Page(ctx, limit, _QUEUE_PAGE_RECORDS_MAX, newest=newest)
    cursor = ctx.query.get("cursor")
    # A small page without search conditions is read without yielding to the event loop, so it shows one point in time.
    # Leased messages are an exception, because a queue may have too many leases to read at once.
    is_atomic = limit <= RECORDS_PER_STEP and page.matches_all and state != "leased"
    bytes_max = PAGE_BYTES_MAX if is_atomic else view.PAGE_BYTES_MAX
    result: list[_Hit] = []

    def read() -> Iterator[int]:
        nonlocal cursor
        while not page.is_full:
            require_unpartitioned_queue(replica.stale(), queue)
            previous_cursor = cursor
            hits, _, cursor = yield from page.search_next(queue, cast("_State", state), previous_cursor, bytes_max)
            result.extend(hits)
            if is_atomic or cursor in (None, previous_cursor):
                return
            yield page.charge(RECORDS_PER_STEP)

    def is_at_end(key: str) -> bool:
        nonlocal cursor
        require_unpartitioned_queue(replica.stale(), key)
        found, end = replica.stale().peek(key, "any", 1, cursor)
        if not found:
            cursor = end  # so `cursor=end` means the end at the start of the request
        return not found

    await requested_view(ctx)
    try:
        if wait_seconds and is_at_end(queue):
            await completion_wait.wait(ctx, queue, wait_seconds, _POLL_SECONDS, is_at_end)
        await run_scan(ctx, read())
    except ValueError:
        raise problems.invalid("query.cursor", "give the cursor of an earlier page, unchanged") from None
    return ctx.respond(MessagePage(await _describe_hits(ctx, result), cursor))


async def run_scan(ctx: RequestContext, reads: Iterator[int]) -> None:
    """Run the generator `reads` to its end, yielding to the event loop after about every RECORDS_PER_STEP records.

    The generator yields the number of records that it has just read; a large message counts as several. Raises Problem
    429, and ConnectionResetError if the client has disconnected.
    """

    def step() -> bool:
        """Advance `reads` until it has read RECORDS_PER_STEP records. Return False when `reads` is exhausted."""
        left = RECORDS_PER_STEP
        while left > 0:
            if (read := next(reads, None)) is None:
                return False
            left -= read
        return True

    with ctx.shared.scanner.permit(ctx):
        while await ctx.shared.scanner.step(step):
            if ctx.disconnected:
                raise ConnectionResetError("the client closed the connection")


def _size(hit: _Hit) -> int:
    return message_format.plain_size(hit.message.data)


async def _describe_hits(ctx: RequestContext, hits: Iterable[_Hit]) -> list[response_schemas.PeekedMessage]:
    """Convert the hits to their form in the response."""
    bodies = large_json.BodyConverter(ctx.response_type)
    converted = [(hit, await bodies.convert(hit.message.data)) for hit in hits]
    view = ctx.node.replica.stale()  # valid only until the next await
    return [
        message_responses.peeked_message(view, hit.queue_number, hit.message, ctx.response_type, body)
        for hit, body in converted
    ]


async def find(ctx: RequestContext) -> Response:
    """GET /v1/messages?text=&filter=&reason=&group=&origin=&limit=&cursor=&consistency=: Find messages in any state,
    in all queues of the namespace that the token may read. A page ends after a few thousand messages, and may be empty
    although there are more: continue with its cursor.
    """
    page = _NamespacePage(ctx, int_parameter(ctx, "limit", 100, minimum=1, maximum=PAGE_MAX))
    reads = page.read(name_parameter(ctx, "cursor"))
    view = await requested_view(ctx)
    position = identifiers.parse_message_id(ctx.query.get("text", ""))
    key = None if position is None else view.key_of(position[0])
    if position is not None and key is not None and page.may_read(key):
        message = await job_status.find(ctx, key, position)
        if message is not None:
            result = _QueueHits(key, [_Hit(position[0], message)])
            return ctx.respond(SearchResponse([await result.describe(ctx)], 1, None))

    await run_scan(ctx, reads)
    queues = [
        await queue_hits.describe(ctx)
        for queue_hits in page.hits
        if queue_hits.messages or queue_hits.cursor is not None
    ]
    return ctx.respond(SearchResponse(queues, page.searched, page.cursor))


class _QueueHits(msgspec.Struct):
    """Messages found in one queue."""

    key: str
    messages: list[_Hit] = []
    #: Position after the last searched message. None if the queue has no more messages.
    cursor: str | None = None

    async def describe(self, ctx: RequestContext) -> QueueMatches:
        return QueueMatches(await _describe_hits(ctx, self.messages), self.cursor, identifiers.queue_name(self.key))


class _Page:
    """Searches messages for one response, within its budget: at most `limit` matches, and limited bytes and records."""

    def __init__(self, ctx: RequestContext, limit: int, records: int, *, newest: bool = False) -> None:
        self._newest = newest
        self._ctx = ctx
        self._matcher = _Matcher(ctx)
        #: Remaining budget: messages and bytes that still fit into the response, and records that may still be read.
        self._messages_left = limit
        self._bytes_left = PAGE_BYTES_MAX
        self._records_left = records
        #: True if the request has no search conditions, so that every message matches.
        self.matches_all = self._matcher.matches_all

    @property
    def is_full(self) -> bool:
        return min(self._messages_left, self._bytes_left, self._records_left) <= 0

    def charge(self, records: int) -> int:
        """Subtract `records` from the number of records that this page may still read.

        Return `records`, so that the caller can yield it to `run_scan`, which decides when to let the event loop run.
        """
        self._records_left -= records
        return records

    def search_next(
        self, queue: str, state: _State, cursor: str | None, bytes_max: int = view.PAGE_BYTES_MAX
    ) -> Generator[int, None, tuple[list[_Hit], list[PeekedMessage], str | None]]:
        """Search the next messages of a queue.

        Return the matches, all messages that were searched, and the next cursor. Raises KeyError for an unknown queue,
        ValueError for an invalid cursor, and Problem 429.
        """
        view = self._ctx.node.replica.stale()
        limit = min(RECORDS_PER_STEP, self._messages_left)
        if self._newest:
            scanned, cursor = view.peek_newest(queue, limit, cursor, bytes_max)
            scanned = [message for message in scanned if state in ("any", message.state)]
        else:
            scanned, cursor = view.peek(queue, state, limit, cursor, bytes_max)
        # Read the queue's number now. Matching may yield to the event loop, and the queue can be purged or deleted
        # meanwhile.
        number = view.number_of(queue)
        hits = []
        for message in scanned:
            if self.matches_all or (yield from self._matcher.matches(number, message)):
                hits.append(_Hit(number, message))  # noqa: PERF401 - a comprehension cannot yield
        if self._matcher.has_text:
            self.charge(sum([message_format.plain_size(message.data) for message in scanned]) // _TEXT_BYTES_PER_RECORD)
        size = sum(map(_size, hits))
        self._ctx.hold_response_bytes(size)
        self._messages_left -= len(hits)
        self._bytes_left -= size
        return hits, scanned, cursor


class _NamespacePage(_Page):
    def __init__(self, ctx: RequestContext, limit: int) -> None:
        super().__init__(ctx, limit, _NAMESPACE_PAGE_RECORDS_MAX)
        self._namespace = identifiers.namespace()
        self.hits: list[_QueueHits] = []
        #: Number of queues that were searched.
        self.searched = 0
        #: Name of the last queue that was searched. None if no other queue follows.
        self.cursor: str | None = None

    def may_read(self, key: str) -> bool:
        namespace, name = identifiers.split_key(key)
        token = self._ctx.token
        is_readable = token is None or grants.allows(self._ctx.node, token, "read", namespace, name)
        return is_readable and namespace == self._namespace

    def read(self, after: str | None) -> Iterator[int]:
        """Search the queues whose names sort after `after`, until the page is full."""
        self.cursor = after
        while True:
            queues, after = self._ctx.node.replica.stale().counters_page(
                self._namespace, "", RECORDS_PER_STEP, after, oldest=False
            )
            yield len(queues)
            for queue in queues:
                self.cursor = identifiers.queue_name(queue.key)
                if self.may_read(queue.key):
                    self.searched += 1
                    yield from self._read_queue(queue)
                self.charge(1)
                if self.is_full:
                    return
            if after is None:
                self.cursor = None
                return

    def _read_queue(self, queue: QueueCounters) -> Iterator[int]:
        result = _QueueHits(queue.key)
        self.hits.append(result)
        seen = 0
        count = sum(queue.values[: len(COUNTS) - 1])
        cursor: str | None = None
        while seen < min(count, _MESSAGES_PER_QUEUE_MAX) and not self.is_full:
            try:
                hits, scanned, cursor = yield from self.search_next(queue.key, "any", cursor)
            except KeyError:  # the queue was deleted
                return
            result.messages += hits
            seen += len(scanned)
            result.cursor = cursor if scanned and seen < count else None
            size = sum([message_format.plain_size(message.data) for message in scanned])
            yield self.charge(max(len(scanned), min(RECORDS_PER_STEP, RECORDS_PER_STEP * size // view.PAGE_BYTES_MAX)))
            if result.cursor is None:
                return


class _Matcher:
    """Matches messages against the query parameters `text`, `filter`, `reason`, `group`, `batch`, `origin` and
    `worker`.

    The constructor raises Problem 422.
    """

    def __init__(self, ctx: RequestContext) -> None:
        text = ctx.query.get("text", "")
        filter_text = ctx.query.get("filter", "{}")
        reason = ctx.query.get("reason")
        if reason is not None and not 0 < len(reason.encode("utf-8", "replace")) <= REASON_BYTES_MAX:
            raise problems.invalid("query.reason", f"give 1 to {REASON_BYTES_MAX:,} bytes of text")
        self._search = text_search.TextSearch(tuple(search_forms(text))) if text else None
        try:
            self._filter = filters.parse(filter_text.encode())
        except ValueError as error:
            raise problems.invalid("query.filter", str(error)) from None
        self._view = ctx.node.replica.stale
        #: Set if the search text is a message id. A dead letter then matches by its id in the original queue.
        self._message_position = identifiers.parse_message_id(text)
        #: The wanted failure reason, without numbers and ids. None if any reason matches.
        self._normalized_reason = None if reason is None else failure_reasons.selection_key(reason)
        #: The wanted group key and batch name, which must match exactly. None if any matches.
        self._group, self._batch = (
            identifiers.checked_id(f"query.{name}", ctx.query[name]) if name in ctx.query else None
            for name in ("group", "batch")
        )
        self._worker = ctx.query.get("worker")
        self._origin = failure_reasons.origin_parameter(ctx)
        self.has_text = bool(text)
        self.matches_all = self._filter.matches_all and not (
            text or reason or self._group or self._batch or self._worker or self._origin
        )

    def _batch_of(self, queue_number: int, peeked: PeekedMessage) -> str:
        """Return the name of the batch that the message is a part of, or ""."""
        return identifiers.queue_name(self._view().batch_of((queue_number, peeked.priority, peeked.number)) or "")

    def matches(self, queue_number: int, peeked: PeekedMessage) -> Generator[int, None, bool]:
        """Return whether the message matches. Only `text` ignores the case of letters.

        Yield the searched bytes as a number of records, so that the event loop can run within a large message.
        """
        if self._worker and self._worker != peeked.worker:
            return False
        if self._origin and not failure_reasons.comes_from(self._view(), peeked, self._origin):
            return False
        if self._normalized_reason is not None and self._normalized_reason != failure_reasons.selection_key(
            failure_reasons.failure_reason(peeked) or ""
        ):
            return False
        message = message_format.unpack_message(peeked.data)
        if self._group not in (None, message.group) or not self._filter.matches_message(message):
            return False
        if self._batch is not None and self._batch != self._batch_of(queue_number, peeked):
            return False
        dead = message.extension.dead
        if dead is not None and self._message_position == (dead.queue_number, dead.priority, dead.number):
            return True
        if self._search is None:
            return True
        batch = self._batch_of(queue_number, peeked)
        other_fields = f"{message.group}\n{batch}\n{dead.reason if dead else ''}\n{peeked.nack_reason or ''}"
        for haystack in (message.body, message.attributes, message.extension.wait_text + b"\n" + other_fields.encode()):
            for is_found, size in self._search.steps(haystack):
                if is_found:
                    return True
                yield RECORDS_PER_STEP * size // text_search.STEP_BYTES
        return False
