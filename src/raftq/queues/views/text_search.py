"""Finds a text in stored messages, however their producer has encoded it.

Bodies are stored exactly as they were sent, and JSON encoders differ: some escape `/`, `&`, `+` or all non-ASCII
characters, and some put spaces next to punctuation. A search ignores these differences, and the case of letters.
"""

import re
from collections.abc import Iterator
from functools import lru_cache
from typing import Final
from unicodedata import normalize

#: Bytes that are searched in one step. That takes 0.2 ms for plain text, and 5 ms for the worst escapes.
STEP_BYTES = 16 * 1024

#: JSON is escaped twice if it was sent inside a string, as with SQS.
_ESCAPE_DEPTH_MAX: Final = 2
#: The longest form of one character: a surrogate pair that is escaped twice.
_CHARACTER_BYTES_MAX: Final = len(r"\\ud83d\\ude00")
#: Room for the indentation within a match.
_INDENTATION_BYTES: Final = 1024
_PUNCTUATION: Final = ":,[]{}"
_SHORT_ESCAPES: Final = {'\\"': '"', "\\/": "/", "\\n": "\n", "\\r": "\r", "\\t": "\t", "\\b": "\b", "\\f": "\f"}
#: The command line prints a control character in this form.
_HEX_ESCAPE: Final = re.compile(r"\\x(?=[0-9a-f]{2})")


class TextSearch:
    """Searches for any of the given texts, each as it was typed or as it was copied from a listing."""

    def __init__(self, texts: tuple[bytes, ...]) -> None:
        typed = {text.decode(errors="replace") for text in texts}
        typed |= {_unescape(_HEX_ESCAPE.sub(r"\\u00", text)) for text in typed}
        # Only the search text is normalized, because normalizing a crafted body takes quadratic time.
        forms = {form for text in typed for form in (text, normalize("NFC", text), normalize("NFD", text))}
        self._texts = {_fold(form) for form in forms}
        self._compact_texts = {_compact(text) for text in self._texts if not set(text).isdisjoint(_PUNCTUATION)}
        self._overlap = max(map(len, self._texts), default=0) * _CHARACTER_BYTES_MAX + _INDENTATION_BYTES

    def is_in(self, data: bytes) -> bool:
        return any(found for found, _ in self.steps(data))

    def steps(self, data: bytes) -> Iterator[tuple[bool, int]]:
        """Search the data in parts. For each part, yield whether it contains the text, and its size."""
        for offset in range(0, len(data), STEP_BYTES):
            part = data[offset : offset + STEP_BYTES + self._overlap]
            yield self._is_in_text(part.decode(errors="ignore")), len(part)

    def _is_in_text(self, text: str, depth: int = 0) -> bool:
        folded = _fold(text)
        if any(wanted in folded for wanted in self._texts):
            return True
        if self._compact_texts:
            compact = _compact(folded)
            if any(wanted in compact for wanted in self._compact_texts):
                return True
        return depth < _ESCAPE_DEPTH_MAX and "\\" in text and self._is_in_text(_unescape(text), depth + 1)


@lru_cache(maxsize=16)
def search_for(texts: tuple[bytes, ...]) -> TextSearch:
    return TextSearch(texts)


def _fold(text: str) -> str:
    """Remove the case of letters. The dotted and the dotless i of Turkish both become a plain i."""
    return text.casefold().replace("i\N{COMBINING DOT ABOVE}", "i").replace("\N{LATIN SMALL LETTER DOTLESS I}", "i")


def _compact(text: str) -> str:
    """Remove the white space next to JSON's punctuation. Any other run of white space becomes one space."""
    # The markers preserve white space at both ends, where it may separate a search text from a longer word.
    text = " ".join(f"<{text}>".split())[1:-1]
    for mark in _PUNCTUATION:
        text = text.replace(f"{mark} ", mark).replace(f" {mark}", mark)
    return text


def _unescape(text: str) -> str:
    """Resolve the escapes of JSON strings, in a text that need not be valid JSON.

    This uses only string methods and codecs, because a regular expression would call Python for each escape.
    """
    text = text.replace("\\\\", "\\u005c")
    for escape, character in _SHORT_ESCAPES.items():
        text = text.replace(escape, character)
    # The codec would take a backslash before a non-Latin character for an escaped backslash, which only loses a match.
    text = text.encode("raw_unicode_escape").decode("raw_unicode_escape", "replace")
    return text.encode("utf-16", "surrogatepass").decode("utf-16", "replace")
