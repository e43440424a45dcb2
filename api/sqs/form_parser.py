"""Parses the form of an AWS query request in steps, and stores only the fields that some operation can read.

A form can have 8 MiB of percent escapes, or millions of fields. `parse_qsl` would block the event loop for seconds, and
take 80 times the form's size in memory.
"""

from collections.abc import Collection
from typing import Final
from urllib.parse import parse_qsl, unquote_to_bytes

from raftq.api.sqs.query_protocol import NUMBER, Layout, Tree
from raftq.api.state.loop_throttle import Steps

#: One step decodes at most this many bytes, which takes about 3 ms if they are all escapes or tiny fields.
STEP_BYTES: Final = 4096
#: No layout has this many levels.
_DEPTH_MAX: Final = 16
#: Stands in a tree for all names that no operation reads at that place.
_UNKNOWN: Final = "?"


class Form:
    def __init__(self, layout: Layout, versions: Collection[str]) -> None:
        """`versions` are the values of the field `Version` that are of interest."""
        self._layout = layout
        self._known_versions = versions
        #: The first field `Action`.
        self.action: str | None = None
        self.versions: set[str] = set()
        self.tree: Tree = {}

    def parse(self, data: bytes) -> Steps[None]:
        """Add the fields of a form, as `parse_qsl` reads them. Raises UnicodeError for bytes that are not UTF-8."""
        start = 0
        while len(data) - start > STEP_BYTES:
            end = data.rfind(b"&", start, start + STEP_BYTES)
            if end >= 0:
                self.parse_text(data[start:end].decode())
            else:
                end = _find(data, b"&", start, len(data))
                equals = _find(data, b"=", start, end)
                self._add((yield from _unquote(data, start, equals)), (yield from _unquote(data, equals + 1, end)))
            start = end + 1
            yield
        self.parse_text(data[start:].decode())

    def parse_text(self, text: str) -> None:
        """Add the fields of a short form at once."""
        for name, value in parse_qsl(text, keep_blank_values=True):
            self._add(name, value)

    def _add(self, name: str, value: str) -> None:
        if name == "Action" and self.action is None:
            self.action = value
        elif name == "Version" and value in self._known_versions:
            self.versions.add(value)
        *path, last = name.split(".", _DEPTH_MAX)
        branch = self.tree
        layout = self._layout
        for step in path:
            inner = layout.get(NUMBER if step.isdecimal() else step)
            if inner is None:
                branch[_UNKNOWN] = ""
                return
            child = branch.setdefault(step, {})
            if not isinstance(child, dict):  # the form has both `a` and `a.1`
                return
            branch = child
            layout = inner
        if (NUMBER if last.isdecimal() else last) in layout:
            branch[last] = value
        else:
            branch[_UNKNOWN] = ""


def _find(data: bytes, separator: bytes, start: int, end: int) -> int:
    found = data.find(separator, start, end)
    return end if found < 0 else found


def _unquote(data: bytes, start: int, end: int) -> Steps[str]:
    """Decode a long name or value."""
    if not (field := data[start:end]).isascii():
        field.decode()
    del field
    decoded = bytearray()
    while start < end:
        stop = min(start + STEP_BYTES, end)
        if stop < end and (escape := data.rfind(b"%", stop - 2, stop)) >= 0:
            stop = escape
        decoded += unquote_to_bytes(data[start:stop].replace(b"+", b" "))
        start = stop
        yield
    return decoded.decode(errors="replace")
