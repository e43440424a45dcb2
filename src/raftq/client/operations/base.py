"""What all operations share: sends a request, and decodes its response."""

from abc import ABC, abstractmethod
from collections.abc import Mapping
from typing import Any, Literal, cast, is_typeddict
from urllib.parse import quote, urlencode

import msgspec

from raftq.client.connection.api_request import MSGPACK, ApiRequest
from raftq.client.connection.request_ids import reply_cache_seconds
from raftq.client.connection.request_retries import RequestSender
from raftq.client.encoding.codec import PayloadCodec
from raftq.client.encoding.text_bodies import with_text_bodies
from raftq.client.errors import OutcomeUnknown, is_missing
from raftq.client.validation import check_fields, check_message_id, queue_name

#: Consistency of a read. `stale` reads go to the nodes round robin, are served from each node's applied state, and need
#: no leader.
Consistency = Literal["linearizable", "stale"]


class BaseOperations(ABC):
    _caller: RequestSender
    _coding = PayloadCodec()

    @abstractmethod
    async def _check_recipients(self, request: Any) -> None:
        """Raise ValueError if a message of the request would not reach the handler that built it."""

    async def read[T](self, path: str, kind: type[T]) -> T:
        """Send a GET request for any `path` of the API, and decode the response as the type `kind`.

        Example::

            await client.read("/v1/topics?prefix=a", dict)
        """
        return await self._get(path, kind)

    async def _post[T](self, path: str, body: dict[str, Any], kind: type[T]) -> T:
        return await self._exchange(ApiRequest("POST", path, reply_cache_seconds=reply_cache_seconds(body)), kind, body)

    async def _put[T](self, path: str, value: Any, kind: type[T]) -> T:
        return await self._exchange(ApiRequest("PUT", path, idempotent=True), kind, value)

    async def _get[T](self, path: str, kind: type[T], consistency: Consistency = "linearizable", **query: Any) -> T:
        return await self._exchange(read_request(path, consistency, **query), kind)

    async def _delete(self, path: str) -> bytes | None:
        """Send a DELETE and return the response body.

        Return None if the first response was lost and a retry finds the resource gone.
        """
        try:
            return await self._caller.call(ApiRequest.deletion(path))
        except OutcomeUnknown as error:
            if not is_missing(error.__cause__):
                raise
            return None

    async def _exchange[T](self, api_request: ApiRequest, kind: type[T], value: Any = None) -> T:
        """Send the request, with `value` as its body unless that is None, and decode the response as `kind`."""
        if value is not None:
            if isinstance(value, Mapping):
                check_fields(value)
            await self._check_recipients(value)
            api_request = api_request._replace(body=self._coding.encode(value))
        response = await self._caller.call(self._with_text_bodies(api_request))
        return self._coding.decode(decode_response(response, kind))

    def _with_text_bodies(self, api_request: ApiRequest) -> ApiRequest:
        """Convert the bodies of new messages to JSON text, which spares the leader that work."""
        has_messages = api_request.path.endswith(("/messages", "/transactions")) and api_request.method == "POST"
        is_for_node = api_request.content_type == MSGPACK and not self._coding.is_suspended
        if not api_request.body or not has_messages or not is_for_node:
            return api_request
        converted = with_text_bodies(api_request.body)
        if not converted:
            return api_request
        return api_request._replace(body=converted, fallback_body=api_request.body)

    async def _list[T](self, path: str, field: str, kind: type[T], consistency: Consistency, **query: Any) -> list[T]:
        """Fetch all pages of a listing and return their items. `field` is the key of the items in each page."""
        found: list[T] = []
        cursor = None
        while True:
            page = await self._get(path, dict[str, Any], consistency, limit=500, cursor=cursor, **query)
            items = page[field]
            found += items if is_typeddict(kind) else msgspec.convert(items, list[kind])  # type: ignore[valid-type]
            cursor = page.get("cursor")
            if cursor is None:
                return found


def read_request(path: str, consistency: Consistency = "linearizable", **query: Any) -> ApiRequest:
    stale = consistency == "stale"
    parameters = {name: value for name, value in query.items() if value not in (None, "")}
    text = urlencode(parameters | {"consistency": consistency} if stale else parameters)
    return ApiRequest("GET", f"{path}?{text}" if text else path, idempotent=True, any_node=stale)


def queue_path(queue: str, rest: str = "") -> str:
    return f"/v1/queues/{queue_name(queue)}{rest}"


def message_path(queue: str, message_id: str) -> str:
    check_message_id(message_id)
    return queue_path(queue, f"/messages/{quote(message_id, safe='')}")


def decode_response[T](data: bytes, kind: type[T]) -> T:
    # Decode a TypedDict as a plain dict, without checking its fields, because newer nodes send more fields and older
    # nodes fewer.
    strict: Any = dict[str, Any] if is_typeddict(kind) else kind
    try:
        return cast("T", msgspec.msgpack.decode(data, type=strict))
    except msgspec.DecodeError as error:
        # The body is unreadable, but the HTTP status was a success, so the request may have been applied.
        what = f"the answer is not from raftq ({error}), it begins with {data[:30]!r}"
        raise OutcomeUnknown(f"{what}: check that the URL is that of a node") from error
