"""Shared click options for messages: the fields of new messages (for `enqueue`, `publish` and
schedules), and --filter.
"""

from collections.abc import Callable, Sequence
from typing import Any

import click
import msgspec

from raftq.cli.common.option_types import DurationOrTime, Number
from raftq.cli.messages.body_argument import decode_argument, is_stdin, parse_body
from raftq.client.models import Attribute, NewMessage

Command = Callable[..., Any]

_MESSAGE_OPTIONS = (
    click.option("--body-json", is_flag=True, help="Parse BODY as JSON, instead of sending it as text."),
    click.option(
        "--attribute", "-a", "attributes", multiple=True, metavar="KEY=VALUE", help="A text attribute. May be repeated."
    ),
    click.option(
        "--attribute-json",
        multiple=True,
        metavar="KEY=VALUE",
        help="An attribute that is a number, true or false. May be repeated.",
    ),
    click.option("--group", help="Group key. A queue can order and limit the messages of each group."),
    click.option(
        "--priority",
        type=Number(0, 9),
        default=0,
        help="Priority from 0 to 9. Higher priorities are delivered first.  [0]",
    ),
)
_REQUEST_OPTIONS = (
    click.option(
        "--delay",
        "delay_seconds",
        type=DurationOrTime(0),
        help="Deliver the messages only after this duration, or at this time (UTC).",
    ),
    click.option("--wait-for", metavar="NAME", help="End the delay when this signal arrives. Needs --delay."),
    click.option("--dedup-id", help="Drop the message if the queue has seen this id within its deduplication window."),
    click.option(
        "--dedup-until",
        type=click.Choice(["done", "leased"]),
        help="Drop duplicates until the message with this dedup id is done or leased, instead of for the queue's "
        "window.",
    ),
    click.option("--replace-key", help="Replace the waiting message that has the same key."),
    click.option(
        "--expires",
        "expires_seconds",
        type=DurationOrTime(0.001),
        help="Dead-letter or discard the messages if they are still waiting after this duration, or at this time "
        "(UTC).",
    ),
    click.option(
        "--request-id", help="Makes this command safe to retry: a second command with the same id enqueues nothing."
    ),
)


def enqueue_options(command: Command) -> Command:
    """Add the argument BODY..., the options that `new_messages` takes, and --request-id."""
    return _apply_options(
        command,
        click.argument("body", nargs=-1, required=True, type=click.UNPROCESSED),
        *_MESSAGE_OPTIONS,
        *_REQUEST_OPTIONS,
    )


def single_message_options(command: Command) -> Command:
    """Add a single BODY argument and the options that `new_message` takes."""
    return _apply_options(command, click.argument("body", type=click.UNPROCESSED), *_MESSAGE_OPTIONS)


def _apply_options(command: Command, *options: Callable[[Command], Command]) -> Command:
    for option in reversed(options):
        command = option(command)
    return command


def filter_option(command: Command) -> Command:
    """Add --filter, which the command receives as the parameter `message_filter`."""
    text = """Only messages whose attributes match, such as '{"color": ["red", {"prefix": "dark-"}]}'.  [all]"""
    return click.option("--filter", "message_filter", multiple=True, callback=_parse_filter, metavar="JSON", help=text)(
        command
    )


def _parse_filter(
    _context: click.Context, _parameter: click.Parameter, values: tuple[str, ...]
) -> dict[str, Any] | None:
    if len(values) > 1:
        raise click.BadParameter("""put all attributes into one filter: '{"color": ["red"], "size": ["big"]}'""")
    text = values[0] if values else None
    try:
        return None if text is None else msgspec.json.decode(text, type=dict[str, Any])
    except msgspec.DecodeError as error:
        raise click.BadParameter(f"""{text!r} is not a filter: write one such as '{{"color": ["red"]}}'""") from error


def new_messages(body: tuple[str, ...], **fields: Any) -> list[NewMessage]:
    """Build one message for each BODY argument. Raises UsageError."""
    if sum(map(is_stdin, body)) > 1:
        raise click.UsageError("standard input is one message: write - once")
    if fields["wait_for"] is not None and fields["delay_seconds"] is None:
        raise click.UsageError("--wait-for needs a timeout: add --delay")
    if len(body) > 1 and (fields["dedup_id"] or fields["replace_key"]):
        raise click.UsageError("--dedup-id and --replace-key apply to one message: give one BODY")
    return [new_message(text, **fields) for text in body]


def new_message(
    body: str, *, body_json: bool, attributes: tuple[str, ...], attribute_json: tuple[str, ...], **fields: Any
) -> NewMessage:
    """Build a message from a BODY argument and the message options. Raises UsageError."""
    parsed = parse_attributes(attributes, attribute_json)
    return NewMessage(body=parse_body(body, is_json=body_json), attributes=parsed, **fields)


def parse_attributes(texts: tuple[str, ...], json_texts: tuple[str, ...]) -> dict[str, Attribute]:
    """Parse the values of --attribute and --attribute-json. Raises UsageError."""
    return _merge_attributes([*map(_text_attribute, texts), *map(_json_attribute, json_texts)])


def _merge_attributes(pairs: list[tuple[str, Attribute]]) -> dict[str, Attribute]:
    """Build the attributes from (key, value) pairs. Raises UsageError if a key has two different values."""
    merged: dict[str, Attribute] = {}
    for key, value in pairs:
        if key in merged and repr(merged[key]) != repr(value):  # compare by repr, because 1 == True
            both = f"{key}={merged[key]!r} and {key}={value!r}"
            raise click.UsageError(f"an attribute has one value, but there are {both}: leave one out")
        merged[key] = value
    return merged


def request_id_kwargs(request_id: str | None) -> dict[str, Any]:
    """Return the `request_id` keyword argument for a client call.

    If it is omitted, the client generates a request id.
    """
    return {} if request_id is None else {"request_id": request_id}


def find_numeric_text_attribute(messages: Sequence[NewMessage]) -> str | None:
    """Return the first text attribute that looks like a number, as KEY=VALUE.

    A numeric filter does not match such an attribute.
    """
    for key, value in messages[0].attributes.items():
        if isinstance(value, str) and isinstance(_decode_scalar(value), int | float):
            return f"{key}={value}"
    return None


def _text_attribute(text: str) -> tuple[str, Attribute]:
    key, value = _split_key_value("--attribute", text)
    if isinstance(parsed := decode_argument(value), bytes):
        raise click.UsageError(f"the attribute {key} is not UTF-8")
    return key, parsed


def _json_attribute(text: str) -> tuple[str, Attribute]:
    key, value = _split_key_value("--attribute-json", text)
    parsed = _decode_scalar(value)
    if parsed is None:
        raise click.UsageError(f"{value!r} is not a number, true or false: send text with --attribute {key}=...")
    return key, parsed


def _decode_scalar(text: str) -> float | bool | None:
    """Decode a JSON number or boolean. Return None for anything else."""
    try:
        return msgspec.json.decode(text, type=int | float | bool)
    except msgspec.DecodeError:
        return None


def _split_key_value(option: str, text: str) -> tuple[str, str]:
    key, equals, value = text.partition("=")
    if not equals:
        raise click.UsageError(f"{option} takes KEY=VALUE, not {text!r}")
    return key, value
