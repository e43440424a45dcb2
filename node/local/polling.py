"""Polls a condition with a timeout, to wait for other processes."""

import time
from collections.abc import Callable


def wait_until[Value](condition: Callable[[], Value | None], seconds: float, what: str) -> Value:
    """Call `condition` every 20 ms, and return its first truthy value.

    After `seconds`, raise a TimeoutError that names `what`.
    """
    deadline = time.monotonic() + seconds
    while True:
        if value := condition():
            return value
        if time.monotonic() > deadline:
            raise TimeoutError(f"waited {seconds:g} s for {what}")
        time.sleep(0.02)
