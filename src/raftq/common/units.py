"""Parses durations, sizes, numbers and booleans, with the same syntax for settings, flags and the client.

Each function also accepts the number or boolean that a file or a program may supply instead of text. Errors name the
value and the accepted forms. Ambiguous text is refused, not guessed.
"""

import re
from collections.abc import Mapping
from decimal import Decimal, InvalidOperation
from typing import Final

#: Unit -> its length in milliseconds. Plurals are accepted too. `M` is missing on purpose: it means months to systemd.
_MILLISECONDS: Final = {
    **dict.fromkeys(("ms", "millisecond"), 1),
    **dict.fromkeys(("s", "sec", "second"), 1000),
    **dict.fromkeys(("m", "min", "minute"), 60_000),
    **dict.fromkeys(("h", "hr", "hour"), 3_600_000),
    **dict.fromkeys(("d", "day"), 86_400_000),
    **dict.fromkeys(("w", "week"), 604_800_000),
}
_BYTES: Final = {
    **dict.fromkeys(("b", "byte"), 1),
    **{f"{letter}b": 1000**power for power, letter in enumerate("kmgt", 1)},
    **{f"{letter}i{end}": 1024**power for power, letter in enumerate("kmgt", 1) for end in ("", "b")},
}
_SWITCHES: Final = {
    **dict.fromkeys(("true", "yes", "on", "1", "t", "y"), True),
    **dict.fromkeys(("false", "no", "off", "0", "f", "n"), False),
}

_PART: Final = r"(\d[\d_]*(?:\.\d+)?) *([A-Za-z]+) *"
_PARTS: Final = re.compile(f"(?:{_PART})+")
#: Matches a one-letter size unit, as in `16M`. It means a power of 1024, as for Docker, systemd and GNU programs.
_SINGLE_LETTER_UNIT: Final = re.compile(r"(?<![A-Za-z])[KMGT](?![A-Za-z])", re.IGNORECASE)
#: Matches the end of a duration whose last number has no unit, as in `1h30` and `5m30`.
_UNITLESS_TAIL: Final = re.compile(r"(?<=\d)([hm]) ?([0-5]\d)$", re.IGNORECASE)
#: Matches a number such as `1.000`, which is ambiguous: some countries use the point or comma between thousands, others
#: before decimals.
_THOUSANDS: Final = re.compile(r"(?<![\d.,_])([1-9]\d{0,2})[.,](\d{3})(?![\d.,_e])", re.IGNORECASE)
_SEPARATED: Final = re.compile(r"[1-9]\d{0,2}([ .,'’]\d{3})+(?!\d).*|\d+,\d+.*")  # noqa: RUF001
#: Upper limit for all values. Above it, Decimal cannot compute an exact remainder.
_LIMIT: Final = Decimal(10) ** 24
_CLOCK: Final = re.compile(r"(\d+):(\d\d)")


class Ambiguous(ValueError):
    """The text has two plausible meanings, such as `1.000` or `1:30`."""


def seconds(value: str | float, unit: str = "s") -> float:
    """Return the seconds in `30s`, `1h30m`, `1h30` or `7d`. A number without a unit is in `unit`. Raises ValueError."""
    text = _text(value, has_decimals=True)
    if clock := _CLOCK.fullmatch(text):
        raise Ambiguous(f"{value!r} is ambiguous: write {clock[1]}h{clock[2]}m or {clock[1]}m{clock[2]}s")
    text = _UNITLESS_TAIL.sub(lambda rest: f"{rest[0]}{'m' if rest[1] in 'hH' else 's'}", text)
    found = _amount(text, unit, _MILLISECONDS)
    if found is None:
        plain = {"s": "seconds", "ms": "milliseconds"}.get(unit, unit)
        raise _invalid_value(value, "a duration", f"30s, 5m, 12h or 7d, or a number of {plain}")
    return float(found / 1000)


