"""Sets the wall clock of one process with libfaketime (Debian: `apt-get install libfaketime`).

The monotonic clock is unchanged, as when an administrator sets a machine's clock.
"""

from pathlib import Path

_NAME = "libfaketimeMT.so.1"
_FOLDERS = ("/usr/lib/x86_64-linux-gnu/faketime", "/usr/lib/aarch64-linux-gnu/faketime", "/usr/lib/faketime")


def find_library() -> Path | None:
    """Return the path of libfaketime, or None if it is not installed."""
    return next((path for folder in _FOLDERS if (path := Path(folder, _NAME)).exists()), None)


def why_unavailable() -> str | None:
    return None if find_library() else "clocks are set by libfaketime, which is not here: apt-get install libfaketime"


def environment(clock: Path, *, seen_as: str | None = None, preload: str | None = None) -> dict[str, str]:
    """Return the environment variables that make a process read its clock offset from the file `clock` once a second.

    `seen_as` and `preload` are the paths of that file and of the library inside a container.
    """
    write_clock(clock, 0.0)
    return {
        "LD_PRELOAD": preload or str(find_library()),
        "FAKETIME_TIMESTAMP_FILE": seen_as or str(clock),
        "FAKETIME_CACHE_DURATION": "1",
        "FAKETIME_DONT_FAKE_MONOTONIC": "1",
        # Without this setting, Python's timed waits between threads would take ten times as long.
        "FAKETIME_FORCE_MONOTONIC_FIX": "0",
    }


def write_clock(clock: Path, ahead_seconds: float, speed: float = 1.0) -> None:
    part = clock.with_suffix(".part")
    part.write_text(f"{ahead_seconds:+.3f}" + ("" if speed == 1.0 else f" x{speed}") + "\n")
    part.replace(clock)
