"""Evaluates a filter's conditions on one value: an attribute of a message, or a field of its body. `filters` has the
syntax.

A condition gives the same result on every node, whichever Python version the node runs.
"""

from bisect import bisect_left, bisect_right
from collections import defaultdict
from collections.abc import Callable, Iterable
from functools import cached_property
from ipaddress import ip_address, ip_network
from operator import itemgetter
from typing import Any, Final, NamedTuple

from raftq.queues import versions

#: Sentinel for an attribute or field that the message does not have.
ABSENT: Final = object()
#: Sentinels for JSON's true and false in comparisons, because in Python 1 == True.
_TRUE = object()
_FALSE = object()
_INT_MIN = -(1 << 63)
_INT_MAX = (1 << 63) - 1
#: A bound of a numeric interval: `(x, 0)` sorts directly before all numbers equal to x, and `(x, 1)` directly after
#: them.
_Edge = tuple[float, int]
_LOWEST_EDGE = (float("-inf"), 0)
_HIGHEST_EDGE = (float("inf"), 1)
#: Lowercase mapping for Latin, Greek and Cyrillic letters only. Python versions differ on letters that were added to
#: Unicode later, and a filter must give the same result on every node.
_LOWER: Final = {at: chr(at).lower() for at in range(0x530)}

#: An IP address as (IP version, integer value).
_Address = tuple[int, int]


class ValueSet:
    """A set of distinct JSON scalars, normalized by `comparable`, with indexes that are built when a condition first
    needs them.
    """

    def __init__(self, values: set[Any]) -> None:
        self.all = values

    @cached_property
    def texts(self) -> list[str]:
        return sorted([value for value in self.all if type(value) is str])

    @cached_property
    def numbers(self) -> list[float]:
        return sorted([value for value in self.all if type(value) in (int, float)])

    @cached_property
    def by_lower_case(self) -> dict[str, list[str]]:
        found = defaultdict(list)
        for text in self.texts:
            found[_lower(text)].append(text)
        return found

    @cached_property
    def addresses(self) -> list[tuple[_Address, str]]:
        return sorted([(address, text) for text in self.texts if (address := _address(text)) is not None])

    @cached_property
    def joined(self) -> str:
        return "".join(self.texts)

    @cached_property
    def _reversed(self) -> list[str]:
        return sorted([text[::-1] for text in self.texts])

    def with_prefix(self, prefix: str) -> list[str]:
        return _with_prefix(self.texts, prefix)

    def with_suffix(self, suffix: str) -> list[str]:
        return [text[::-1] for text in _with_prefix(self._reversed, suffix[::-1])]

    def count_below(self, edge: _Edge) -> int:
        """Return how many of the set's numbers sort before the interval bound `edge`."""
        return (bisect_right if edge[1] else bisect_left)(self.numbers, edge[0])


def _with_prefix(texts: list[str], prefix: str) -> list[str]:
    """Return the strings in the sorted list `texts` that start with `prefix`."""
    return texts[bisect_left(texts, prefix) : bisect_right(texts, prefix, key=lambda text: text[: len(prefix)])]


class _TextTest(NamedTuple):
    """A condition on strings, in two equivalent forms: `passes` tests one string, and `select` searches
    a `ValueSet`.
    """

    passes: Callable[[str], bool]
    #: Returns all strings of a `ValueSet` that meet the condition.
    select: Callable[[ValueSet], Iterable[str]]


