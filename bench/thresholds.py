"""Performance thresholds: compares a measured value with the limit that it must meet."""

import math
from dataclasses import dataclass


@dataclass(frozen=True)
class Threshold:
    what: str
    value: float
    limit: float
    unit: str
    #: value / limit, or limit / value for "at most": 1 just meets the limit, 2 is twice as good, below 1 misses it.
    ratio: float
    #: Direction of the limit: "at least" or "at most".
    sense: str

    @property
    def passed(self) -> bool:
        return self.ratio >= 1

    @property
    def verdict(self) -> str:
        return "PASS" if self.passed else "FALL SHORT"

    def __str__(self) -> str:
        return (
            f"{format_ratio(self.ratio):>6} {self.verdict:<10} {self.what}: {format_number(self.value)}, {self.wanted}"
        )

    @property
    def wanted(self) -> str:
        return f"{self.sense} {format_number(self.limit)} {self.unit}"


def at_least(what: str, value: float, limit: float, unit: str) -> Threshold:
    return Threshold(what, value, limit, unit, value / limit, "at least")


def at_most(what: str, value: float, limit: float, unit: str) -> Threshold:
    """Return a threshold with an upper limit. A limit of 0 is met only by a value of 0."""
    margin = limit / value if value else math.inf
    return Threshold(what, value, limit, unit, margin if limit else float(not value), "at most")


def format_number(value: float) -> str:
    """Format with three significant digits and no exponent. Integers keep all digits."""
    if isinstance(value, int) or value == 0 or abs(value) >= 100:
        return f"{value:,.0f}"
    digits = max(0, 2 - math.floor(math.log10(abs(value))))
    return f"{value:.{digits}f}"


def format_ratio(value: float) -> str:
    """Format a ratio, rounded down so that a missed limit is never shown as 1.00."""
    return f"{math.floor(min(value, 1e6) * 100) / 100:,.2f}"
