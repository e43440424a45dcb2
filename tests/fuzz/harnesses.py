"""One harness for each decoder of bytes from the network.

A harness returns when the decoder accepts the input, or refuses it with the documented error. It raises for any other
error, and when the decoded value breaks a rule.
"""

import contextlib
import struct
from collections.abc import Callable, Coroutine
from types import SimpleNamespace
from typing import Any

import msgspec

from raftq.api.http import identifiers, request_schemas
from raftq.api.http.problems import Problem
from raftq.api.http.request_schemas import Schema
from raftq.api.http.responses import JSON, MSGPACK
from raftq.api.interfaces import Limits
from raftq.api.request import reads, routing
from raftq.api.request.context import RequestContext
from raftq.api.request.routing import Router
from raftq.api.route_table import ROUTES
from raftq.api.routes import schedules, topics
from raftq.api.routes.messages import message_responses
from raftq.api.routes.messages.enqueue import checked_messages, pack_messages
from raftq.api.routes.messages.enqueue_blobs import split_into_parts
from raftq.api.state.loop_throttle import run_at_once
from raftq.api.streams import frames
from raftq.queues import commands, message_format
from raftq.queues.commands import VERSION_MAX
from raftq.queues.features.schedules import cron
from raftq.queues.views.view import PeekedMessage
from raftq.replication import entries
from raftq.replication.commands import UnknownCommand
from raftq.replication.network import wire
from raftq.replication.peer_messages import MESSAGES
from raftq.replication.raft import membership

_LIMITS = Limits(batch_bytes=100_000, request_bytes=100_000, body_bytes=50_000)
_ROUTES = Router(ROUTES)
_SCHEMAS = [route.request_schema for route in ROUTES if isinstance(route.request_schema, Schema)]
#: A cluster in which no message expires.
_VIEW: Any = SimpleNamespace(expires_at_ms=lambda *_: None, is_released_after_failure=lambda *_: False)


def frame(data: bytes) -> None:
    """A peer's stream of frames. The first byte sets the size of the pieces, and whether the peer is known."""
    if not data:
        return
    known, cut, data = data[0] & 0x80, data[0] & 0x7F or 1, data[1:]
    splitter = wire.Splitter(1 << 20 if known else wire.HELLO_BYTES_MAX)
    with contextlib.suppress(wire.Malformed):
        for at in range(0, len(data), cut):
            for payload in splitter.feed(data[at : at + cut]):
                assert len(payload) <= splitter.limit
                _opening(payload)
                _message(payload)
            assert len(splitter._partial) <= splitter.limit + 4 + cut


def message(data: bytes) -> None:
    """A frame of an accepted peer."""
    _message(memoryview(data))


def opening(data: bytes) -> None:
    """The first frame of a connection."""
    _opening(memoryview(data))


def _message(payload: memoryview) -> None:
    with contextlib.suppress(wire.Malformed):
        found = wire.message(payload)
        if found is not None:
            message_class = MESSAGES[found["type"]]
            assert message_class.__required_keys__ <= found.keys() <= message_class.__annotations__.keys()
            assert wire.message(memoryview(wire.frame(found))[4:]) == found


def _opening(payload: memoryview) -> None:
    with contextlib.suppress(wire.Malformed):
        found = wire.opening(payload)
        assert wire.opening(memoryview(wire.frame(found))[4:]) == found


def request(data: bytes) -> None:
    """The body of a request. The first byte chooses the route, and JSON or msgpack."""
    if data:
        schema = _SCHEMAS[data[0] % len(_SCHEMAS)]
        call = _call(data[1:], MSGPACK if data[0] & 0x80 else JSON)
        _told(lambda: _ended(call.decode(schema)))


def enqueue(data: bytes) -> None:
    """Messages of an enqueue: everything that is stored can be read again, in JSON and msgpack."""
    if not data:
        return
    call = _call(data[1:], MSGPACK if data[0] & 1 else JSON)
    packed = _told(lambda: _packed(call))
    for one in packed or ():
        assert message_format.unpack_message(one).kind in (message_format.JSON, message_format.BINARY)
        peeked = PeekedMessage(0, 1, 0, 0, 0, one, "ready")
        msgspec.json.decode(msgspec.json.encode(message_responses.peeked_message(_VIEW, 1, peeked, JSON)))
        msgspec.msgpack.encode(message_responses.peeked_message(_VIEW, 1, peeked, MSGPACK))


