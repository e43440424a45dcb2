"""Counts the failure reasons of the messages in a queue, usually a dead-letter queue.

Texts that differ only in ids, times and other numbers are normalized to one reason. Status codes and error codes are
not such numbers: they are the reason. A count scans one end of the queue in steps, so the result may be as
old as its first step.
"""

import re
from collections.abc import Callable
from functools import lru_cache, partial
from http import HTTPStatus
from typing import Final

from msgspec import field

from raftq.api.http import identifiers
from raftq.api.http.response_schemas import Count, Milliseconds, ResponseStruct
from raftq.api.http.responses import Response
from raftq.api.request.context import RequestContext
from raftq.api.request.reads import requested_view, require_unpartitioned_queue
from raftq.api.state.incremental_scans import RECORDS_PER_STEP, Scanner
from raftq.queues import message_format
from raftq.queues.views.view import PeekedMessage, View
from raftq.requests import CODEC_MARK

#: Maximum number of messages that are scanned per queue.
MESSAGES_MAX: Final = 10_000
#: Maximum number of different reasons in a result. All are counted, since the most frequent may come last.
REASONS_MAX: Final = 1_000
#: Maximum number of different texts that are listed for one reason.
TEXTS_MAX: Final = 5
#: Only this many characters of a reason are compared, and the codes in the rest. The rest often depends on the message.
_COMPARED_CHARACTERS: Final = 200

_REJECTED: Final = "rejected: "
#: Matches the variable parts of a reason: quoted ids; UUIDs, hexadecimal numbers and long words with digits; and all
#: other numbers.
_IDS: Final = re.compile(
    r"""
    (['"`]) (?=[^\s'"`]*[\d@]) [^\s'"`]+ \1
    | (?<![a-zA-Z0-9]) (?=[a-zA-Z]*[0-9])
        ( [0-9a-fA-F]{8} (-[0-9a-fA-F]{4}){3} -[0-9a-fA-F]{12} | 0x[0-9a-fA-F]+ | [0-9a-fA-F]{6,} | [a-zA-Z0-9]{12,} )
        (?![a-zA-Z0-9])
    | [0-9]+ ([.,][0-9]+)*
    | \b (Mon|Tue|Wed|Thu|Fri|Sat|Sun|Jan|Feb|Mar|Apr|May|Jun|Jul|Aug|Sep|Oct|Nov|Dec) (?=,? \s+ (\w{3} \s+)? [0-9])
    """,
    re.VERBOSE,
)
_STATUS_PHRASES: Final = "|".join(re.escape(status.phrase) for status in HTTPStatus if status >= 300)
#: The forms of status codes and error codes, each with the code as its only group. The words next to these numbers say
#: that they are codes.
_CODE_FORMS: Final = (
    # HTTP 410, status_code=503, [Errno 111], SQLSTATE 40P01
    r"""(?: (?<![a-z]) (?: https?(?:/[0-9.]+)? | smtp | grpc | errno | sqlstate | signal | exit | (?:win)?error(?!:) )
        | status | exited\ with | (?<!zip.)(?<!zip)(?<!postal.)(?<!post) code )
        [\s:=_'"(\[]{1,4} ( -?[a-z]{0,2}[0-9][0-9a-z]{0,4} | -?[0-9]{6,9} | 0x[0-9a-f]{1,8} )""",
    # 503 from the partner, ClientResponseError: 503, returned 503, An error occurred (403)
    r"""(?: ^ | (?<!key)(?:error|exception): | occurred | returned | responded | response | replied | answered | said
        | \b(?:got|received|with) ) [\s:'"(\[]{0,3} ([45][0-9][0-9])""",
    # OperationalError: (2006, ...
    r"(?:error|exception): \ \( ([0-9]{1,5}) (?=,)",
    # 1062 (23000): ...
    r"\b ([0-9]{4}) (?= \ \( [0-9a-z]{5} \): )",
    # 550 5.1.1, (550, b'5.7.1 ...
    r"""(?: (?<=[45][0-9][0-9][\ -]) | (?<=[45][0-9][0-9],\ b['"]) ) ( [45] \.[0-9]{1,3} \.[0-9]{1,3} )""",
    # 410 Gone
    rf"\b ([345][0-9][0-9]) (?= :?\ (?: {_STATUS_PHRASES} | client\ error | server\ error ) )",
    # ORA-00060, E11000
    r"\b (?-i: ( (?:ORA|PLS|TNS)-[0-9]{5} | E[0-9]{3,5} ) )",
)
#: A code is not the beginning of an id, an address or a time, and has no unit.
_CODE_END: Final = r"(?! [0-9a-z] | [.,:/-][0-9] | \ (?:ms|s|seconds|bytes|items|rows)\b )"
_CODES: Final = re.compile(f"(?:{'|'.join(_CODE_FORMS)}){_CODE_END}", re.VERBOSE | re.IGNORECASE)
#: The failure statuses of HTTP, of common proxies, and of SMTP.
_STATUSES: Final = frozenset(
    map(
        str,
        [*(int(code) for code in HTTPStatus if code >= 300), 444, 450, 452, 499, *range(520, 531), *range(550, 557)],
    )
)
#: Matches a number that stands alone, as its group, unless the word before it names an id or a position. If it is one
#: of `_STATUSES`, it counts as a code: an id that is taken for a code only adds a reason, while a code that is taken
#: for an id lets a deletion take other dead letters.
_LONE_NUMBERS: Final = re.compile(
    rf"""(?<![a-z]) (?: (?:id|keyerror):? | order | invoice | user | customer | account | product | item | job | line
        | row | column | char | position | index | page | port | attempt ) [\s=_'"-]{{1,4}} [0-9]+
    | (?<![0-9a-z/\#]) (?<![0-9][.,:-]) ([345][0-9][0-9]) {_CODE_END}""",
    re.VERBOSE | re.IGNORECASE,
)


