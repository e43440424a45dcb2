"""A `cached_property` that takes no lock.

In Python 3.11, all instances of a class share one lock for each `functools.cached_property`. A signal handler that
interrupts the creation of a client would hold that lock while it waits for a client's thread, which needs it too.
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
