"""Decides whether output may use colors and cursor movement, and escapes users' text, for all commands and logs."""

import io
import os
import re
import sys
from typing import TextIO


def flush_each_line() -> None:
    """Make `print` write at once, as on a terminal. For a pipe or the journal, Python would collect 8 KiB first."""
    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(line_buffering=True)


def colors() -> bool | None:
    """Return True or False if environment variables force colors on or off. None means: use colors only on a terminal.

    The variables are those of no-color.org, force-color.org and bixense.com/clicolors, with the same precedence as in
    Python.
    """
    if os.environ.get("NO_COLOR"):
        return False
    if any(os.environ.get(name, "0") not in ("", "0") for name in ("FORCE_COLOR", "CLICOLOR_FORCE")):
        return True
    return False if os.environ.get("CLICOLOR") == "0" or _is_dumb() else None


def is_colored(stream: TextIO) -> bool:
    wanted = colors()
    return stream.isatty() if wanted is None else wanted


def can_redraw(stream: TextIO) -> bool:
    """Return whether the stream is a terminal that supports escape codes for moving the cursor."""
    return stream.isatty() and not _is_dumb()


def escape_unprintable(text: str) -> str:
    """Escape control characters and line breaks, so that the text is one line and cannot control the terminal."""
    if text.isprintable():
        return text
    return "".join(character if character.isprintable() else repr(character)[1:-1] for character in text)


def escape_lines(text: str) -> str:
    """Like `escape_unprintable`, but keep line breaks and tabs."""
    return re.sub(r"[^\n\t]+", lambda found: escape_unprintable(found[0]), text)


def _is_dumb() -> bool:
    return os.environ.get("TERM") == "dumb"
