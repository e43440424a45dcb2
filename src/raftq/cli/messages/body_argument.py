"""Parses the BODY argument of commands that send messages: text, JSON with --body-json, or `-` for standard input."""

import os
import re
import shlex
import sys
from pathlib import Path
from typing import Any

import click
import msgspec

from raftq.cli.common.output import echo
from raftq.cli.common.suggested_commands import suggest
from raftq.client.encoding.body_encoding import JsonText
from raftq.common import text_files, units

#: Maximum size of standard input: the largest body that a node can be configured to accept.
_INPUT_BYTES_MAX = 32 * 1024 * 1024
#: Matches an option whose hyphens a word processor has replaced with a typographic dash.
_OPTION_WITH_TYPOGRAPHIC_DASH = re.compile(r"[\u2010-\u2015\u2212]-?([a-z-]+)(=.*)?", re.DOTALL)
#: Typographic quotes, as inserted by a word processor. A shell does not treat them as quotes.
_OPENING_QUOTES = ("“", "„", "«")
_CLOSING_QUOTES = ("”", "“", "»")


class LiteralArgument(str):
    """An argument after `--`. It is always literal text, even if it is `-` or looks like an option."""

    __slots__ = ()


class BodyCommand(click.Command):
    """A click command that takes BODY. It wraps the arguments after `--` in `LiteralArgument`."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        literal_start = args.index("--") + 1 if "--" in args else len(args)
        before = args[:literal_start]
        remaining = super().parse_args(ctx, [*before, *map(LiteralArgument, args[literal_start:])])
        if isinstance(bodies := ctx.params.get("body"), tuple) and len(bodies) > 1:
            _check_accidental_split(before, bodies)
        return remaining


def _check_accidental_split(arguments: list[str], bodies: tuple[str, ...]) -> None:
    """Raise UsageError if the shell split one intended argument into several BODYs, as with `--delay 5 minutes` or a
    text in “curly quotes”.
    """
    for option, number, unit in zip(arguments, arguments[1:], arguments[2:], strict=False):
        is_split = option == "--delay" and number.isdecimal() and unit.isalpha() and _is_duration(number + unit)
        if is_split and unit in bodies:  # if `unit` is not among the bodies, it is the queue name
            raise click.UsageError(f"{unit} would be a message: write --delay {number}{unit}, or -- before the texts")
    first = bodies[0]
    last = bodies[-1]
    is_quoted = (
        first.startswith(_OPENING_QUOTES) and last.endswith(_CLOSING_QUOTES) and not first.endswith(_CLOSING_QUOTES)
    )
    if is_quoted and not isinstance(first, LiteralArgument) and not any(re.search(r"\s", body) for body in bodies):
        line = f"{first} begins with a quote of a word processor, which shells ignore"
        raise click.UsageError(f"{line}: type \" or ', or put -- before the texts")


def _is_duration(text: str) -> bool:
    try:
        return units.seconds(text) > 0
    except ValueError:
        return False


def is_stdin(argument: str) -> bool:
    """Return whether a BODY argument means "read standard input"."""
    return argument == "-" and not isinstance(argument, LiteralArgument)


def parse_body(argument: str, *, is_json: bool) -> Any:
    """Convert a BODY argument to a message body: text, bytes or JSON. Raises UsageError."""
    if is_stdin(argument):
        data = _read_stdin()
        return _json_body(data) if is_json else _text_body(data)
    if not isinstance(argument, LiteralArgument):
        _check_mistyped_body(argument, is_json=is_json)
    body = decode_argument(str(argument))
    if is_json:
        return _json_body(body.encode() if isinstance(body, str) else body)
    return body


def parse_bytes(argument: str) -> bytes:
    """Like `parse_body`, for a binary body. Standard input is taken exactly as it is."""
    if is_stdin(argument):
        return _read_stdin()
    body = parse_body(argument, is_json=False)
    return body.encode() if isinstance(body, str) else bytes(body)


def _check_mistyped_body(argument: str, *, is_json: bool) -> None:
    """Raise UsageError if BODY was clearly meant as an option or as `@file`. Only warn if that is uncertain."""
    dashed = _OPTION_WITH_TYPOGRAPHIC_DASH.fullmatch(argument)
    options = [option for parameter in click.get_current_context().command.params for option in parameter.opts]
    if dashed and f"--{dashed[1]}" in options:
        line = f"{argument} begins with a dash, not with hyphens: write --{dashed[1]}, or put -- before a text"
        raise click.UsageError(line)
    if argument.startswith("@") and Path(argument[1:]).is_file():
        instead = f"for the content of the file, write - < {shlex.quote(argument[1:])}"
        if is_json:
            raise click.UsageError(f"{argument} is not JSON: {instead}")
        echo(f"raftq: the body is the text {argument}: {instead}", err=True)


def decode_argument(text: str) -> str | bytes:
    """Decode a command-line argument as UTF-8, whatever the locale is. Return bytes if it is not valid UTF-8."""
    try:
        text.encode()
        return text
    except UnicodeEncodeError:
        raw = os.fsencode(text)
    try:
        return raw.decode()
    except UnicodeDecodeError:
        return raw


def _read_stdin() -> bytes:
    if sys.stdin.isatty():
        echo("raftq: type the body, then press Ctrl-D", err=True)
    data = sys.stdin.buffer.read(_INPUT_BYTES_MAX + 1)
    if not data:
        raise click.UsageError("standard input is empty. For an empty body, write ''. For the text -, write -- -")
    if len(data) > _INPUT_BYTES_MAX:
        limit = f"{_INPUT_BYTES_MAX >> 20} MiB"
        raise click.UsageError(f"standard input has more than {limit}. For one message per line: {suggest('write')}")
    return data


def _text_body(data: bytes) -> str | bytes:
    """Decode `data` as text without the trailing newline that `echo` adds. Return bytes that are not text unchanged."""
    try:
        return re.sub(r"\r?\n\Z", "", text_files.decode(data))
    except ValueError:
        echo("raftq: the body is not UTF-8 text, so workers get bytes: if it is text, convert it to UTF-8", err=True)
        return data


def _json_body(data: bytes) -> JsonText:
    from raftq.api.http import decode_errors

    text = decode_errors.as_utf8(data) or data
    try:
        text.decode()
        return JsonText(text)
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        reason = decode_errors.decode_problem(error, text).detail.replace("The request", "BODY", 1)
        reason = reason.replace(
            'several messages go into {"messages": [...]}.', "for a message per line, use raftq write."
        )
        raise click.UsageError(f"{reason} To send it as text, leave out --body-json.") from error
