"""The `raftq messages` commands.

The most common ones are also top-level commands: `raftq enqueue`, `lease`, `ack` and `nack`.
"""

from collections.abc import AsyncIterator, Callable, Sequence
from typing import TYPE_CHECKING, Any

import click
import msgspec

from raftq.cli.archive import output as archive_output
from raftq.cli.common import message_output
from raftq.cli.common.command_group import CommandGroup
from raftq.cli.common.confirmation import confirm, yes_option
from raftq.cli.common.connection import call_cluster, print_if_json, print_json, print_result, queue_options, wants_json
from raftq.cli.common.name_arguments import MESSAGE_ID, queue_argument, queue_option, topic_argument
from raftq.cli.common.option_types import Duration, DurationOrTime, Number
from raftq.cli.common.output import Styled, echo
from raftq.cli.common.paged_lists import Columns, print_pages
from raftq.cli.common.suggested_commands import complete_commands, suggest
from raftq.cli.common.table_output import format_utc, format_value, print_table
from raftq.cli.messages import external_ids, failure_reasons
from raftq.cli.messages.body_argument import BodyCommand, is_stdin
from raftq.cli.messages.chain_options import chain_options, next_messages
from raftq.cli.messages.edit import edit
from raftq.cli.messages.job_call import print_call, why_unknown
from raftq.cli.messages.lookup import lookup
from raftq.cli.messages.message_options import (
    enqueue_options,
    find_numeric_text_attribute,
    new_messages,
    request_id_kwargs,
)
from raftq.cli.messages.message_search import find
from raftq.cli.messages.reschedule import reschedule
from raftq.client.errors import NotFound
from raftq.client.models import Cause, Job, LeasedMessage, Managed, Message, MessageStory, Settled
from raftq.common.terminals import escape_unprintable
from raftq.node.exit_codes import Exit, Fatal
from raftq.requests import WORKER_PAUSE_SECONDS_MAX
from raftq.worker.running.idle_diagnostics import blocking_cause, known_causes

if TYPE_CHECKING:
    from raftq.client.client import AsyncClient

STATES = ("ready", "delayed", "leased")
_PAGE_MESSAGES = 500


@click.group(
    cls=CommandGroup,
    examples=(
        "raftq messages enqueue jobs hello again --priority 5",
        "raftq messages lease jobs --max 10 --lease 60 --wait 10",
        "raftq messages ack jobs RECEIPT",
        "raftq messages peek jobs --state delayed --json",
        "raftq messages find 4711",
    ),
)
def messages() -> None:
    """Enqueue, lease, settle and show messages."""


messages.add_command(edit)
messages.add_command(find)
messages.add_command(lookup)
messages.add_command(reschedule)


@messages.command(cls=BodyCommand)
@queue_argument()
@enqueue_options
@click.option("--batch", help="Add the messages to this batch as its parts.")
@chain_options("each of the messages", "succeeded")
@queue_options
def enqueue(queue: str, request_id: str | None, then: Any, when: Any, **options: Any) -> None:
    """Enqueue messages.

    Each BODY becomes one message. Either all messages are enqueued, in the given order, or none. The command prints
    their ids. If BODY is `-`, the body is read from standard input.
    """
    if any(map(is_stdin, options["body"])) and any(is_stdin(body) for _, body in then):
        raise click.UsageError("standard input is one message: write - once")
    outgoing = new_messages(**options, then=next_messages(then, when, body_json=options["body_json"]))
    enqueued = call_cluster(lambda client: client.enqueue(queue, outgoing, **request_id_kwargs(request_id)))
    if print_if_json(enqueued):
        return
    for message in enqueued.messages:
        echo(f"{message.id}  duplicate" if message.duplicate else message.id)


