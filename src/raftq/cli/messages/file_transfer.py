"""The commands `raftq write` and `raftq read`, which move lines between a file and a queue.

`raftq.client.files` explains how they resume after a crash.
"""

import asyncio
import signal
import sys
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path
from typing import Any

import click

from raftq.cli.common.connection import ErrorHints, call_cluster, print_json, print_result, queue_options, wants_json
from raftq.cli.common.name_arguments import queue_argument
from raftq.cli.common.option_types import FILE_OR_STREAM, Duration, Number
from raftq.cli.common.output import echo
from raftq.cli.common.progress import progress_bar
from raftq.cli.common.suggested_commands import suggest
from raftq.cli.messages import file_checks
from raftq.client.client import AsyncClient
from raftq.client.errors import NotFound
from raftq.client.files.file_to_queue import FileWriter, Repeated, WriteResult
from raftq.client.files.queue_to_file import LINES_MAX, FileReader, ReadState
from raftq.client.files.source_file import Limits
from raftq.common import disk_errors, paths
from raftq.node.exit_codes import Exit, Fatal

_RESUME_HINT = "run the same command again, it resumes where it stopped"
_AGAIN_HINT = "run the command without --again, it resumes where it stopped"

#: Upper limit of --timeout, the time for one request with its retries. It is far below the time for which the cluster
#: remembers a request id, so that retries stay idempotent.
TIMEOUT_SECONDS_MAX = 36_000


def _file_options(command: Callable[..., Any]) -> Callable[..., Any]:
    timeout = click.option(
        "--timeout",
        type=Duration(1, TIMEOUT_SECONDS_MAX),
        default=60.0,
        help="How long to retry while the cluster has no leader.  [60]",
    )
    batch = click.option(
        "--batch",
        type=Number(1, LINES_MAX),
        default=LINES_MAX,
        metavar="LINES",
        help=f"Maximum number of lines per request.  [{LINES_MAX}]",
    )
    file = click.argument("file", type=FILE_OR_STREAM, callback=_refuse_stream)
    return queue_argument()(file(batch(timeout(queue_options(command)))))


def _refuse_stream(_context: click.Context, _parameter: click.Parameter, file: Path) -> Path:
    if str(file) == "-":
        raise click.BadParameter("standard input and output cannot be resumed after a crash: name a file")
    return file


@click.command()
@_file_options
@click.option("--again", is_flag=True, help="Start from the first line, even if lines were already written.")
@click.option(
    "--repeated",
    type=click.Choice(["skip", "send"]),
    help="If a changed file begins with all lines of the last run: skip them, as for a log, or send them, as for a "
    "regular export.  [refuse]",
)
@click.option(
    "--last-line",
    type=click.Choice(["hold", "send"]),
    help="With --repeated skip, if the last line has no line end: hold it back, as for a log that is being written, "
    "or send it, as for a finished download.  [send]",
)
@click.option(
    "--json-lines",
    is_flag=True,
    help="Each line is a message with its attributes, as `raftq read --json-lines` writes it.",
)
@click.option(
    "--as-is",
    is_flag=True,
    help="Send the bytes of each line without checking them, including a byte-order mark and the CR of a CRLF.",
)
def write(
    queue: str,
    file: Path,
    again: bool,
    repeated: Repeated,
    last_line: str | None,
    json_lines: bool,
    as_is: bool,
    batch: int,
    timeout: float,
) -> None:
    """Write a file into a queue, one message per line.

    Each line is enqueued exactly once, in the order of the file. If the command is killed, run it again: it resumes
    where it stopped, using the progress file FILE.raftq-write-QUEUE. A file that has been sent completely is not sent
    again, unless you pass --again. Resume an interrupted --again without that option.

    If the file has changed, but begins with all lines of the last run, the command refuses, and --repeated decides.
    """

    _check_source(queue, file)
    if json_lines and as_is:
        raise click.UsageError("--json-lines and --as-is exclude each other: leave one out")
    if again and repeated == "skip":
        raise click.UsageError("--again sends every line, and --repeated skip only the new ones: leave one out")
    if last_line == "hold" and repeated != "skip":
        raise click.UsageError("--last-line hold leaves a line to a later run, which needs --repeated skip: add that")

    form = "bytes" if as_is else file_checks.format_from_suffix(file)
    if json_lines:
        form = "messages"
    options: dict[str, Any] = {"repeated": repeated, "holds_last_line": last_line == "hold"}
    if not as_is:
        options |= {"check": partial(file_checks.check, form=form), "is_text": file_checks.is_text(file)}

    async def move(client: AsyncClient) -> WriteResult:
        with progress_bar(f"{file} -> {queue}", _size(file)) as show:
            limits = Limits(batch_lines=batch)
            writer = FileWriter(client, queue, file, limits=limits, form=form, progress=show, **options)
            writers.append(writer)
            return await _stop_on_signal(writer.run(again=again), writer.stop)

    def resume_hint() -> str:
        return _AGAIN_HINT if again and writers and writers[0].has_begun else _RESUME_HINT

    writers: list[FileWriter] = []
    try:
        written = _run_transfer(move, timeout, file)
    except Fatal as error:
        text = str(error).replace(_RESUME_HINT, resume_hint())
        if resume_hint() == _AGAIN_HINT and "--again" not in text:
            text = f"{text.rstrip('.')}. Then {_AGAIN_HINT}"
        raise Fatal(error.code, text) from error
    if written.queue_replaced and not written.already:
        event = f"{queue} was purged, deleted or restored while {file} was written"
        echo(f"warning: {event}, so it lacks some lines: check whether they were processed", err=True)
    elif written.queue_replaced:
        event = f"{queue} was purged, deleted or restored after {file} was written"
        echo(f"warning: {event}, and nothing was sent now: check whether its lines were processed", err=True)
    if written.held_bytes:
        echo(
            f"held back the last line of {file}, which has no line end: if it is whole, use --last-line send", err=True
        )
    if wants_json():
        print_json(written)
    elif written.already:
        where = f"was written into {queue} earlier" if written.queue_replaced else f"is already in {queue}"
        change = "use --again instead of --repeated skip" if repeated == "skip" else "add --again"
        echo(f"{file} {where}, {written.skipped_lines + written.lines:,} lines: to write it once more, {change}")
    elif written.finished and written.skipped_lines:
        echo(f"wrote {written.lines:,} new lines of {file} into {queue}, and skipped {written.skipped_lines:,}")
    elif written.finished:
        blank = file_checks.count_blank_lines(file) if form == "bytes" and not as_is else 0
        note = f", {blank:,} of them blank" if blank else ""
        echo(f"wrote {written.lines:,} lines of {file} into {queue}{note}")
    if not written.finished:
        raise Fatal(Exit.UNFINISHED, f"stopped after {written.lines:,} lines of {file}: {resume_hint()}")


