"""Reads from a message which handler it is meant for."""

import re
from contextlib import suppress
from typing import Any, Final

import msgspec

from raftq.queues.compressed_body import DamagedBody
from raftq.queues.message_format import JSON, UnpackedMessage

HANDLER_CHARACTERS_MAX: Final = 200
#: The beginning of the body of a Django task.
_DJANGO_TASK: Final = re.compile(rb'\{"task": ?"([^"\\]{1,200})"')


class _Names(msgspec.Struct):
    """The attributes that name a handler: of raftq's workers, and of Celery."""

    kind: Any = None
    task: Any = None


_decode = msgspec.json.Decoder(_Names).decode


def handler_of(message: UnpackedMessage) -> str | None:
    """Return the message's attribute `kind`, or its Celery or Django task."""
    try:
        names = _decode(message.attributes or b"{}")
    except msgspec.DecodeError, UnicodeError, RecursionError:  # for example, a number is out of range
        names = _Names()
    for name in (names.kind, names.task):
        if isinstance(name, str):
            return name[:HANDLER_CHARACTERS_MAX]
    with suppress(DamagedBody):  # monitoring must not stop the state machine
        if message.kind == JSON and (task := _DJANGO_TASK.match(message.body)):
            return task[1].decode(errors="replace")
    return None