@messages.command()
@queue_argument()
@click.option("--max", "most", type=Number(1, 1000), default=1, help="Maximum number of messages.  [1]")
@click.option(
    "--lease",
    type=Duration(0.001),
    help="Length of the lease (the visibility timeout).  [default: the queue's setting]",
)
@click.option("--wait", type=Duration(0, 60), default=0, help="How long to wait for the first message.  [0]")
@click.option("--wait-for-queue", is_flag=True, help="Treat a queue that does not exist yet as empty.")
@queue_options
def lease(queue: str, most: int, lease: float | None, wait: float, wait_for_queue: bool) -> None:
    """Lease messages from a queue.

    The command prints the receipt and the body of each message. When you have processed a message, pass its receipt to
    `raftq ack`. Otherwise the message is delivered again when the lease expires.
    """

    async def find(client: AsyncClient) -> tuple[list[LeasedMessage], Cause | None]:
        """Lease messages. If there are none, also return the cause that prevents leasing, if one is known."""
        leased = await client.lease(
            queue, max=most, lease_seconds=lease, wait_seconds=wait, wait_for_queue=wait_for_queue
        )
        return leased, None if leased else blocking_cause(await known_causes(client, queue))

    leased, cause = call_cluster(find)
    if not print_if_json({"messages": [message_output.as_json(message) for message in leased]}):
        for message in leased:
            message_output.print_body(f"{message.receipt}  ", message.body)
            if message.wait_for is not None:  # scripts read the receipt and the body from stdout
                echo(escape_unprintable(f"signal {message.wait_for}: {message_output.signal_text(message)}"), err=True)
    if not leased:
        if cause is not None:
            explanation = f"can be leased: {cause.text} {complete_commands(cause.help)}"
        elif wait:
            explanation = f"became ready within {wait:g} s"
        else:
            explanation = "is ready: to wait for one, add --wait 10"
        raise Fatal(Exit.NOT_ALL, f"no message of {queue} {explanation}")


def _receipt_arguments(command: Callable[..., Any]) -> Callable[..., Any]:
    return queue_argument()(click.argument("receipt", nargs=-1, required=True)(command))


def _json_value_option(name: str, text: str) -> Callable[[Callable[..., Any]], Callable[..., Any]]:
    """Return a click option whose value is parsed as JSON."""

    def value(_context: click.Context, _parameter: click.Parameter, raw: str | None) -> Any:
        try:
            return None if raw is None else msgspec.json.decode(raw)
        except msgspec.DecodeError as error:
            raise click.BadParameter(f"""{raw!r} is not JSON: write a text as '"{raw}"'""") from error

    return click.option(name, metavar="JSON", callback=value, help=text)


@messages.command()
@_receipt_arguments
@_json_value_option("--result", "Result of the work. The queue stores it if the queue has --result-seconds.")
@queue_options
def ack(queue: str, receipt: tuple[str, ...], result: Any) -> None:
    """Ack leased messages: their work is done."""
    results = None if result is None else [result] * len(receipt)
    _print_results(call_cluster(lambda client: client.ack(queue, receipt, results=results)))


@messages.command()
@_receipt_arguments
@click.option(
    "--delay",
    type=DurationOrTime(0),
    help="Deliver the messages again only after this duration, or at this time (UTC).",
)
@click.option("--reason", help="Why the work failed. The reason stays with each message until its next failure.")
@click.option("--traceback", help="Where the work failed. It is stored with each dead letter.")
@queue_options
def nack(queue: str, receipt: tuple[str, ...], delay: float | None, reason: str | None, traceback: str | None) -> None:
    """Return leased messages to the queue and count a failure."""
    _print_results(
        call_cluster(
            lambda client: client.nack(queue, receipt, delay_seconds=delay, reason=reason, traceback=traceback)
        )
    )


@messages.command()
@_receipt_arguments
@click.option(
    "--delay",
    type=DurationOrTime(0),
    help="Deliver the messages again only after this duration, or at this time (UTC).",
)
@click.option("--pause", type=Duration(0.001, WORKER_PAUSE_SECONDS_MAX), help="Also pause the queue for this time.")
@click.option("--reason", help="Why the work failed, if it did. Statistics then count a nack, but no retry is used.")
@queue_options
def release(queue: str, receipt: tuple[str, ...], delay: float | None, pause: float | None, reason: str | None) -> None:
    """Return leased messages to the queue without counting a failure."""
    _print_results(
        call_cluster(
            lambda client: client.release(queue, receipt, delay_seconds=delay, pause_seconds=pause, reason=reason)
        )
    )


