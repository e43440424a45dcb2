"""The exception for broken invariants of the state machine.

A node whose tables contradict each other must not continue, because it would return wrong data. So a broken invariant
raises an exception that makes the node roll back and halt, instead of returning a reply.
"""

import struct
from typing import Final, NoReturn

#: The exceptions that a mistake in an observer can raise. An observer only reads the tables, so the node continues.
#: Errors of the storage are not among them: those must stop the node, whoever has read the table.
OBSERVER_BUGS: Final = (
    *(ArithmeticError, AssertionError, AttributeError, LookupError, NameError),
    *(RuntimeError, StopIteration, TypeError, ValueError, struct.error),
)


class InvariantBroken(Exception):
    """The tables of the state machine contradict each other. The node must exit; its data is kept for inspection."""


def raise_invariant_broken(what: str) -> NoReturn:
    raise InvariantBroken(f"state machine: {what}")
