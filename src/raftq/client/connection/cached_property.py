"""A `cached_property` that gives all threads the same value, without a lock.

A lock could deadlock: a signal handler that interrupts its holder may wait for a client's thread, which needs it too.
"""

import functools
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from functools import cached_property
else:

    class cached_property(functools.cached_property):  # noqa: N801 - it replaces the standard decorator
        """Concurrent first reads may each compute a value. All of them return the first stored value."""

        def __get__(self, instance: object, owner: type | None = None) -> object:
            if instance is None:
                return self
            values = vars(instance)
            if self.attrname in values:  # a read through `super()`
                return values[self.attrname]
            return values.setdefault(self.attrname, self.func(instance))


__all__ = ["cached_property"]
