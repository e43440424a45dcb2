"""What the samples of several modules share."""

import enum
import uuid
from dataclasses import dataclass, field
from datetime import UTC, datetime

AN_ID = uuid.UUID(int=7)
#: In the past, since an observation masks the times of the present.
A_TIME = datetime(2026, 3, 1, 12, tzinfo=UTC)


class Color(enum.Enum):
    RED = "red"
    BLUE = "blue"


class Status(str, enum.Enum):  # noqa: UP042 - unlike a StrEnum, it prints its name
    OK = "ok"
    BAD = "bad"


@dataclass
class Stats:
    mean: float
    n: int
    tags: set[str] = field(default_factory=set)


@dataclass
class Moment:
    at: datetime