@click.command()
@_file_options
@click.option(
    "--until-empty",
    type=Duration(0),
    help="Exit when no message has arrived for this long, and the queue is empty and has no leased messages.  "
    "[default: run until Ctrl-C]",
)
@click.option("--json-lines", is_flag=True, help="Write each message as JSON with its attributes, not only its body.")
@click.option(
    "--ack-workflows",
    is_flag=True,
    help="With --json-lines, do not stop at a step of a chain or a part of a batch. "
    "Its ack counts as if its job had run.",
)
def read(
    queue: str, file: Path, until_empty: float | None, json_lines: bool, ack_workflows: bool, batch: int, timeout: float
) -> None:
    """Read a queue into a file, one line per message.

    Each message is written exactly once, in the order of the queue, even if several commands read the same queue into
    different files. If the command is killed, run it again: it resumes where it stopped, using the progress file
    FILE.raftq-read. If bodies contain line breaks, pass --json-lines. To move messages to another queue with their next
    steps, use `raftq move`.
    """

    async def move(client: AsyncClient) -> ReadState:
        with progress_bar(f"{queue} -> {file}", await _ready_count(client, queue)) as show:
            reader = FileReader(
                client,
                queue,
                file,
                until_empty=until_empty,
                lines_max=batch,
                json_lines=json_lines,
                acks_workflows=ack_workflows,
                progress=lambda _offset, lines: show(lines),
            )
            return await _stop_on_signal(reader.run(), reader.stop)

    state = _run_transfer(move, timeout, file)
    print_result({"lines": state.lines, "bytes": state.offset}, f"{file} has {state.lines:,} lines of {queue}")


def _run_transfer[T](move: Callable[[AsyncClient], Awaitable[T]], timeout: float, file: Path) -> T:
    try:
        return call_cluster(move, timeout, ErrorHints(_RESUME_HINT, _RESUME_HINT))
    except OSError as error:
        folder = file.absolute().parent
        reason = disk_errors.explain_errno(error.errno, folder)
        line = f"{reason}, then {_RESUME_HINT}" if reason else f"{error.strerror or error}: {error.filename or folder}"
        raise Fatal(Exit.FILE_REFUSED, line) from error


def _check_source(queue: str, file: Path) -> None:
    """Raise Fatal if `file` does not exist, with a suggestion of the command that the user probably meant."""
    try:
        if paths.exists(file):
            return
    except OSError as error:
        raise Fatal(Exit.FILE_REFUSED, f"cannot read {file}: {error.strerror}") from error

    if Path(queue).is_file():
        raise Fatal(
            Exit.FILE_REFUSED, f"there is no file {file}. The queue comes first: {suggest('write', file, queue)}"
        )
    raise Fatal(Exit.FILE_REFUSED, f"there is no file {file}. To enqueue a text: {suggest('enqueue', queue, 'TEXT')}")


async def _stop_on_signal[T](transfer: Awaitable[T], stop: Callable[[], None]) -> T:
    """Await the transfer. The first SIGINT or SIGTERM stops it after the current step, the second exits at once.

    Neither loses a line.
    """
    loop = asyncio.get_running_loop()

    def on_signal() -> None:
        stop()
        for number in (signal.SIGINT, signal.SIGTERM):
            loop.remove_signal_handler(number)

    for number in (signal.SIGINT, signal.SIGTERM):
        loop.add_signal_handler(number, on_signal)
    return await transfer


def _size(file: Path) -> int:
    return file.stat().st_size


async def _ready_count(client: AsyncClient, queue: str) -> int:
    """Return the number of ready messages, as an estimate of the progress bar's length."""
    if not sys.stderr.isatty():
        return 0
    try:
        return int((await client.stats(queue))["ready"])
    except NotFound:
        return 0
