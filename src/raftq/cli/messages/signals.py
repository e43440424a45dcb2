"""The command `raftq signal`: wakes the messages that wait for a name, and lists or deletes stored signals."""

from typing import Final

import click
import msgspec

from raftq.cli.common import message_output
from raftq.cli.common.connection import call_cluster, print_if_json, print_result, queue_options
from raftq.cli.common.name_arguments import queue_argument
from raftq.cli.common.option_types import Duration
from raftq.cli.common.output import echo
from raftq.cli.common.table_output import format_utc, print_table
from raftq.cli.messages.body_argument import parse_body
from raftq.client.encoding.body_encoding import JsonText

_OUTCOMES: Final = {
    "delivered": "delivered: the messages that waited for it are ready",
    "stored": "stored: no message waits for it now. One that begins to wait gets it",
    "duplicate": "duplicate: an earlier signal has this name, so this one is ignored",
}
_DELIVERED: Final = {True: "yes", False: "no", None: "unknown"}


@click.command()
@queue_argument()
@click.argument("name", required=False)
@click.argument("value", required=False)
@click.option("--value-json/--value-text", "is_json", default=None, help="The format of VALUE.  [default: text]")
@click.option("--keep", "keep_seconds", type=Duration(1), help="How long the queue stores the signal.  [7d]")
@click.option("--request-id", help="Makes this command safe to retry: it then prints its first result.")
@click.option("--list", "lists", is_flag=True, help="List the stored signals whose names begin with NAME.")
@click.option("--delete", "deletes", is_flag=True, help="Delete the stored signal NAME.")
@queue_options
def signal(
    queue: str,
    name: str | None,
    value: str | None,
    is_json: bool | None,
    keep_seconds: float | None,
    request_id: str | None,
    lists: bool,
    deletes: bool,
) -> None:
    """Wake the messages that wait for the signal NAME.

    Their jobs get VALUE, or true. The queue stores the signal, so it also reaches a message that begins to wait later.
    The first signal of a name wins. A VALUE that looks like JSON, such as false, needs --value-json or --value-text.
    """
    if (lists and deletes) or ((lists or deletes) and value is not None):
        raise click.UsageError("give only one of VALUE, --list and --delete")
    if lists:
        _list(queue, name or "")
    elif name is None:
        raise click.UsageError("give the NAME of the signal, or --list")
    elif deletes:
        existed = call_cluster(lambda client: client.delete_signal(queue, name))
        print_result({"existed": existed}, "deleted the signal" if existed else f"{queue} stores no such signal")
    else:
        sent = True if value is None else parse_body(value, is_json=bool(is_json))
        if is_json is None and isinstance(sent, str) and _looks_like_json(sent):
            raise click.UsageError(f"{sent.strip()} could be JSON or text: add --value-json or --value-text")
        if isinstance(sent, JsonText):
            try:
                sent = msgspec.json.decode(sent.text)
            except msgspec.DecodeError as error:
                raise click.UsageError("a number in VALUE is too large: send it as text") from error
        if sent is None or isinstance(sent, bytes):
            raise click.UsageError("VALUE must be text, or JSON other than null, which stands for a timeout")
        outcome = call_cluster(
            lambda client: client.signal(queue, name, sent, keep_seconds=keep_seconds, request_id=request_id)
        )
        print_result({"outcome": outcome}, _OUTCOMES[outcome])


def _looks_like_json(text: str) -> bool:
    """As text, `false` and `0` would be true values in a handler."""
    try:
        msgspec.json.decode(text.lower(), type=msgspec.Raw)
    except msgspec.DecodeError, RecursionError:
        return False
    return True


def _list(queue: str, prefix: str) -> None:
    found = call_cluster(lambda client: client.signals(queue, prefix=prefix))
    if print_if_json({"signals": found}):
        return
    rows = [
        (
            item.name,
            format_utc(item.expires_at_ms),
            _DELIVERED[item.delivered],
            message_output.printable_line(item.value),
        )
        for item in found
    ]
    if rows:
        print_table([("name", "expires", "delivered", "value"), *rows], head=True)
    else:
        echo(f"{queue} stores no such signal")