class ReasonCount(ResponseStruct):
    """A reason for which messages have failed."""

    #: The reason's text in the first message that has it.
    reason: str
    #: Number of messages with this reason.
    count: Count
    #: When the first and the last message with this reason were enqueued.
    first_at_ms: Milliseconds
    last_at_ms: Milliseconds
    #: True if the texts of these messages differ in numbers or ids.
    varies: bool = False
    #: Up to 5 different texts of these messages.
    texts: list[str] = field(default_factory=list)
    #: Queue of origin -> number of its dead letters among these messages.
    origins: dict[str, Count] = field(default_factory=dict)
    #: Number of these messages that are delayed until a retry.
    retries: Count = 0


class ReasonList(ResponseStruct):
    """Why messages of a queue have failed."""

    #: Most frequent first, at most 1,000.
    reasons: list[ReasonCount]
    #: Number of messages that were scanned, including messages that have not failed.
    messages: Count
    #: True if the queue has more messages than were scanned.
    more: bool
    #: True if the scan began with the newest message, as it does in a queue with dead letters.
    newest: bool = False
    #: Number of scanned messages whose reasons are not among the 1,000 most frequent.
    unlisted: Count = 0


async def of_queue(ctx: RequestContext) -> Response:
    """GET /v1/queues/{queue}/reasons?origin=&consistency=: Group up to 10,000 messages by the reason for their
    failure: the newest of a dead-letter queue, and the oldest of another queue. Reasons that differ only in ids, times
    and other numbers count as one, but status codes and error codes tell them apart. With `origin`, count only dead
    letters of that queue."""
    queue = ctx.queue
    replica = ctx.node.replica
    scanner = ctx.shared.scanner
    origin = origin_parameter(ctx)

    def view() -> View:
        view = replica.stale()
        require_unpartitioned_queue(view, queue)
        return view

    require_unpartitioned_queue(await requested_view(ctx), queue)
    with scanner.permit(ctx):
        scan = partial(count_reasons, scanner, view, queue, origin=origin)
        counts = await scanner.share(ctx, ("reasons", queue, origin), scan)
    return ctx.respond(counts)


def origin_parameter(ctx: RequestContext) -> str | None:
    """Return the key of the queue in the query parameter `origin`, or None. Raises Problem 422."""
    return identifiers.queue_key(ctx.query["origin"], "query.origin") if "origin" in ctx.query else None


def comes_from(view: View, message: PeekedMessage, origin: str) -> bool:
    """Return whether the message is a dead letter of the queue with the key `origin`, or of one of its partitions."""
    dead = message_format.extension_of(message.data).dead
    return dead is not None and origin in view.names(dead.queue)