@messages.command()
@_receipt_arguments
@click.option("--reason", help="Why the messages are rejected. The reason is stored with each dead letter.")
@click.option("--traceback", help="Where the work failed. It is stored with each dead letter.")
@queue_options
def reject(queue: str, receipt: tuple[str, ...], reason: str | None, traceback: str | None) -> None:
    """Dead-letter leased messages immediately.

    They go to the queue's dead-letter queue, or else to QUEUE.dead.
    """
    _print_results(call_cluster(lambda client: client.reject(queue, receipt, reason=reason, traceback=traceback)))


@messages.command()
@_receipt_arguments
@click.option(
    "--lease", type=Duration(0.001), help="New length of the lease, counted from now.  [default: the queue's setting]"
)
@_json_value_option("--progress", "Progress of the work. It is stored with each message.")
@queue_options
def extend(queue: str, receipt: tuple[str, ...], lease: float | None, progress: Any) -> None:
    """Extend the leases of messages, and show which of the messages were cancelled."""
    options = {"lease_seconds": lease, "progress": progress}
    _print_results(call_cluster(lambda client: client.extend(queue, receipt, **options)))


def _print_results(results: Sequence[Settled]) -> None:
    if not print_if_json({"results": results}):
        for result in results:
            echo(f"{result.receipt}  {'cancelled: stop its work' if result.cancelled else result.status}")
    gone = sum(result.status != "done" for result in results)
    if gone:
        line = f"{gone} of {len(results)} receipts are gone: the lease has expired, or the message was settled before"
        raise Fatal(Exit.NOT_ALL, line)


@messages.command(cls=BodyCommand)
@topic_argument()
@enqueue_options
@queue_options
def publish(topic: str, request_id: str | None, **options: Any) -> None:
    """Enqueue messages into every queue that is subscribed to a topic.

    A message goes to all queues whose filter matches it, or to none of them if the publish fails. For each message, the
    command prints the number of queues that got it. If BODY is `-`, the body is read from standard input.
    """
    outgoing = new_messages(**options)
    published = call_cluster(lambda client: client.publish(topic, outgoing, **request_id_kwargs(request_id)))
    if (text := find_numeric_text_attribute(outgoing)) and not any(message.queues for message in published.messages):
        hint = f"{text} is text, which a filter on numbers does not match: send a number with --attribute-json {text}"
        echo(f"raftq: {hint}", err=True)
    if print_if_json(published):
        return
    for message in published.messages:
        duplicates = f", {message.duplicates} already had it" if message.duplicates else ""
        echo(f"queues: {message.queues}{duplicates}")


@messages.command()
@queue_argument()
@click.option("--state", type=click.Choice(STATES), default="ready", help="State of the messages.  [ready]")
@click.option("--limit", type=Number(1), default=10, help="Maximum number of messages.  [10]")
@click.option(
    "--text", help="Only messages with this text in the body, an attribute, the group key or a failure reason."
)
@click.option("--reason", help="Only messages that failed for this reason, as raftq reasons shows it.")
@click.option("--group", help="Only messages with exactly this group key.")
@queue_option("--origin", help="Only dead letters that came from this queue.")
@click.option("--newest", is_flag=True, help="Begin with the newest ready message, such as the latest dead letter.")
@queue_options
def peek(queue: str, state: str, limit: int, newest: bool, **search: str | None) -> None:
    """Show the next messages of a queue without leasing them."""

    async def run(client: AsyncClient) -> None:
        pages = _peek_pages(client, queue, limit, {"state": state, "newest": newest, **search})
        if not await print_pages(pages, "messages", _columns, message_output.as_json):
            text, reason, group, origin = (search[name] for name in ("text", "reason", "group", "origin"))
            criteria = [f"is {state}", text and f"has the text {text}", reason and f"failed with {reason}"]
            criteria += [group and f"is in the group {group}", origin and f"came from {origin}"]
            echo(f"no message of {queue} {' and '.join(filter(None, criteria))}", err=True)

    call_cluster(run)


