"""Filters select messages by their attributes, or by their JSON body. Subscriptions to topics and redrives use them.

A filter is a JSON object `{"attribute": [condition, ...]}`. Each attribute must meet at least one of its conditions:

    a text, a number, true or false     the attribute is equal to it
    {"prefix": "eu-"}                   the attribute is a text that starts with it
    {"exists": false}                   the message does not have the attribute (true: it has)
    {"anything_but": ["a", 1]}          the message has the attribute, with another value than these
    {"numeric": [">=", 1, "<", 10]}     the attribute is a number within one or two bounds
    {"suffix": ".png"}                  the attribute is a text that ends with it
    {"anything_but": {"prefix": "a"}}   the message has the attribute, and it is not a text that starts with this

The last two need machine version 7. These need machine version 10:

    {"equals_ignore_case": "eu"}        the attribute is this text, in upper or lower case
    {"wildcard": "eu-*-1"}              the attribute is a text of this form: * stands for any characters
    {"cidr": "10.0.0.0/24"}             the attribute is an IP address of this network
    {"anything_but": {"suffix": "a"}}   also with equals_ignore_case and wildcard
    null                                it is null, which only fields of a body and elements of arrays can be

From that version on, a filter can have two more members. `"$or": [{...}, {...}]` has at least two filters, of which
one must match. `"$body": {...}` selects by the fields of a JSON body, and can be nested like the body. If a field has
an array, one of its elements must match. `"a.b"` stands for the field `b` of `a`, too.

Numbers are compared by exact value: 1 equals 1.0. true and false are not numbers, and a text never equals a number.
`{}` matches every message. A filter gives the same result on every node.
"""

import re
from collections.abc import Iterator
from typing import Any, Final

import msgspec

from raftq.queues import versions
from raftq.queues.features.topics.body_index import Level
from raftq.queues.features.topics.conditions import ABSENT, OPERANDS, Conditions
from raftq.queues.message_format import UnpackedMessage

ATTRIBUTES_MAX = 10
#: Maximum number of values and conditions in one filter. Each value of an `anything_but` counts as one.
VALUES_MAX = 150
#: Maximum number of conditions in one filter. All plain values of one array count as one condition, and so do all
#: values of an `anything_but`, because each such set is tested with a single lookup.
CONDITIONS_MAX = 50
#: Maximum size of a filter's JSON text.
BYTES_MAX = 8 * 1024
_EARLIER_VALUES_MAX = 50
_EARLIER_BYTES_MAX = 4 * 1024
#: Maximum nesting depth of a filter, and of a body that a filter can match. The limits are explicit because Python's
#: own recursion limit may differ between nodes, and all nodes must get the same result.
FILTER_DEPTH_MAX = 16
BODY_DEPTH_MAX = 100
_OR = "$or"
_BODY = "$body"
_NOT_STRUCTURE: Final = bytes(set(range(256)) - set(b'[]{}"'))
_BRACES_TO_BRACKETS: Final = bytes.maketrans(b"{}", b"[]")
#: The JSON escape of a high surrogate without its low half, or the reverse.
_LONE_SURROGATE: Final = re.compile(
    rb"\\u[dD](?:[89abAB][0-9a-fA-F]{2}(?!\\u[dD][c-fC-F])|(?<!\\u[dD][89abAB]..\\u[dD])[c-fC-F][0-9a-fA-F]{2})"
)

_decode = msgspec.json.Decoder().decode
_decode_attributes = msgspec.json.Decoder(dict[str, Any]).decode


class _Fields:
    """The conditions of a `$body` filter on the fields of one JSON object in the message body."""

    __slots__ = ("alternatives", "fields", "matches_empty")

    def __init__(self) -> None:
        self.fields: dict[str, Conditions | _Fields] = {}
        #: The `$or` clauses. In each clause, at least one alternative must match.
        self.alternatives: list[list[_Fields]] = []
        #: Whether an empty object matches these conditions. A missing object is treated as empty.
        self.matches_empty = False

    def select(self, level: Level) -> set[int]:
        """Return the indexes of the JSON objects in `level` that match.

        The set may be cached, so the caller must not modify it.
        """
        found = None
        for rows in self._rows_per_condition(level):
            found = rows if found is None else found & rows
            if not found:
                break
        return level.rows() if found is None else found

    def _rows_per_condition(self, level: Level) -> Iterator[set[int]]:
        for name, inner in self.fields.items():
            column = level.column(name)
            if isinstance(inner, _Fields):
                owners, below = column.objects()
                rows = set(map(owners.__getitem__, inner.select(below)))
                yield rows | level.rows().difference(owners) if inner.matches_empty else rows
            else:
                rows = column.select(inner)
                yield rows | level.rows().difference(column.scalars()[0]) if inner.absent else rows
        for options in self.alternatives:
            yield set().union(*[item.select(level) for item in options])