def size(value: str | float) -> int:
    """Return the bytes in `16MB` (16,000,000), `16MiB` or `16M` (16,777,216), or `1024`. Raises ValueError."""
    text = _text(value, has_decimals=str(value).strip()[-1:].isalpha())
    found = _amount(_SINGLE_LETTER_UNIT.sub(r"\g<0>i", text), "b", _BYTES)
    if found is None or found % 1:
        raise _invalid_value(value, "a size", "16MB, 16MiB or a whole number of bytes")
    return int(found)


def number(value: str | float) -> float:
    """Return the number in `2`, `1.5` or `1e3`. Raises ValueError, also if it is negative."""
    found = _amount(_text(value), "", {"": 1})
    if found is None:
        raise _invalid_value(value, "a number", "one such as 2 or 1.5")
    return float(found)


def integer(value: str | float) -> int:
    """Return the whole number in `1000` or `1e3`. Raises ValueError, also if it is negative."""
    found = _amount(_text(value), "", {"": 1})
    if found is None or found % 1:
        raise _invalid_value(value, "a whole number", "digits only, as 1000")
    return int(found)


def check_separators(text: str) -> None:
    """Raises Ambiguous for a number such as `1.000`, which may mean 1 or 1000."""
    if found := _THOUSANDS.search(text):
        decimals = found[2].rstrip("0")
        if len(decimals) == 3:
            decimals = f"{found[2]}0"
        point = f".{decimals}" if decimals else ""
        forms = (text.replace(found[0], f"{found[1]}{rest}") for rest in (found[2], point))
        raise Ambiguous(f"{text!r} is ambiguous: write {' or '.join(forms)}")


def switch(value: str | bool | int) -> bool:
    """Return True for `true`, `yes`, `on` and `1`, False for `false`, `no`, `off` and `0`. Raises ValueError."""
    found = _SWITCHES.get(str(value).strip().lower())
    if found is None:
        raise ValueError(f"{value!r} is not a switch: write true or false, yes or no, on or off")
    return found


def strip_quotes(value: str) -> str:
    """Return an environment variable's value without the quotes, spaces and line endings that an .env file may leave
    around it.
    """
    return value.strip("'\" \t\r\n\ufeff")


def check_one_line(name: str, value: str) -> str:
    """Return an environment variable's value. Raises ValueError if it has several lines.

    If the lines of an .env file end in a bare carriage return, the first variable gets all later lines, which may
    contain secrets. So the error does not quote the value.
    """
    if "\r" in value or "\n" in value:
        raise ValueError(f"{name} contains a line break: save your environment file with Unix line endings")
    return value


def _text(value: str | float, *, has_decimals: bool = False) -> str:
    """Return the value as text with normalized whitespace. Raises Ambiguous.

    has_decimals: always read a point as the decimal point, since programs write durations as `1.500`.
    """
    if isinstance(value, str) and not (has_decimals and "," not in value):
        check_separators(value.strip())
    return " ".join(str(value).split())


def _invalid_value(value: str | float, what: str, forms: str) -> ValueError:
    if _SEPARATED.fullmatch(str(value).strip()):
        forms = "a point before decimals and nothing between thousands, as 1.5 or 1000"
    return ValueError(f"{value!r} is not {what}: write {forms}")


def _amount(text: str, unit: str, factors: Mapping[str, int]) -> Decimal | None:
    """Parse `text`, and return its value in the base unit, the one whose entry in `factors` is 1.

    A bare number is in `unit`. Return None if `text` is invalid, negative or absurdly large.
    """
    try:
        plain = Decimal(text)
    except InvalidOperation:
        found = _sum(text, factors)
    else:
        found = plain * factors[unit] if plain.is_finite() and 0 <= plain < _LIMIT else None
    return found if found is not None and found < _LIMIT else None


def _sum(text: str, factors: Mapping[str, int]) -> Decimal | None:
    if not _PARTS.fullmatch(text):
        return None
    total = Decimal(0)
    for number, unit in re.findall(_PART, text):
        name = unit if unit == "M" else unit.lower()
        factor = factors.get(name) or factors.get(name.removesuffix("s"))
        if factor is None:
            return None
        total += Decimal(number) * factor
    return total