async def _peek_pages(
    client: AsyncClient, queue: str, limit: int, search: dict[str, Any]
) -> AsyncIterator[list[Message]]:
    cursor: str | None = None
    while limit:
        page = await client.peek(queue, limit=min(_PAGE_MESSAGES, limit), cursor=cursor, **search)
        yield page.messages
        limit -= len(page.messages)
        cursor = page.cursor
        if cursor is None:
            return
    if search["state"] == "ready" and not search["newest"] and page.messages[-1].dead_letter and not wants_json():
        echo("these are the oldest dead letters: to see the newest, add --newest", err=True)


def _columns(first: Sequence[Message]) -> Columns:
    """Choose the table's columns. Optional columns appear only if a message on the first page has a value for them."""
    has_dead = any(message.dead_letter for message in first)
    has_due = any(message.due_ms for message in first)
    columns: list[tuple[str, bool, Callable[[Message], str]]] = [
        ("id", True, lambda message: message.id),
        ("state", has_dead or has_due, message_output.state_text),
        ("from", has_dead, lambda message: message.dead_letter.queue if message.dead_letter else "-"),
        ("enqueued", True, lambda message: format_utc(message.enqueued_at_ms)),
        ("due", has_due, lambda message: format_utc(message.due_ms)),
        ("expires", any(message.expires_at_ms for message in first), lambda message: format_utc(message.expires_at_ms)),
        ("failures", not has_dead, lambda message: str(message.failures)),
        ("attempts", has_dead, lambda message: str(message_output.attempts(message))),
        (
            "reason",
            any(map(message_output.last_error, first)),
            lambda message: message_output.last_error(message) or "-",
        ),
        ("body", True, lambda message: message_output.printable_line(message.body)),
    ]
    cells = {name: cell for name, is_shown, cell in columns if is_shown}
    return Columns(tuple(cells), lambda message: tuple(cell(message) for cell in cells.values()))


@messages.command()
@queue_argument(metavar="[QUEUE]")
@click.argument("message_id", metavar="ID...", nargs=-1)
@click.option("--wait", type=Duration(0), default=0.0, help="Wait up to this long for it to finish.  [0]")
@queue_options
def show(queue: str, message_id: tuple[str, ...], wait: float) -> None:
    """Show one message with all of its fields, its outcome, its history, and its logs.

    A single id needs no QUEUE. With several ids, the command shows one line per message. A queue stores outcomes only
    if it has --result-seconds. Logs, tracebacks and finished messages are shown from the archive, which needs the
    scopes admin and read.

    A single ID may also be the external id of a task's job. It needs no QUEUE if it is a UUID. If several tasks have
    the id, the command shows one line per job.
    """
    if len(message_id) > 1:
        if others := [text for text in message_id if not MESSAGE_ID.fullmatch(text)]:  # `unknown` would mislead
            raise Fatal(Exit.REFUSED, f"{others[0][:60]!r} is not a message id, like 1-0-7: give an external id alone")
        _print_jobs(call_cluster(lambda client: _find_jobs(client, queue, message_id, wait)))
    elif message_id and MESSAGE_ID.fullmatch(message_id[0]):
        _show_message(queue, message_id[0], wait)
    elif message_id:
        _show_named(call_cluster(lambda client: external_ids.find_in_queue(client, queue, message_id[0])), wait)
    elif MESSAGE_ID.fullmatch(only_id := queue):
        _show_message(call_cluster(lambda client: _queue_of(client, only_id)), only_id, wait)
    elif external_ids.UUID.fullmatch(only_id):
        _show_named(call_cluster(lambda client: external_ids.find_in_any_queue(client, only_id)), wait)
    else:
        raise click.UsageError("give the id of a message, such as 1-0-7, or QUEUE and an external id")