class Filter:
    __slots__ = ("_alternatives", "_attributes", "_body", "since", "text")

    def __init__(self, text: bytes, attributes: dict[str, Conditions]) -> None:
        #: The filter as compact JSON, for storing and displaying it.
        self.text = text
        self._attributes = attributes
        #: The `$or` clauses. In each clause, at least one filter must match.
        self._alternatives: list[list[Filter]] = []
        self._body: _Fields | None = None
        #: The first machine version that supports all conditions of this filter.
        self.since = max([conditions.since for conditions in attributes.values()], default=1)

    @property
    def matches_all(self) -> bool:
        return not (self._attributes or self._alternatives or self._body)

    @property
    def reads_body(self) -> bool:
        return self._body is not None or any(item.reads_body for options in self._alternatives for item in options)

    def matches(self, attributes: bytes, body: bytes = b"") -> bool:
        """Return whether the filter matches a message. `attributes` is JSON text, or b"" for no attributes."""
        return self.matches_parsed(parse_attributes(attributes), parse_body(body) if self.reads_body else None)

    def matches_message(self, message: UnpackedMessage) -> bool:
        """Like `matches`. A compressed body is expanded only if the filter reads it."""
        return self.matches(message.attributes, message.body if self.reads_body else b"")

    def matches_parsed(self, attributes: dict[str, Any], body: Level | None = None) -> bool:
        """Like `matches`, for a message that was already parsed with `parse_attributes` and `parse_body`."""
        if not all(conditions.matches(attributes.get(name, ABSENT)) for name, conditions in self._attributes.items()):
            return False
        if not all(any(item.matches_parsed(attributes, body) for item in options) for options in self._alternatives):
            return False
        return self._body is None or (body is not None and bool(self._body.select(body)))


def parse_attributes(attributes: bytes) -> dict[str, Any]:
    """Decode a message's attributes from JSON. Text that is not a JSON object gives no attributes."""
    if not attributes:
        return {}
    try:
        return _decode_attributes(attributes)
    except msgspec.DecodeError:
        return {}


def parse_body(body: bytes, version: int = versions.VERSION_MAX) -> Level | None:
    """Parse a message body that is a JSON object, or a JSON string that contains one. Return None for any other body.

    Pass the same result to all filters, so that they share its indexes.
    """
    try:
        found = _decode_body(body, version)
        if isinstance(found, str):
            found = _decode_body(found.encode(), version)
    except msgspec.DecodeError, UnicodeError:
        return None
    return Level([found]) if isinstance(found, dict) else None


def _decode_body(text: bytes, version: int) -> Any:
    try:
        return _decode(text) if _is_within_depth_limit(text) else None
    except msgspec.DecodeError:
        if version < versions.LONE_SURROGATES:
            raise
        return _decode(replace_lone_surrogates(text))


def replace_lone_surrogates(text: bytes) -> bytes:
    """Return the JSON text with U+FFFD for each lone surrogate, which msgspec refuses.

    JavaScript and Java write one if a string was cut inside an emoji.
    """
    # After this replacement, each backslash begins an escape.
    return _LONE_SURROGATE.sub("\ufffd".encode(), text.replace(rb"\\", rb"\u005c"))


def _is_within_depth_limit(text: bytes) -> bool:
    """Return whether the JSON text is nested at most BODY_DEPTH_MAX deep, without parsing it."""
    structure = text.replace(rb"\\", b"").replace(rb"\"", b"").translate(_BRACES_TO_BRACKETS, _NOT_STRUCTURE)
    # Keep only the brackets outside JSON strings: after splitting at quotes, these are in every second piece. Pairs of
    # adjacent quotes are removed first, which does not change the result and leaves far fewer pieces.
    brackets = b"".join(structure.replace(b'""', b"").split(b'"')[::2])
    for _ in range(BODY_DEPTH_MAX):
        if not brackets:
            return True
        brackets = brackets.replace(b"[]", b"")
    return not brackets


