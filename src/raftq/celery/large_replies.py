"""Splits a worker's reply to a command into several messages, and joins them again.

`inspect reserved` contains the arguments of all tasks, and the reply to a new worker contains all revoked ids.
A part is no envelope.
"""

import time
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from raftq.client.models import NewMessage

#: The nodes' default limit.
_BYTES_MAX: Final = 2**20
#: In JSON, a character needs at most four bytes here, because the text has no control characters.
_PART_CHARACTERS: Final = 250_000
#: The parts of a reply expire before then, so the missing ones cannot arrive any more.
_INCOMPLETE_SECONDS: Final = 300.0


class _Part(msgspec.Struct):
    part_of: str
    parts: int
    text: str


def split(message: NewMessage, reply_id: str) -> list[NewMessage]:
    """Return the messages to send, in this order."""
    if len(encoded := msgspec.json.encode(message.body)) <= _BYTES_MAX:
        return [message]
    text = encoded.decode()
    starts = range(0, len(text), _PART_CHARACTERS)
    parts = (_Part(reply_id, len(starts), text[start : start + _PART_CHARACTERS]) for start in starts)
    return [replace(message, body=msgspec.to_builtins(part)) for part in parts]


class Assembler:
    def __init__(self) -> None:
        #: Reply id -> the arrival time of its first part, and the texts so far.
        self._incomplete: dict[str, tuple[float, list[str]]] = {}

    def add(self, body: Any) -> Any:
        """Return the whole body, or None while parts are missing."""
        try:
            part = msgspec.convert(body, _Part)
        except msgspec.ValidationError:
            return body
        now = time.monotonic()
        self._incomplete = {key: each for key, each in self._incomplete.items() if now - each[0] < _INCOMPLETE_SECONDS}
        _, texts = self._incomplete.setdefault(part.part_of, (now, []))
        texts.append(part.text)
        if len(texts) < part.parts:
            return None
        del self._incomplete[part.part_of]
        try:
            return msgspec.json.decode("".join(texts))
        except msgspec.DecodeError:
            return None
