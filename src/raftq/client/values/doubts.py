"""Warns the reader of a result that may differ from what its job has returned. The job's worker may not know."""

from contextlib import suppress
from typing import Any

from raftq.client.log import Log
from raftq.client.values.value_type import ValueType

_log = Log("raftq.worker")


def warn_of_doubts(what: str, value_type: ValueType, plain: Any, value: Any) -> None:
    """value: was read from `plain`. This never raises, although it runs the program's own code."""
    with suppress(Exception):
        if value_type.why_untyped and isinstance(plain, str | list | dict):
            _log.warning_once(f"{what} stays plain JSON, since its annotation cannot be used: {value_type.why_untyped}")
        elif (classes := value_type.similar_classes.first_doubt(value)) is not None:
            chosen, other = (each.__name__ for each in classes)
            _log.warning_once(
                f"{what} is read as {chosen}, but {other} has the same JSON, so the job may have returned that: give "
                "the classes a tag field, such as `kind: Literal[...]`",
                key=("similar classes", what, type(value).__name__),
            )


def warn_of_dropped_field(what: str, value_type: ValueType, plain: Any, value: Any) -> None:
    """Like `warn_of_doubts`. Only `result()` needs it, since such a result does not fit a step."""
    with suppress(Exception):
        if (path := value_type.first_dropped_field(plain, value, "result")) is not None:
            key = "dropped field", what, type(value).__name__
            _log.warning_once(f"{what} is read without its field `{path}`, which its annotation lacks", key)