def _show_named(jobs: Sequence[dict[str, Any]], wait: float) -> None:
    if len(jobs) == 1:
        _show_message(jobs[0]["queue"], jobs[0]["id"], wait)
    elif not print_if_json({"jobs": jobs}):
        rows = [(job["id"], job["queue"], format_value(job["task"]), external_ids.state_text(job)) for job in jobs]
        print_table([("id", "queue", "task", "state"), *rows], head=True)


async def _queue_of(client: AsyncClient, message_id: str) -> str:
    """Return the queue that has given out this id. No two queues of a cluster share an id."""
    history = await client.story(message_id)
    return next((event.queue for event in history.events if event.id == message_id), history.queue)


async def _find_jobs(client: AsyncClient, queue: str, ids: Sequence[str], wait: float) -> list[dict[str, Any]]:
    """Return the states of these jobs as JSON. The archive has the outcomes, but no results, of older jobs."""
    jobs = await client._job_states(queue, ids, wait)
    found = [_outcome_json(job) if job.has_ended else {"id": job.id, "state": job.state} for job in jobs]
    unknown = [job for job in found if job["state"] == "unknown"]
    if unknown and await archive_output.archived_queues(client):
        for job in unknown:
            history = await _fetch_history(client, job["id"])
            if history is not None and _runs_again(history):
                job["state"] = history.state
            elif (found_last := await archive_output.find_last(client, queue, job["id"], history)) is not None:
                archived = found_last.message
                job |= {"state": "acked", "ended_at_ms": archived.finished_at_ms}
                if archived.outcome != "acked":
                    job |= {"state": "dead", "reason": archived.reason or archived.outcome}
                if signal := archive_output.signal_text(archived):
                    job["wait"] = signal
    return found


def _runs_again(history: MessageStory) -> bool:
    moves = [event.did for event in history.events if event.did in ("dead-lettered", "redriven")]
    return history.state not in ("acked", "dead") and moves[-1:] == ["redriven"]


def _print_jobs(jobs: Sequence[dict[str, Any]]) -> None:
    if print_if_json({"jobs": jobs}):
        return
    rows = [
        (
            job["id"],
            job["state"],
            message_output.printable_line(job["result"])
            if "result" in job and "reason" not in job
            else job.get("reason") or job.get("wait", "-"),
        )
        for job in jobs
    ]
    print_table([("id", "state", "result or reason"), *rows], head=True)


def _show_message(queue: str, message_id: str, wait: float) -> None:
    history: MessageStory | None = None

    async def find(client: AsyncClient) -> tuple[Job, Message | None] | archive_output.Found:
        nonlocal history
        try:
            job = await client.job(queue, message_id, wait_seconds=wait)
            history = await _fetch_history(client, message_id, logs=True)
        except NotFound:  # the message may have moved to another queue, or to the archive
            try:
                history = await client.story(message_id, logs=True)
                job = await client.job(history.queue, history.now_id)
            except NotFound:
                if (archived := await archive_output.find_last(client, queue, message_id, history)) is None:
                    raise
                return archived
        if job.has_ended:
            return job, None
        try:
            return job, await client.message(queue, message_id)
        except NotFound:  # the message was redriven, and now has another id
            return job, job

    found = call_cluster(find)
    if isinstance(found, archive_output.Found):
        if not wants_json():
            print_call(found.message.attributes, found.message.body, has_body=found.message.has_body)
        archive_output.print_message(found.queue, found.message, history)
        return
    job, message = found
    if message is None:
        _print_outcome(queue, job, history)
        return
    extra = {"progress": job.progress, "cancelled": job.cancelled, "story": history} | _checkpoints_json(job)
    if print_if_json(message_output.as_json(message) | extra):
        return
    print_call(job.attributes, job.body)
    _print_headline(history)
    rows = [("id", message.id), ("state", message_output.state_text(message))]
    rows += [("group", format_value(message.group)), ("priority", str(message.priority))]
    rows += _attempt_rows(message)
    rows += [_failure_row(message.nack_reason, message.dead_letter.reason if message.dead_letter else None)]
    rows += [
        ("enqueued", format_utc((message.dead_letter or message).enqueued_at_ms)),
        ("due", format_utc(message.due_ms)),
    ]
    rows += [("expires", format_utc(message.expires_at_ms))]
    if message.wait_for is not None and not message.waiting:
        rows += [("waited for", message.wait_for), ("signal", message_output.signal_text(message))]
    rows += [("leased by", message.worker or "-"), ("leased", format_utc(message.leased_at_ms))]
    rows += [("progress", "-" if job.progress is None else message_output.printable_line(job.progress))]
    rows += [_checkpoints_row(job)]
    rows += [("cancelled", "its worker will stop")] if job.cancelled and job.state == "leased" else []
    rows += [(f"attribute {name}", format_value(value)) for name, value in message.attributes.items()]
    if (dead := message.dead_letter) is not None:
        rows += [
            ("dead letter of", f"{dead.queue} {dead.id}"),
            ("reason", dead.reason),
            ("dead-lettered", format_utc(dead.dead_at_ms)),
        ]
    print_table([(name, value) for name, value in rows if value != "-"])
    message_output.print_traceback(message)
    message_output.print_events(history)
    message_output.print_logs(history, message)
    message_output.print_body("\nbody:\n", message.body)