class Conditions:
    """The alternative conditions on one attribute or field.

    They are merged by kind, so the cost of a test hardly depends on their number.
    """

    __slots__ = (
        *("absent", "edges", "equal", "excluded", "excluded_prefixes", "excluded_tests"),
        *("intervals", "prefixes", "present", "since", "suffixes", "tests"),
    )

    def __init__(self) -> None:
        #: `absent`: a missing value matches (`exists: false`). `present`: every value that exists matches
        #: (`exists: true`).
        self.absent = self.present = False
        self.equal: set[Any] = set()
        #: Values that every `anything_but` condition excludes. None: there is no such condition.
        self.excluded: set[Any] | None = None
        self.prefixes: tuple[str, ...] = ()
        self.suffixes: tuple[str, ...] = ()
        #: The prefixes of `anything_but` conditions. The conditions are alternatives, so a value matches unless it
        #: starts with all of these prefixes.
        self.excluded_prefixes: tuple[str, ...] = ()
        #: Other conditions on strings. A string matches if it passes one of `tests`, or fails one of `excluded_tests`.
        self.tests: tuple[_TextTest, ...] = ()
        self.excluded_tests: tuple[_TextTest, ...] = ()
        #: The first machine version that supports all of these conditions.
        self.since = 1
        #: The (low, high) intervals of `numeric` conditions, and the sorted bounds of their union. A number is inside
        #: the union if an odd number of bounds sorts before it.
        self.intervals: list[tuple[_Edge, _Edge]] = []
        self.edges: list[_Edge] = []

    def matches(self, value: Any) -> bool:
        """Return whether `value` meets at least one condition. A list matches if one of its elements does."""
        if value is ABSENT:
            return self.absent
        if type(value) is list:
            return any(map(self.matches, value or [ABSENT]))
        key = comparable(value)
        if self.present or key in self.equal or (self.excluded is not None and key not in self.excluded):
            return True
        if isinstance(value, str):
            if value.startswith(self.prefixes) or value.endswith(self.suffixes):
                return True
            if not all(map(value.startswith, self.excluded_prefixes)):
                return True
            if any(test.passes(value) for test in self.tests):
                return True
            return not all(test.passes(value) for test in self.excluded_tests)
        if self.excluded_prefixes or self.excluded_tests:
            return True
        return key is value and value is not None and bisect_right(self.edges, (value, 0)) % 2 == 1

    def select(self, values: ValueSet) -> set[Any]:
        """Return the values for which `matches` is true, using indexes instead of testing each.

        The caller must not modify the set.
        """
        if self.present:
            return values.all
        found = self.equal & values.all
        if self.excluded is not None:
            found |= values.all - self.excluded
        found.update(*map(values.with_prefix, self.prefixes), *map(values.with_suffix, self.suffixes))
        found.update(*[test.select(values) for test in self.tests])
        excluded = [
            *map(values.with_prefix, self.excluded_prefixes),
            *[test.select(values) for test in self.excluded_tests],
        ]
        if excluded:
            found |= values.all - set(excluded[0]).intersection(*excluded[1:])
        for low, high in zip(self.edges[::2], self.edges[1::2], strict=True):
            found.update(values.numbers[values.count_below(low) : values.count_below(high)])
        return found

    def add(self, where: str, condition: Any) -> None:
        """Parse one condition of a filter and add it. Raises ValueError, with `where` as the location in the filter."""
        if condition is None:
            self.since = versions.BODY_FILTERS
            self.equal.add(None)
            return
        if not isinstance(condition, dict):
            self.equal.add(_checked_value(where, condition))
            return
        if len(condition) != 1:
            raise ValueError(f"{where}: give one of {', '.join(OPERANDS)}, this one has {len(condition)}")
        [(kind, operand)] = condition.items()
        match kind, operand:
            case "prefix", str():
                self.prefixes += (operand,)
            case "suffix", str():
                self.suffixes += (operand,)
                self.since = max(self.since, versions.AWS)
            case "exists", True:
                self.present = True
            case "exists", False:
                self.absent = True
            case "anything_but", [_, *_]:
                excluded = {_checked_value(f"{where}.anything_but[{at}]", item) for at, item in enumerate(operand)}
                self.excluded = excluded if self.excluded is None else self.excluded & excluded
            case "anything_but", {"prefix": str() as prefix} if len(operand) == 1:
                self.excluded_prefixes += (prefix,)
                self.since = max(self.since, versions.AWS)
            case "anything_but", {"suffix": str()} | {"equals_ignore_case": str()} | {"wildcard": str()} if (
                len(operand) == 1
            ):
                [(kind, text)] = operand.items()
                self.excluded_tests += (_TESTS[kind](text),)
                self.since = versions.BODY_FILTERS
            case "numeric", [_, _] | [_, _, _, _]:
                self._add_interval(where, operand)
            case (("equals_ignore_case" | "wildcard" | "cidr"), str()):
                try:
                    self.tests += (_TESTS[kind](operand),)
                except ValueError as error:
                    raise ValueError(f"{where}: {error}") from None
                self.since = versions.BODY_FILTERS
            case _ if kind in OPERANDS:
                raise ValueError(f"{where}: {kind} takes {OPERANDS[kind]}")
            case _:
                raise ValueError(f"{where}: unknown condition {kind[:40]!r}: use one of {', '.join(OPERANDS)}")

    def _add_interval(self, where: str, operand: list[Any]) -> None:
        low = _LOWEST_EDGE
        high = _HIGHEST_EDGE
        for operator, number in zip(operand[::2], operand[1::2], strict=True):
            if isinstance(number, bool) or not isinstance(number, int | float) or operator not in _OPERATORS:
                raise ValueError(f"{where}: numeric takes {OPERANDS['numeric']}")
            _checked_value(where, number)
            before = (number, 0)
            after = (number, 1)
            low = max(low, {"=": before, ">=": before, ">": after}.get(operator, _LOWEST_EDGE))
            high = min(high, {"=": after, "<=": after, "<": before}.get(operator, _HIGHEST_EDGE))
        if low < high:
            self.intervals.append((low, high))
            self.edges = _union(self.intervals)


