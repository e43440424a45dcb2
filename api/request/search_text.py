"""Prepares the query parameter `text` for a search in stored messages."""

from __future__ import annotations

import msgspec

from raftq.api.http import problems

TEXT_CHARACTERS_MAX = 200


def search_forms(text: str) -> set[bytes]:
    """Return the text and its JSON-escaped forms in lower case. The set is empty for an empty text.

    `TextSearch` needs only the text. The other forms are for nodes of 0.5.0, which compare bytes when they answer a
    query of the archive. Raises Problem 422.
    """
    if len(text) > TEXT_CHARACTERS_MAX:
        raise problems.invalid("query.text", f"give at most {TEXT_CHARACTERS_MAX} characters")
    forms = text.encode("utf-8", "replace"), msgspec.json.encode(text)[1:-1], _ascii_escaped(text)
    return {form.lower() for form in forms if form}


def _ascii_escaped(text: str) -> bytes:
    """Return the text as it appears inside a JSON string in which all non-ASCII characters are escaped."""
    units = msgspec.json.encode(text)[1:-1].decode().encode("utf-16-be", "surrogatepass")
    pairs = [int.from_bytes(units[offset : offset + 2], "big") for offset in range(0, len(units), 2)]
    return b"".join(b"%c" % unit if unit < 128 else b"\\u%04x" % unit for unit in pairs)
