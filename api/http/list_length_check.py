"""Refuses a large request that has too many list items, before it is decoded.

8 MB can hold 700,000 messages, and decoding them would block the event loop for 200 ms. The check stops at the first
item over the limit.
"""

from functools import cache
from itertools import takewhile
from types import GenericAlias
from typing import Any

import msgspec
from msgspec.structs import astuple

from raftq.api.http.problems import Problem
from raftq.api.http.responses import JSON

#: Requests up to this size are decoded without this check.
UNCHECKED_BYTES = 1024 * 1024
#: Hard limit on the length of a list of messages, receipts or results, whatever the node's settings.
_ITEMS_MAX = 1000
_TOO_LONG = "Expected `array` of at most length"


@cache
def _array(length_max: int) -> Any:
    """Return the type of an array that msgspec stops reading after `length_max` items."""
    fields = [(f"item_{number}", msgspec.Raw, msgspec.Raw()) for number in range(length_max)]
    return msgspec.defstruct("_Items", fields, array_like=True, forbid_unknown_fields=True, gc=False)


@cache
def _lists() -> Any:
    """Return the type of the lists in a request. It takes 1 MiB, and most nodes never get so large a request."""
    fields = [(name, _array(_ITEMS_MAX) | None, None) for name in ("messages", "receipts", "results")]
    # A transaction may have an operation for each of its messages, and one for each of its receipts.
    return msgspec.defstruct("_Lists", [*fields, ("operations", _array(2 * _ITEMS_MAX) | None, None)], gc=False)


def check(data: bytes | msgspec.Raw, content_type: str) -> None:
    """Raises Problem 413 for a list that is too long. Other errors are left to the decoder of the request."""
    decoder: Any = msgspec.json.Decoder if content_type is JSON else msgspec.msgpack.Decoder
    request = decoder(_lists())
    operation = decoder(GenericAlias(dict, (str, _lists())))
    items = 0
    try:
        for raw_operation in _present(request.decode(data).operations):
            for lists in operation.decode(raw_operation).values():
                items += len(_present(lists.messages)) + len(_present(lists.receipts))
            if items > 2 * _ITEMS_MAX:  # a transaction may have _ITEMS_MAX messages plus _ITEMS_MAX receipts
                raise _too_long()
    except (msgspec.MsgspecError, RecursionError) as error:
        if str(error).startswith(_TOO_LONG):
            raise _too_long() from None


def _present(items: msgspec.Struct | None) -> list[msgspec.Raw]:
    return [] if items is None else list(takewhile(len, astuple(items)))


def _too_long() -> Problem:
    detail = f"The request has too many items: a request takes at most {_ITEMS_MAX:,} messages or receipts."
    return Problem("too-large", detail, reason="too_many_items")