def failure_reason(message: PeekedMessage) -> str | None:
    """Return why a message failed: the text of its rejection, or of its last nack, or what made it a dead letter."""
    dead = message_format.extension_of(message.data).dead
    if dead is not None and dead.reason.startswith(_REJECTED):
        return dead.reason.removeprefix(_REJECTED)
    return message.nack_reason or (None if dead is None else dead.reason)


@lru_cache(1_000)
def normalize(text: str) -> str:
    """Return the beginning of the text, with numbers and ids replaced by `#`, followed by the codes in the text."""
    codes = [found[found.lastindex or 0] for found in _CODES.finditer(text)]
    codes += [number for number in _LONE_NUMBERS.findall(text) if number in _STATUSES]
    return "\0".join([_IDS.sub("#", text[: 2 * _COMPARED_CHARACTERS])[:_COMPARED_CHARACTERS], *codes])


def selection_key(text: str) -> str:
    """Return what a search by reason compares. An encrypted reason may be anything, so it selects only itself."""
    return text if CODEC_MARK in text else normalize(text)


async def count_reasons(
    scanner: Scanner,
    view: Callable[[], View],
    queue: str,
    messages_max: int = MESSAGES_MAX,
    *,
    origin: str | None = None,
) -> ReasonList:
    """Count the failure reasons of the queue's messages, or only of the dead letters that come from `origin`.

    The latest failures are at the end of a dead-letter queue, and at the front of another queue, so the scan begins
    there. Raises KeyError for an unknown queue, and whatever `view` raises.
    """
    counts: dict[str, ReasonCount] = {}
    cursor: str | None = None
    result = ReasonList([], 0, more=True, newest=await scanner.step(lambda: _has_dead_letters(view(), queue)))

    def count_page() -> None:
        nonlocal cursor
        if result.newest:
            page, cursor = view().peek_newest(queue, RECORDS_PER_STEP, cursor)
        else:
            page, cursor = view().peek(queue, "any", RECORDS_PER_STEP, cursor)
        result.messages += len(page)
        result.more = bool(page and cursor)
        for message in page:
            if origin is None or comes_from(view(), message, origin):
                is_retry = _is_retry(view(), queue, message)
                _count_message(counts, message, is_oldest=result.newest, is_retry=is_retry)

    # Read one page at a time. A page has fewer than RECORDS_PER_STEP messages if they are large.
    for _ in range(0, messages_max, RECORDS_PER_STEP):
        await scanner.step(count_page)
        if not result.more:
            break
    if result.more and not result.newest:
        following, _ = await scanner.step(lambda: view().peek(queue, "any", 1, cursor))
        result.more = bool(following)
    reasons = list(counts.values())
    if result.newest:
        reasons.reverse()
    reasons.sort(key=lambda reason: (-reason.count, reason.first_at_ms))
    result.reasons = reasons[:REASONS_MAX]
    result.unlisted = sum(reason.count for reason in reasons[REASONS_MAX:])
    return result


def _has_dead_letters(view: View, queue: str) -> bool:
    ends = view.peek(queue, "any", 1)[0] + view.peek_newest(queue, 1)[0]
    return any(message_format.extension_of(message.data).dead for message in ends)


def _is_retry(view: View, queue: str, message: PeekedMessage) -> bool:
    if message.state != "delayed" or not message.deliveries:
        return False
    return not view.is_released_after_failure(view.number_of(queue), message)


def _count_message(counts: dict[str, ReasonCount], message: PeekedMessage, *, is_oldest: bool, is_retry: bool) -> None:
    """Count a message that is older than all counted messages if `is_oldest`, and otherwise newer."""
    text = failure_reason(message)
    if text is None:
        return
    reason = counts.get(key := normalize(text))
    if reason is None:
        reason = counts[key] = ReasonCount(text, 0, message.enqueued_at_ms, message.enqueued_at_ms)
    reason.count += 1
    reason.retries += is_retry
    reason.varies |= text != reason.reason
    if is_oldest:
        reason.reason = text
        reason.first_at_ms = message.enqueued_at_ms
        texts = [text, *reason.texts]
    else:
        reason.last_at_ms = message.enqueued_at_ms
        texts = [*reason.texts, text]
    reason.texts = list(dict.fromkeys(texts))[:TEXTS_MAX]
    if (dead := message_format.extension_of(message.data).dead) is not None:
        name = identifiers.queue_name(dead.queue)
        reason.origins[name] = reason.origins.get(name, 0) + 1
