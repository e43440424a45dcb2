"""Shows progress bars and status lines on stderr, if stderr is a terminal."""

import asyncio
import sys
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager

import click

from raftq.common import terminals

_REFRESH_SECONDS = 0.2


def is_shown() -> bool:
    return terminals.can_redraw(sys.stderr)


def show_status(text: str) -> None:
    """Overwrite the current status line with `text`, if stderr is a terminal."""
    if is_shown():
        sys.stderr.write(f"\r\x1b[K{text}")
        sys.stderr.flush()


@contextmanager
def progress_bar(label: str, length: int) -> Iterator[Callable[..., None]]:
    """Show a progress bar, and yield a function that sets the bar's position and optionally its length.

    The length grows if the position exceeds it.
    """
    if not is_shown():
        yield lambda _position, _length=0: None
        return
    with click.progressbar(length=length, label=label, file=sys.stderr, show_pos=True, width=0) as bar:

        def show(position: int, length: int = 0) -> None:
            bar.length = max(bar.length or 0, position, length)
            bar.update(position - bar.pos)

        yield show


async def with_byte_count[T](size: Callable[[], int], work: Awaitable[T]) -> T:
    """Await `work`, and meanwhile show the byte count that `size` returns."""
    if not is_shown():
        return await work
    display_task = asyncio.ensure_future(_show_byte_count(size))
    try:
        return await work
    finally:
        display_task.cancel()
        show_status("")


async def _show_byte_count(size: Callable[[], int]) -> None:
    while True:
        show_status(f"{size() / 1e6:,.1f} MB")
        await asyncio.sleep(_REFRESH_SECONDS)