def _failure_row(nack_reason: str | None, end_reason: str | None) -> tuple[str, str]:
    """Omit `nack_reason` for a rejected job: it is from an earlier attempt, and `end_reason` has the last error."""
    is_outdated = (end_reason or "").startswith("rejected: ")
    return "failed with", "-" if is_outdated else nack_reason or "-"


def _attempt_rows(message: Message) -> list[tuple[str, str]]:
    """A worker rejects a job at its last attempt, which the cluster does not count among the failures."""
    dead = message.dead_letter
    counted = dead or message
    was_rejected = dead is not None and dead.reason.startswith("rejected")
    return [
        ("deliveries", format_value(counted.deliveries)),
        ("failures", format_value(counted.failures + was_rejected)),
    ]


async def _fetch_history(client: AsyncClient, message_id: str, *, logs: bool = False) -> MessageStory | None:
    """Return the message's history, or None if the message is gone by now."""
    try:
        return await client.story(message_id, logs=logs)
    except NotFound:
        return None


def _print_headline(history: MessageStory | None) -> None:
    if history is not None:
        echo(Styled(escape_unprintable(history.text), bold=True), "\n")


def _outcome_json(job: Job) -> dict[str, Any]:
    common = {"id": job.id, "state": job.state, "ended_at_ms": job.ended_at_ms}
    dead = {"reason": job.reason, "nack_reason": job.nack_reason}
    dead_letter = {"dead_letter": job.dead_letter} if job.dead_letter else {}
    acked = {"result": job.result} | ({"reason": job.reason} if job.reason else {})
    return common | (acked if job.state == "acked" else dead | dead_letter)


def _checkpoints_json(job: Job) -> dict[str, list[str]]:
    return {"checkpoints": job.checkpoints} if job.checkpoints else {}


def _checkpoints_row(job: Job) -> tuple[str, str]:
    return "checkpoints", ", ".join(job.checkpoints) or "-"


def _call_of(job: Job, archived: archive_output.Found | None) -> dict[str, Any]:
    """Return what is still known of a finished job's attributes and body, as fields for JSON."""
    if job.dead_letter is not None:
        fields = message_output.as_json(job)
    elif archived is None:
        return {}
    elif archived.message.has_body:
        fields = message_output.as_json(archived.message)
    else:
        return {"attributes": archived.message.attributes}
    return {name: fields[name] for name in ("attributes", "body", "encoding") if name in fields}