def _union(intervals: list[tuple[_Edge, _Edge]]) -> list[_Edge]:
    edges: list[_Edge] = []
    for low, high in sorted(intervals):
        if edges and low <= edges[-1]:
            edges[-1] = max(edges[-1], high)
        else:
            edges += [low, high]
    return edges


def _lower(text: str) -> str:
    return text.lower() if text.isascii() else text.translate(_LOWER)


def _equals_ignore_case(wanted: str) -> _TextTest:
    wanted = _lower(wanted)
    return _TextTest(lambda text: _lower(text) == wanted, lambda values: values.by_lower_case.get(wanted, ()))


def _wildcard(pattern: str) -> _TextTest:
    """Return a test for a pattern with `*`.

    It searches for each literal part after the previous one, so it never backtracks.
    """
    first, *rest = pattern.split("*")
    if not rest:
        return _TextTest(first.__eq__, lambda values: values.all & {first})
    *between, last = rest

    def test(text: str) -> bool:
        at = len(first)
        end = len(text) - len(last)
        if at > end or not text.startswith(first) or not text.endswith(last):
            return False
        for part in between:
            at = text.find(part, at, end)
            if at < 0:
                return False
            at += len(part)
        return True

    def select(values: ValueSet) -> Iterable[str]:
        if not all(part in values.joined for part in between):
            return ()
        return filter(test, values.with_prefix(first) if first or not last else values.with_suffix(last))

    return _TextTest(test, select)


def _address(text: str) -> _Address | None:
    if "%" in text or not (":" in text or text.count(".") == 3):
        return None
    try:
        address = ip_address(text)
    except ValueError:
        return None
    return address.version, int(address)


def _cidr(text: str) -> _TextTest:
    """Return a test for IP addresses within the network `text`, such as 10.0.0.0/24.

    Raises ValueError for an invalid network.
    """
    if "%" in text:
        raise ValueError(f"{text!r} has a zone")
    network = ip_network(text, strict=False)
    low = (network.version, int(network.network_address))
    high = (network.version, int(network.broadcast_address))

    def select(values: ValueSet) -> Iterable[str]:
        found = values.addresses
        key = itemgetter(0)
        return [text for _, text in found[bisect_left(found, low, key=key) : bisect_right(found, high, key=key)]]

    return _TextTest(lambda text: (address := _address(text)) is not None and low <= address <= high, select)


def _suffix(wanted: str) -> _TextTest:
    return _TextTest(lambda text: text.endswith(wanted), lambda values: values.with_suffix(wanted))


_TESTS: Final = {"cidr": _cidr, "equals_ignore_case": _equals_ignore_case, "suffix": _suffix, "wildcard": _wildcard}
_OPERATORS = ("<", "<=", "=", ">=", ">")
#: Kind of condition -> description of the operand that it accepts, for error messages.
OPERANDS: Final = {
    "prefix": "a text",
    "exists": "true or false",
    "anything_but": (
        'an array of values, at least one, or one of {"prefix": a text}, {"suffix": a text}, '
        '{"equals_ignore_case": a text}, {"wildcard": a text}'
    ),
    "numeric": 'an array like [">=", 1] or [">=", 1, "<", 10], its operators of < <= = >= >',
    "suffix": "a text",
    "equals_ignore_case": "a text",
    "wildcard": "a text with * for any characters",
    "cidr": "a text like 10.0.0.0/24",
}


def _checked_value(where: str, value: Any) -> Any:
    """Validate a literal value in a filter, and return it normalized by `comparable`."""
    if not isinstance(value, str | int | float):
        container = "an array" if isinstance(value, list) else "an object"
        type_name = "null" if value is None else container
        raise ValueError(f"{where}: an attribute is a text, a number, true or false, not {type_name}")
    if isinstance(value, int) and not _INT_MIN <= value <= _INT_MAX:
        raise ValueError(f"{where}: {value} does not fit in 64 bits, so no attribute can be equal to it")
    return comparable(value)


def comparable(value: Any) -> Any:
    """Normalize a JSON scalar for comparison: true and false become sentinels, so that they do not equal 1 and 0."""
    if value is True:
        return _TRUE
    return _FALSE if value is False else value
