"""Formats messages for CLI output: unchanged for scripts, with control characters escaped on a terminal."""

import sys
from typing import Any

import msgspec

from raftq.cli.common.output import echo, echo_exact
from raftq.cli.common.table_output import format_utc
from raftq.client.encoding.body_encoding import encode_json
from raftq.client.models import ChainStep, Message, MessageStory
from raftq.common.terminals import escape_unprintable


def as_json(message: Message) -> dict[str, Any]:
    """Return the message's fields as the HTTP API shows them, ready for `encode_json`.

    A binary body becomes base64.
    """
    fields = msgspec.structs.asdict(message)
    for name in ("encoding", *(("wait_for", "waiting", "signal") if message.wait_for is None else ())):
        fields.pop(name, None)
    if not message.released:
        del fields["released"]
    return fields | {"encoding": "base64"} if isinstance(message.body, bytes) else fields


def state_text(message: Message) -> str:
    """Return the message's state: `dead` for a ready dead letter, its signal, or `retry` after an attempt."""
    if message.state == "ready" and message.dead_letter is not None:
        return "dead"
    if message.waiting:
        return f"waits for {message.wait_for}"
    return "retry" if message.state == "delayed" and message.deliveries else message.state or "-"


def signal_text(message: Message) -> str:
    """Return how the message's wait for a signal has ended."""
    return "timed out" if message.signal is None else encode_json(message.signal).decode()


def attempts(message: Message) -> int:
    """Return how often a worker got the message. For a dead letter, these are the attempts in its queue of origin."""
    return (message.dead_letter or message).deliveries


def last_error(message: Message) -> str | None:
    """Return the reject reason of a rejected dead letter, otherwise the reason of the message's last failure."""
    dead = message.dead_letter
    if dead is not None and (message.nack_reason is None or dead.reason.startswith("rejected: ")):
        return dead.reason
    return message.nack_reason


def print_traceback(message: Message) -> None:
    """Print where the job of a dead letter has failed, if that is known. Long lines are not truncated."""
    if message.dead_letter is not None and message.dead_letter.traceback:
        _print_indented("Traceback (most recent call last):", message.dead_letter.traceback)


def print_events(history: MessageStory | None) -> None:
    """Print the events of a message history. Lines are never truncated, since the end of an error text matters too."""
    if history is None:
        return
    echo()
    if history.earlier_attempts:
        echo(f"({history.earlier_attempts:,} earlier attempts are not kept)")
    width = max(len(event.queue) for event in history.events)
    for event in history.events:
        echo(f"{format_utc(event.at_ms)}  {event.queue:{width}}  {escape_unprintable(event.text)}")
    if history.chain:
        echo("\nlater steps of its chain:")
    for later in history.chain or ():
        echo("  " * (later.depth + 1) + escape_unprintable(_step_line(later)))
    if history.next_steps:
        echo("\nnext steps:")
    for step in history.next_steps:
        echo("  " * (step.depth + 1) + step.text)


def _step_line(step: ChainStep) -> str:
    result = None if step.result is None else f"result: {printable_line(step.result)}"
    return "  ".join(filter(None, [step.id, step.queue, step.call, step.text, result]))


def print_logs(history: MessageStory | None, message: Message) -> None:
    """Print the log and the traceback of each attempt, after `print_traceback`. No traceback is printed twice."""
    if history is None:
        return
    printed = {message.dead_letter.traceback} if message.dead_letter else set()
    for attempt in history.logs:
        name = f"attempt {attempt.delivery}"
        if attempt.id != history.logs[0].id:  # after a redrive, attempts count from 1 again
            name += f" with the new id {attempt.id}"
        if attempt.log:
            _print_indented(f"log of {name}:", attempt.log)
        if attempt.traceback and attempt.traceback in printed:
            echo(f"\ntraceback of {name}: as above")
        elif attempt.traceback:
            _print_indented(f"traceback of {name}:", attempt.traceback)
            printed.add(attempt.traceback)
    if history.logs_note:
        echo(f"\n{escape_unprintable(history.logs_note)}")
    if history.state == "leased":
        echo("\nThe lines of a running attempt appear after it has ended, if its worker uses keep_log.")


def _print_indented(title: str, text: str) -> None:
    """The indent keeps a line of a job from passing for one of raftq."""
    echo(f"\n{title}")
    for line in text.splitlines():
        echo(f"  {escape_unprintable(line)}")


def print_body(prefix: str, body: Any) -> None:
    """Print `prefix` and the body. A pipe or a file receives the body's bytes exactly as they were enqueued."""
    if sys.stdout.isatty():
        echo(prefix + printable_line(body))
    else:
        echo_exact(prefix.encode() + (body if isinstance(body, bytes) else _body_text(body).encode()))


def printable_line(body: Any) -> str:
    """Return the whole body as a single line of printable text."""
    return escape_unprintable(_body_text(body))


def _body_text(body: Any) -> str:
    if isinstance(body, bytes):
        return body.decode(errors="backslashreplace")
    return body if isinstance(body, str) else encode_json(body).decode()
