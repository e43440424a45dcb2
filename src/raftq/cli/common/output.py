"""The one place where commands print. It escapes control characters, so that users' text cannot control the terminal.

Commands call `echo` instead of `click.echo`, which the linter refuses.
"""

import re
import sys
from typing import NamedTuple

import click

from raftq.common.terminals import escape_lines

#: DEL and the C1 control characters in UTF-8. JSON encoders escape only the C0 control characters.
_CONTROLS_IN_JSON = re.compile(rb"\x7f|\xc2[\x80-\x9f]")


class Styled(NamedTuple):
    """A text with a style. The escape codes of the style are added after the text has been escaped."""

    text: str
    bold: bool | None = None
    dim: bool | None = None
    color: str | None = None


def echo(*parts: str | Styled, err: bool = False, nl: bool = True) -> None:
    """Print the parts one after the other. Line breaks and tabs stay, and other control characters are escaped."""
    text = "".join(
        escape_lines(part)
        if isinstance(part, str)
        else click.style(escape_lines(part.text), bold=part.bold, dim=part.dim, fg=part.color)
        for part in parts
    )
    click.echo(text, err=err, nl=nl)  # noqa: TID251


def echo_exact(data: bytes, *, err: bool = False, nl: bool = True) -> None:
    """Print JSON or a body for a program. A pipe or a file receives exactly these bytes.

    A terminal receives the same JSON value, with more characters written as escape sequences of JSON.
    """
    if (sys.stderr if err else sys.stdout).isatty():
        data = _CONTROLS_IN_JSON.sub(lambda found: b"\\u%04x" % found[0][-1], data)
    click.echo(data, err=err, nl=nl)  # noqa: TID251
