"""The `override` decorator, which `typing` has only from Python 3.12 on."""

from typing import TYPE_CHECKING

__all__ = ["override"]

if TYPE_CHECKING:
    # Type checkers ship this module's stubs, so it need not be installed.
    from typing_extensions import override
else:

    def override(method):
        """Mark a method that overrides a method of a base class. This has no effect at run time."""
        return method