def _packed(call: RequestContext) -> list[bytes]:
    given = _ended(call.decode(request_schemas.ENQUEUE))
    messages = [given] if given.messages is None else checked_messages(call, given)
    stored = pack_messages(call, messages, given)
    for part in split_into_parts(messages, stored, "sender"):
        assert message_format.count_valid(part.blob)
    return stored


def definitions(data: bytes) -> None:
    """Filters, cron expressions and time zones. The next tick of an accepted schedule can be computed."""
    call = _call(data, JSON)

    def schedule() -> None:
        made = schedules._checked_schedule(call, _ended(call.decode(request_schemas.SCHEDULE)), None)
        cron.next_after(made, 1_800_000_000_000)

    _told(lambda: topics.filter_text(_ended(call.decode(request_schemas.SUBSCRIPTION)).filter or {}))
    _told(schedule)


def stream(data: bytes) -> None:
    """Frames of `/v1/stream`, in JSON or msgpack."""
    if not data:
        return
    form = list(frames.FORMATS.values())[data[0] & 1]
    for operation in _told(lambda: run_at_once(form.decode(data[1:]))) or ():
        if isinstance(operation, frames.InvalidOperation):
            form.frame([form.problem(operation.id, operation.problem)])


def target(data: bytes) -> None:
    """Path, query and headers of a request."""
    text = data.decode("utf-8", "surrogateescape")
    path, _, rest = text.partition("?")
    query, _, header = rest.partition("\n")
    call = _call(b"", JSON)
    call.target = f"{path}?{query}"
    for method in ("GET", "POST", "PUT", "DELETE"):
        found = _told(lambda method=method: _ROUTES.find(method, path))
        if found is None:
            continue
        route, call.parameters = found
        call.query = {}
        _told(lambda route=route: call.parse_query(route.query, route.request_schema))
        for name in call.query:
            _told(lambda name=name: reads.int_parameter(call, name, 1, minimum=0, maximum=500))
            _told(lambda name=name: reads.seconds_parameter(call, name, minimum=0, maximum=60))
            _told(lambda name=name: reads.name_parameter(call, name))
        for parameter in call.parameters:
            _told(lambda parameter=parameter: identifiers.queue_key(parameter))
            identifiers.parse_message_id(parameter)
            _told(lambda parameter=parameter: identifiers.parse_receipts([parameter]))
    headers = ("Accept", "Content-Type", "Raftq-Forward", "Raftq-Namespace")
    request = SimpleNamespace(headers={name: header for name in headers if header})
    _told(lambda: routing.plan_request(request, ROUTES[0], []))


def entry(data: bytes) -> None:
    """A log entry with its commands, as a leader sends it."""
    with contextlib.suppress(ValueError, struct.error):
        _, found = entries.decode(data)
        for command in found:
            _command(bytes(command))


def command(data: bytes) -> None:
    """One command of a log entry."""
    _command(data)


def configuration(data: bytes) -> None:
    """The log entry that holds the members of the cluster."""
    with contextlib.suppress(ValueError):
        membership.decode(data)


def _command(data: bytes) -> None:
    with contextlib.suppress(UnknownCommand):
        found = commands.decode(data)
        assert commands.decode(commands.encode(found)) == found


def _call(body: bytes, content_type: str) -> RequestContext:
    """A call whose body has been read."""
    call = RequestContext.__new__(RequestContext)
    replica = SimpleNamespace(stale=lambda: SimpleNamespace(version=VERSION_MAX))
    call.node = SimpleNamespace(limits=_LIMITS, tokens_required=False, replica=replica)
    call.request = SimpleNamespace(body_exists=True, headers={})
    call.content_type = call.response_type = content_type
    call.body, call.received = body, True
    call.token = call.route = call.attempt = None
    call.parameters, call.query = ["q"], {}
    return call


def _ended(waiting: Coroutine[Any, Any, Any]) -> Any:
    """Return the result of a coroutine that never waits."""
    try:
        waiting.send(None)
    except StopIteration as stopped:
        return stopped.value
    raise AssertionError("the coroutine waits")


def _told(done: Callable[[], Any]) -> Any:
    """Return the result, or None after a Problem with a 4xx status and a detail."""
    try:
        return done()
    except Problem as problem:
        refused = problem
    assert refused.status < 500, refused
    assert msgspec.json.decode(refused.body())["detail"]
    return None


HARNESSES: dict[str, Callable[[bytes], None]] = {
    each.__name__: each
    for each in (
        frame, message, opening, request, enqueue, definitions, stream, target, entry, command, configuration,
    )
}  # fmt: skip
