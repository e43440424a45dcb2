"""Tells the user how to continue a long command that Ctrl-C or SIGTERM has interrupted."""

import signal
import threading
from collections.abc import Iterator
from contextlib import contextmanager

from raftq.cli.common.output import echo


@contextmanager
def reporting_interruption(advice: str) -> Iterator[None]:
    """On Ctrl-C or SIGTERM, print `advice`, and exit with the signal's conventional code."""
    received_signal = signal.SIGINT

    def terminate(_number: int, _frame: object) -> None:
        nonlocal received_signal
        received_signal = signal.SIGTERM
        # on SIGINT, asyncio cancels the requests, and temporary folders are removed
        signal.raise_signal(signal.SIGINT)

    is_main_thread = threading.current_thread() is threading.main_thread()
    previous = signal.signal(signal.SIGTERM, terminate) if is_main_thread else None
    try:
        yield
    except KeyboardInterrupt:
        echo(f"raftq: interrupted: {advice}", err=True)
        raise SystemExit(128 + received_signal) from None
    finally:
        if previous is not None:
            signal.signal(signal.SIGTERM, previous)