def parse(text: bytes) -> Filter:
    """Parse a filter. Raises ValueError with the position and the reason."""
    if len(text) > BYTES_MAX:
        raise ValueError(f"a filter can have at most {BYTES_MAX:,} bytes, this one has {len(text):,}")
    try:
        source = _decode(text)
    except (msgspec.DecodeError, UnicodeError, RecursionError) as error:
        raise ValueError(f"is not JSON ({error})") from error
    if not isinstance(source, dict):
        raise ValueError('is an object like {"attribute": [condition, ...]}')
    parser = _Parser()
    found = parser.filter(source, 0)
    if parser.values > _EARLIER_VALUES_MAX or len(text) > _EARLIER_BYTES_MAX:
        found.since = versions.LARGE_FILTERS
    return found


class _Parser:
    def __init__(self) -> None:
        self.values = self._conditions_count = 0

    def filter(self, source: dict[str, Any], depth: int) -> Filter:
        """Build a `Filter` from its decoded JSON object, at nesting level `depth`. Raises ValueError."""
        if len(source) > ATTRIBUTES_MAX:
            raise ValueError(f"a filter can have at most {ATTRIBUTES_MAX} attributes, this one has {len(source)}")
        has_or = has_or_clause(source)
        body = isinstance(source.get(_BODY), dict)
        special = {_OR: has_or, _BODY: body}
        found = Filter(
            msgspec.json.encode(source),
            {name: self._conditions(name, item) for name, item in source.items() if not special.get(name)},
        )
        if has_or:
            found._alternatives = [[self.filter(item, _deeper(depth)) for item in source[_OR]]]
        if body:
            found._body = self._fields(source[_BODY], _deeper(depth))
        if has_or or body:
            found.since = versions.BODY_FILTERS
        return found

    def _fields(self, source: dict[str, Any], depth: int) -> _Fields:
        found = _Fields()
        for name, inner in source.items():
            if name == _OR and has_or_clause(source):
                found.alternatives.append([self._fields(item, _deeper(depth)) for item in inner])
            elif isinstance(inner, dict):
                found.fields[name] = self._fields(inner, _deeper(depth))
            else:
                found.fields[name] = self._conditions(name, inner)
        found.matches_empty = bool(found.select(Level([{}])))
        return found

    def _conditions(self, name: str, source: Any) -> Conditions:
        if not isinstance(source, list) or not source:
            raise ValueError(f"{name[:40]}: give an array of conditions, at least one")
        self.values += sum(_value_count(condition) for condition in source)
        if self.values > VALUES_MAX:
            raise ValueError(f"a filter can have at most {VALUES_MAX} values, those of anything_but included")
        objects = sum(isinstance(condition, dict) for condition in source)
        self._conditions_count += objects + (objects < len(source))
        if self._conditions_count > CONDITIONS_MAX:
            raise ValueError(f"a filter can have at most {CONDITIONS_MAX} conditions; a list of values counts as one")
        found = Conditions()
        for at, condition in enumerate(source):
            found.add(f"{name[:40]}[{at}]", condition)
        return found


def _deeper(depth: int) -> int:
    if depth >= FILTER_DEPTH_MAX:
        raise ValueError(f"a filter can be nested {FILTER_DEPTH_MAX} deep")
    return depth + 1


def has_or_clause(source: dict[str, Any]) -> bool:
    """Return whether `$or` contains a list of filters.

    Otherwise `$or` is a plain attribute name, as it was before the operator existed.
    """
    options = source.get(_OR)
    if not isinstance(options, list) or len(options) < 2:
        return False
    return all(isinstance(item, dict) and item and OPERANDS.keys().isdisjoint(item) for item in options)


def _value_count(condition: Any) -> int:
    excluded = condition.get("anything_but") if isinstance(condition, dict) else None
    return max(len(excluded), 1) if isinstance(excluded, list) else 1