def _print_outcome(queue: str, job: Job, history: MessageStory | None) -> None:
    # A stored outcome has neither the call nor the end of a wait. A dead letter or the archive has them.
    archived = call_cluster(lambda client: archive_output.find_last(client, queue, job.id, history))
    call = _call_of(job, archived)
    if wants_json():
        names = ("deliveries", "failures", "enqueued_at_ms") if job.enqueued_at_ms else ()
        facts = {name: getattr(job, name) for name in names}
        print_json(_outcome_json(job) | facts | call | {"story": history} | _checkpoints_json(job))
        return

    if job.dead_letter is not None:
        print_call(job.attributes, job.body)
    elif archived is not None:
        print_call(archived.message.attributes, archived.message.body, has_body=archived.message.has_body)
    _print_headline(history)
    if not call:
        echo(call_cluster(lambda client: why_unknown(client, queue, job.id)), "\n")
    rows = [("id", job.id), ("state", job.state)]
    if job.enqueued_at_ms:
        rows += [("deliveries", str(job.deliveries)), ("failures", str(job.failures))]
        rows += [("enqueued", format_utc(job.enqueued_at_ms))]
    rows += [("ended", format_utc(job.ended_at_ms))]
    rows += [("reason", job.reason or "-"), _failure_row(job.nack_reason, job.reason), _checkpoints_row(job)]
    if archived:
        rows.append(("signal", archive_output.signal_text(archived.message) or "-"))
    rows += [(f"attribute {name}", format_value(value)) for name, value in call.get("attributes", {}).items()]
    print_table([(name, value) for name, value in rows if value != "-"])
    if "body" in call:
        echo(f"\nbody: {message_output.printable_line(call['body'])}")
    elif call:
        echo("\nbody: (the queue keeps no bodies)")

    message_output.print_traceback(job)
    message_output.print_events(history)
    message_output.print_logs(history, job)
    if job.result is not None:
        has_later_steps = history is not None and bool(history.chain)
        label = "result of this step, not of its chain" if has_later_steps else "result"
        message_output.print_body(f"\n{label}:\n", job.result)


@messages.command()
@queue_argument()
@click.argument("message_id", metavar="ID")
@click.option("--chain", is_flag=True, help="Cancel the steps of its chain that wait or run, except error callbacks.")
@yes_option
@queue_options
def cancel(queue: str, message_id: str, chain: bool, yes: bool) -> None:
    """Cancel a job: remove its message, or ask its worker to stop if the message is leased.

    A job that is removed or stopped sends its error callbacks. In a queue with strict_order, its group continues
    without it, unless the job is already a dead letter.
    """
    if chain:
        _cancel_chain(queue, message_id, yes)
        return

    confirm(f"Cancel the message {message_id} of {queue}?", yes)
    is_removed = call_cluster(lambda client: client.cancel_message(queue, message_id))
    if not print_if_json({"id": message_id, "state": "dead" if is_removed else "leased"}):
        echo(f"removed {message_id}" if is_removed else f"{message_id} is leased: its worker will be told to stop")


def _cancel_chain(queue: str, message_id: str, yes: bool) -> None:
    confirm(f"Cancel the chain of the message {message_id} of {queue}?", yes)
    state = call_cluster(lambda client: client._cancel_chain(queue, message_id))
    texts = {
        "dead": f"removed the waiting steps of the chain of {message_id}",
        "leased": f"a step of the chain of {message_id} is leased: its worker will be told to stop",
        "finished": f"nothing was cancelled: no ordinary step of the chain of {message_id} waits or runs",
    }
    if not print_if_json({"id": message_id, "state": state}):
        echo(texts[state])


@messages.command()
@queue_argument()
@click.argument("message_id", metavar="ID...", nargs=-1)
@click.option("--reason", help="Delete all messages that failed for this reason, as raftq reasons shows it.")
@click.option("--group", help="Delete all messages with exactly this group key.")
@queue_option("--origin", help="Delete all dead letters that came from this queue.")
@click.option("--text", help="Of those, delete only messages that contain this text, as in raftq messages peek.")
@yes_option
@queue_options
def delete(queue: str, message_id: tuple[str, ...], text: str | None, yes: bool, **search: str | None) -> None:
    """Delete ready or delayed messages. Unlike cancel, this does not affect leased messages.

    A message must match all of --group, --origin, --reason and --text. They search all partitions of QUEUE, but not
    its dead-letter queue. Before it deletes, the command shows the different failure reasons of the matches.

    Unlike a purge, a deletion sends the error callbacks of the jobs.
    """
    if bool(message_id) == any(value is not None for value in search.values()):
        raise click.UsageError("give either ids of messages, or --group, --origin or --reason")
    if text is not None and (message_id or not text):
        raise click.UsageError("--text narrows --group, --origin or --reason, and must not be empty")
    if not message_id:
        _delete_matching(queue, search | {"text": text}, yes)
        return
    confirm(f"Delete the message {', '.join(message_id)} of {queue}?", yes)
    if len(message_id) > 1:
        _print_bulk_results(call_cluster(lambda client: client.delete_messages(queue, message_id)))
        return
    call_cluster(lambda client: client.delete_message(queue, message_id[0]))
    print_result({"id": message_id[0]}, f"deleted {message_id[0]}")


