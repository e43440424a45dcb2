"""Measures how long this machine was suspended, as when a laptop sleeps.

On Linux and macOS, the monotonic clock of the event loop stands still during a suspension, while leases expire in the
cluster. The wall clock is no substitute, since it can be set. On Windows, the monotonic clock includes suspensions.
"""

import sys
import time

#: The names of a clock that includes suspensions, and of a clock that runs at the same rate but leaves them out.
_CLOCK_NAMES = {"linux": ("CLOCK_BOOTTIME", "CLOCK_MONOTONIC"), "darwin": ("CLOCK_MONOTONIC_RAW", "CLOCK_UPTIME_RAW")}
_CLOCKS: list[int] = [getattr(time, name) for name in _CLOCK_NAMES.get(sys.platform, ()) if hasattr(time, name)]
_HAS_CLOCKS = len(_CLOCKS) == 2
_WITH_SUSPENSIONS, _WITHOUT_SUSPENSIONS = _CLOCKS if _HAS_CLOCKS else [0, 0]
# Libraries that fake the time in tests replace the function in `time`.
_read = getattr(time, "clock_gettime", float)


def suspended_seconds() -> float:
    """Return the total time of all suspensions since the machine started.

    The value is too low if the thread is interrupted between the two readings, and never too high.
    """
    return _read(_WITH_SUSPENSIONS) - _read(_WITHOUT_SUSPENSIONS) if _HAS_CLOCKS else 0.0
