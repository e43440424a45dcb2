"""Breaks the reference cycles that exceptions form, so that a failed request frees its body at once.

A traceback refers to the frames that the exception has passed. If such a frame still refers to the exception, through a
variable or a future, only the cycle collector can free the frames' variables. The collector counts objects and not
bytes, so it may not run before gigabytes have piled up.
"""


def drop_tracebacks(error: BaseException | None) -> None:
    """Remove the tracebacks of a handled exception and of its causes. Call this after it was logged."""
    pending = [error]
    seen = set[int]()
    while pending:
        current = pending.pop()
        if current is not None and id(current) not in seen:
            seen.add(id(current))
            current.__traceback__ = None
            pending += (current.__cause__, current.__context__)