def _delete_matching(queue: str, search: dict[str, Any], yes: bool) -> None:
    """Delete all messages that match `search`, which has arguments of `peek`, after confirmation."""
    preview = failure_reasons.DeletionPreview()

    async def find_ids(client: AsyncClient) -> dict[str, list[list[str]]]:
        names = await failure_reasons.partition_names(client, queue)
        return {name: await failure_reasons.find_ids(client, name, on_match=preview.add, **search) for name in names}

    id_pages = call_cluster(find_ids)
    if count := sum(len(ids) for pages in id_pages.values() for ids in pages):
        words = {"origin": "from", "group": "in the group", "text": "with the text", "reason": "that failed with"}
        described = escape_unprintable(" ".join(f"{words[name]} {search[name]}" for name in words if search[name]))
        preview.show()
        confirm(f"Delete {archive_output.format_count(count)} of {queue} {described}?", yes)
    changed = call_cluster(lambda client: failure_reasons.delete_or_redrive(client, queue, id_pages, "delete"))
    print_result({"deleted": changed.done, "left": changed.unchanged}, f"deleted {changed.done:,}")
    if changed.unchanged:
        raise Fatal(
            Exit.NOT_ALL, f"{changed.unchanged:,} of {count:,} messages were not deleted: {changed.explanation}"
        )


@messages.command()
@queue_argument()
@click.argument("message_id", metavar="ID...", nargs=-1)
@click.option(
    "--reason", help="Run the retries of all messages that failed for this reason, as raftq reasons shows it."
)
@queue_options
def ready(queue: str, message_id: tuple[str, ...], reason: str | None) -> None:
    """Make delayed messages ready now. A message that waits for a signal times out.

    With --reason, the command ends only the delays before retries. Scheduled jobs and waits for signals stay.
    """
    if bool(message_id) == (reason is not None):
        raise click.UsageError("give either ids of messages, or --reason")
    if reason is None:
        _print_bulk_results(call_cluster(lambda client: client.make_ready(queue, message_id)))
        return
    count = call_cluster(lambda client: failure_reasons.retry_now(client, queue, reason))
    print_result({"ready": count}, f"made {archive_output.format_count(count)} ready")
    if not count:
        echo(f"no retry in {queue} has this reason. To list the reasons: {suggest('reasons', queue)}", err=True)


@messages.command()
@queue_argument()
@click.argument("message_id", metavar="ID...", nargs=-1, required=True)
@queue_option("--to", help="Queue that gets the messages.  [default: the queue that each dead letter came from]")
@queue_options
def redrive(queue: str, message_id: tuple[str, ...], to: str | None) -> None:
    """Move selected dead letters back. To move all of them, see raftq queues redrive."""
    _print_bulk_results(call_cluster(lambda client: client.redrive_messages(queue, message_id, to=to)))


def _print_bulk_results(results: Sequence[Managed]) -> None:
    if not print_if_json({"results": results}):
        for result in results:
            echo(f"{result.id}  {result.status}")
    if unchanged := sum(result.status != "done" for result in results):
        explanation = failure_reasons.describe_unchanged(result.status for result in results)
        raise Fatal(Exit.NOT_ALL, f"{unchanged} of {len(results)} messages were not changed: {explanation}")
