"""`JsonTextClient`: an `AsyncClient` that returns JSON bodies as the exact text that was enqueued, not as Python
values.

A JSON number may have more digits than a Python float can hold. So responses that contain messages are requested as
JSON instead of msgpack.
"""

from base64 import b64decode
from collections.abc import Sequence
from typing import Any, cast

import msgspec

from raftq.client.client import AsyncClient
from raftq.client.connection.api_request import ApiRequest
from raftq.client.encoding.body_encoding import JsonText, encode_json
from raftq.client.errors import OutcomeUnknown
from raftq.client.models import Leased, LeasedMessage, Message, Page
from raftq.client.settings import ScheduleState

JSON = "application/json"


class JsonTextClient(AsyncClient):
    """Accepts `JsonText` as a message body, and returns all bodies other than strings and bytes as `JsonText`."""

    _is_of_command = True

    async def _exchange[T](self, request: ApiRequest, kind: type[T], value: Any = None) -> T:
        if value is not None:
            try:
                request = request._replace(body=msgspec.msgpack.encode(value))
            except TypeError:  # the value contains `JsonText`, which msgpack cannot encode
                request = request._replace(body=encode_json(value), content_type=JSON)
        if kind not in _WITH_RAW_BODIES:
            return await super()._exchange(request, kind)
        data = await self._caller.call(request._replace(accept=JSON))
        try:
            response: Any = msgspec.json.decode(data, type=_WITH_RAW_BODIES[kind])
            if kind is ScheduleState:
                schedule = msgspec.json.decode(data)
                schedule["message"]["body"] = _body(response.message.body, response.message.encoding)
                return cast("T", schedule)
        except msgspec.DecodeError as error:
            raise OutcomeUnknown(f"the answer is not from raftq: {error}") from error
        messages = [response] if kind is Message else response.messages
        for message in messages:
            message.body = _body(message.body, message.encoding)
        return cast("T", response)


def _body(sent: msgspec.Raw, encoding: str | None) -> Any:
    text = bytes(sent)
    if encoding is not None:
        return b64decode(msgspec.json.decode(text, type=str))
    return msgspec.json.decode(text, type=str) if text.startswith(b'"') else JsonText(text)


class _RawBody(msgspec.Struct):
    body: msgspec.Raw
    encoding: str | None = None


class _RawSchedule(msgspec.Struct):
    message: _RawBody


class _RawMessage(Message, kw_only=True):
    body: msgspec.Raw = msgspec.Raw(b"null")
    encoding: str | None = None


class _RawLeasedMessage(LeasedMessage, kw_only=True):
    body: msgspec.Raw
    encoding: str | None = None


class _RawLeased(Leased, kw_only=True):
    messages: Sequence[_RawLeasedMessage]  # type: ignore[assignment]


class _RawPage(Page, kw_only=True):
    messages: Sequence[_RawMessage]  # type: ignore[assignment]


#: Response type -> its variant that leaves message bodies as raw JSON.
_WITH_RAW_BODIES: dict[Any, Any] = {
    Leased: _RawLeased,
    Page: _RawPage,
    Message: _RawMessage,
    ScheduleState: _RawSchedule,
}
