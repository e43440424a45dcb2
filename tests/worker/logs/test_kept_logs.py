"""`keep_log`: which lines an attempt keeps, and that a log never affects its job."""

import asyncio
import io
import logging
import logging.handlers
import os
import queue
import types
from contextlib import contextmanager
from unittest import mock

import pytest
import structlog
from hypothesis import given
from hypothesis import strategies as st

from raftq import AsyncClient, LogFields, Worker, current_async_delivery
from raftq.cli.workers.log_setup import _stderr_handler
from raftq.client.errors import Refused, Unavailable
from raftq.queues import commands
from raftq.replication.commands import SetVersion
from raftq.worker.logs import log_capture, log_sender
from raftq.worker.logs.log_obstacles import obstacles
from tests.api.archive.conftest import BUDGET, Cluster, Member
from tests.api.conftest import Client
from tests.client.memory_node import URL, MemoryNode
from tests.pairs.program import Cipher
from tests.support.waiting import until
from tests.worker import logging_program
from tests.worker.helpers import at_work
from tests.worker.logging_program import build, log
from tests.worker.memory_worker import drain

IN_PROCESSES = [pytest.param(mode, marks=pytest.mark.slow) for mode in ("process", "process with its own log")]
MODES = ["coroutine", "thread", *IN_PROCESSES]


class ArchivingNode(MemoryNode):
    """`before_logs` is awaited before each request with logs."""

    def __init__(self, folder):
        super().__init__()
        self.cluster = Cluster(None, folder)
        self.cluster.members = [Member(Client(self, None), folder, BUDGET)]
        self._apply_now = self.cluster.apply
        self.replica.apply(SetVersion(commands.VERSION_MAX))
        self.before_logs = None

    async def send(self, exchange, connection=None):
        if self.before_logs and exchange.url.endswith("/logs"):
            await self.before_logs()
        return await super().send(exchange, connection)


@pytest.fixture
async def node(tmp_path, monkeypatch):
    monkeypatch.setattr(log_sender, "LINGER_SECONDS", 0.001)
    monkeypatch.setattr(log_sender, "RETRY_SECONDS", 0.001)
    monkeypatch.setattr(log_sender, "CLOSE_SECONDS", 120.0)
    monkeypatch.setattr("raftq.node.archive.archive._QUERY_WAIT_SECONDS", 120.0)
    monkeypatch.setattr(logging, "raiseExceptions", False)
    node = ArchivingNode(tmp_path)
    yield node
    await node.cluster.members[0].archive.close()


@pytest.fixture
async def client(node):
    async with AsyncClient(URL, transport=node) as client:
        yield client


@contextmanager
def own_log(*handlers):
    """Replace the handlers of pytest with a program's, and yield the text that its first handler gets."""
    stream = io.StringIO()
    default = logging.StreamHandler(stream)
    default.addFilter(logging_program.Redact())
    before, level = logging.root.handlers, logging.root.level
    logging.root.handlers = list(handlers or [default])
    logging.root.setLevel(logging.INFO)
    try:
        yield stream
    finally:
        logging.root.handlers = before
        logging.root.setLevel(level)


async def logs_of(client, job):
    return [attempt.log for attempt in (await client.story(job.id, logs=True)).logs]


@pytest.mark.sweep
@pytest.mark.parametrize("mode", MODES)
async def test_each_attempt_keeps_the_end_of_its_own_lines(client, mode, monkeypatch):
    monkeypatch.setenv("LOGGING_MODE", mode)
    worker, task = build(mode, client)
    failing, flooding, leaving, following = await task.aenqueue_many(
        map(task.message, ["fails once", "floods", "leaves a thread", "follows"])
    )
    with own_log():
        await drain(worker)

    first, second = (await client.story(failing.id, logs=True)).logs
    assert first.log.startswith("fails once, attempt 1\n")
    assert "no route" in first.log  # the worker's own line
    assert "in work" in first.traceback
    assert (second.log, second.traceback) == ("fails once, attempt 2\n", None)

    [flood] = await logs_of(client, flooding)
    note, *_, last_row, long, last = flood.splitlines()
    assert note.endswith("earlier records are not kept]")
    assert (last_row[:7], long[:6], long[-4:], last) == ("row 599", "starté", "éend", "[hidden] ?")
    assert len(flood.encode()) < log_capture.ATTEMPT_BYTES_MAX + 100
    assert (await flooding.astatus()).deliveries == 1

    assert (await logs_of(client, leaving))[0].startswith("leaves a thread, attempt 1\n")
    assert await logs_of(client, following) == ["follows, attempt 1\n"]


@pytest.mark.sweep
@pytest.mark.parametrize("mode", MODES)
async def test_only_the_programs_own_log_keeps_the_key_of_a_url(client, mode, monkeypatch):
    monkeypatch.setenv("LOGGING_MODE", mode)
    worker, task = build(mode, client, retries=0)
    job = await task.aenqueue("fetches")
    with own_log() as stream:
        await drain(worker)

    story = await client.story(job.id, logs=True)
    [attempt] = story.logs
    assert "ConnectionError: https://example.org/?key=***" in attempt.log
    assert "fetching https://example.org/?key=***" in attempt.log
    assert "abc123" not in repr(story)
    assert "OSError: https://example.org/?key=abc123" in stream.getvalue()


@pytest.mark.parametrize("mode", IN_PROCESSES)
async def test_a_process_that_dies_keeps_its_last_lines(client, mode, monkeypatch):
    monkeypatch.setenv("LOGGING_MODE", mode)
    worker, task = build(mode, client, retries=0)
    job = await task.aenqueue("crashes")
    with own_log():
        await drain(worker)
    assert (await logs_of(client, job))[0].startswith("crashes, attempt 1\n")


async def test_concurrent_jobs_do_not_mix_and_only_those_with_the_option_send_lines(client):
    worker, barrier = Worker(client, keep_log=True), asyncio.Barrier(3)

    async def meet(name: str) -> None:
        log.info("%s waits", name)
        await barrier.wait()
        await asyncio.to_thread(log.info, "%s is done", name)

    kept, silent = worker.task(name="kept")(meet), worker.task(name="silent", keep_log=False)(meet)
    jobs = [await kept.aenqueue("ada"), await silent.aenqueue("bob"), await kept.aenqueue("cy")]
    with own_log():
        await drain(worker)
    expected = [["ada waits\nada is done\n"], [], ["cy waits\ncy is done\n"]]
    assert [await logs_of(client, job) for job in jobs] == expected


@pytest.mark.sweep
async def test_a_job_keeps_the_lines_after_its_own_ack_and_a_dead_letter_keeps_none(client):
    worker = Worker(client, keep_log=True, retries=0)

    @worker.handler("jobs", dead_letter_queue="dead")
    async def job(body: str, delivery) -> None:
        if body == "fails":
            raise KeyError
        await delivery.ack()
        log.info("after the ack")

    @worker.handler("dead")
    async def bury(body: str) -> None:
        log.info("buried")

    acked, failed = await job.aenqueue("acks"), await job.aenqueue("fails")
    with own_log() as stream:
        async with at_work(worker):
            await until(lambda: "buried" in stream.getvalue() and "after the ack" in stream.getvalue())
    assert await logs_of(client, acked) == ["after the ack\n"]
    assert "buried" not in str(await logs_of(client, failed))


@pytest.mark.sweep
@pytest.mark.parametrize("end", ["timeout", "cancellation", "shutdown"])
async def test_an_interrupted_job_keeps_its_lines(client, end):
    worker, has_begun = Worker(client, keep_log=True, retries=0, grace_seconds=0), asyncio.Event()

    # A timeout within the worker's short wait of 0.1 s can pass before the function starts.
    @worker.task(queue="jobs", result_seconds=60, timeout_seconds=0.15 if end == "timeout" else None)
    async def hang() -> None:
        log.info("began")
        has_begun.set()
        if end == "cancellation":
            await job.acancel()
            await current_async_delivery().extend()
        await asyncio.Event().wait()

    job = await hang.aenqueue()
    with own_log():
        async with at_work(worker):
            await has_begun.wait()
            while end != "shutdown" and not (await job.astatus()).has_ended:
                await asyncio.sleep(0.002)
    assert [text[:6] for text in await logs_of(client, job)] == ["began\n"]


@pytest.mark.sweep
async def test_a_codec_encodes_logs_and_tracebacks(node, client):
    async with AsyncClient(URL, transport=node, codec=Cipher()) as encoding:
        worker, task = build("coroutine", encoding)
        job = await task.aenqueue("fails once")
        with own_log():
            await drain(worker)
        assert "attempt 2" in (await logs_of(encoding, job))[1]

    stored = repr(node.cluster.log) + repr(await client.story(job.id, logs=True))
    assert "KeepLogs" in stored
    assert not any(text in stored for text in ("attempt 2\\n", "no route", "in work"))


async def test_a_refused_log_is_reported_once_and_changes_no_outcome(node, client):
    worker, task = build("coroutine", client)
    jobs = await task.aenqueue_many(map(task.message, ["a", "b", "c"]))
    node.replica.apply(commands.SetArchiveMode("default/jobs", "no-bodies"))
    with own_log() as stream:
        await drain(worker)
    assert [await job.aresult() for job in jobs] == ["a", "b", "c"]
    assert stream.getvalue().count("the logs of jobs in jobs are not kept") == 1


async def test_logs_are_kept_again_as_soon_as_a_refusal_has_ended(node, client):
    worker, task = build("coroutine", client)
    await task.aenqueue("a")
    node.replica.apply(commands.SetArchiveMode("default/jobs", "no-bodies"))
    with own_log() as stream:
        async with at_work(worker):
            await until(lambda: "are not kept" in stream.getvalue())
            node.replica.apply(commands.SetArchiveMode("default/jobs", "on"))
            job = await task.aenqueue("b")
            await job.aresult(wait_seconds=60)
    assert await logs_of(client, job) == ["b, attempt 1\n"]


async def test_logs_that_cannot_be_sent_hold_up_no_ack_and_say_that_they_were_dropped(node, client, monkeypatch):
    monkeypatch.setattr(log_sender, "LOG_BYTES_MAX", 500)
    monkeypatch.setattr(log_sender, "WAITING_BYTES_MAX", 1200)
    is_open = asyncio.Event()
    node.before_logs = is_open.wait
    worker, task = build("coroutine", client)
    jobs = await task.aenqueue_many(map(task.message, list("abcde")))
    with own_log() as stream:
        async with at_work(worker):
            assert [await job.aresult(wait_seconds=60) for job in jobs] == list("abcde")
            await asyncio.sleep(0.01)
            is_open.set()

    logs = [await logs_of(client, job) for job in jobs]
    assert logs[:2] == [["a, attempt 1\n"], ["b, attempt 1\n"]]
    assert logs[2][0].startswith("[this log is not kept")
    assert "arrive faster than they can be sent" in stream.getvalue()


async def test_logs_wait_for_a_cluster_that_does_not_respond_or_has_a_full_disk(node, client, monkeypatch):
    send, errors = log_sender.LogSender._send, [Unavailable("no leader"), TimeoutError(), Refused(507, {})]

    async def flaky(*arguments):
        if errors:
            raise errors.pop()
        await send(*arguments)

    monkeypatch.setattr(log_sender.LogSender, "_send", flaky)
    worker, task = build("coroutine", client)
    job = await task.aenqueue("a")
    with own_log():
        await drain(worker)
    assert await logs_of(client, job) == ["a, attempt 1\n"]


async def test_a_stopping_worker_gives_up_its_logs_and_says_so(node, client, monkeypatch):
    monkeypatch.setattr(log_sender, "CLOSE_SECONDS", 0.01)
    node.before_logs = asyncio.Event().wait
    worker, task = build("coroutine", client)
    job = await task.aenqueue("a")
    with own_log() as stream:
        await drain(worker)
    assert (await job.aresult(), "logs of the last jobs may be missing" in stream.getvalue()) == ("a", True)


async def test_a_queue_handler_gives_its_lines_and_a_warning_about_redaction(client):
    records = queue.SimpleQueue()
    worker, task = build("coroutine", client)
    jobs = await task.aenqueue_many(map(task.message, ["a", "b"]))
    handler = logging.handlers.QueueHandler(records)
    handler.setFormatter(logging.Formatter("%(message)s"))  # `basicConfig` gives each handler a formatter
    handler.addFilter(LogFields())  # a filter need not hide anything
    with own_log(handler):
        await drain(worker)
    assert await logs_of(client, jobs[0]) == ["a, attempt 1\n"]
    assert sum("QueueHandler" in records.get().getMessage() for _ in range(records.qsize())) == 1


class RedactingHandler(logging.StreamHandler):
    def emit(self, record):
        logging_program.Redact().filter(record)
        super().emit(record)


@pytest.mark.parametrize(("kind", "shown"), [(logging.StreamHandler, "hunter2"), (RedactingHandler, "[hidden]")])
async def test_the_workers_own_log_stays_as_it_is(client, kind, shown):
    worker, stream = Worker(client, keep_log=True), io.StringIO()

    @worker.task
    async def job() -> None:
        log.info("first")
        log.info("hunter2")

    await job.aenqueue()
    with own_log(kind(stream)):
        await drain(worker)
    assert f"\nfirst\n{shown}\n" in stream.getvalue()


async def test_a_handler_that_hides_secrets_after_its_filters_is_not_copied(client):
    worker, task = build("coroutine", client)
    stream = io.StringIO()
    job = await task.aenqueue("floods")
    with own_log(RedactingHandler(stream)):
        await drain(worker)
    assert await logs_of(client, job) == []
    assert "its log stays empty" in stream.getvalue()

    standard = logging.handlers.WatchedFileHandler(os.devnull, delay=True)
    with own_log(RedactingHandler(stream), logging.NullHandler(), standard):
        assert log_capture.tapped_handler() is standard


def test_the_default_handler_of_the_command_is_not_copied_beside_one_of_the_program():
    default, own = _stderr_handler("text"), logging.StreamHandler()
    own.setLevel(logging.INFO)
    for handlers, copied in ([default], default), ([default, own], own), ([default, RedactingHandler()], None):
        with own_log(*handlers):
            assert log_capture.tapped_handler() is copied


def function_with(**variables):
    return types.FunctionType((lambda: None).__code__, {"__name__": "shop.tasks", **variables})


@pytest.mark.parametrize(
    ("change", "said"),
    [
        ({}, None),
        ({"propagate": False}, "let shop.obstacles propagate"),
        ({"disabled": True}, "disable_existing_loggers"),
        ({"level": logging.ERROR}, "below the level ERROR"),
    ],
)
def test_the_worker_says_why_a_logger_is_left_out(change, said, monkeypatch):
    logger = logging.getLogger("shop.obstacles")
    for name, value in change.items():
        monkeypatch.setattr(logger, name, value)
    with own_log():
        found = list(obstacles(function_with(log=logging.LoggerAdapter(logger)), log_capture.tapped_handler()))
    assert [said in each for each in found] == ([True] if said else [])


@pytest.mark.parametrize("factory", [structlog.PrintLoggerFactory, structlog.stdlib.LoggerFactory])
def test_the_worker_says_that_structlog_bypasses_logging(factory, monkeypatch):
    monkeypatch.setattr(structlog, "get_config", lambda: {"logger_factory": factory()})
    with own_log():
        found = list(obstacles(function_with(log=structlog.get_logger()), log_capture.tapped_handler()))
    assert len(found) == (factory is structlog.PrintLoggerFactory)


def test_keep_log_takes_only_a_bool():
    with pytest.raises(TypeError, match="keep_log must be True or False"):
        Worker(keep_log="debug")


@pytest.mark.sweep
@given(st.lists(st.tuples(st.text(min_size=1, max_size=4), st.sampled_from([1, 100, 2100, 9000])), max_size=12))
def test_a_log_is_bounded_and_accounts_for_every_record(parts):
    records = [(text * count).replace("\n", " ") for text, count in parts]
    lines = log_capture.AttemptLines("1-0-1")
    for record in records:
        lines.add(record)
    kept = lines.close().decode().split("\n")[:-1]

    dropped = int(kept.pop(0)[1:].split()[0]) if kept and kept[0].endswith("records are not kept]") else 0
    assert sum(len(line.encode()) + 1 for line in kept) <= log_capture.ATTEMPT_BYTES_MAX
    for record, line in zip(records[dropped:], kept, strict=True):
        is_short = len(record.encode()) <= log_capture.RECORD_BYTES_MAX
        assert line == record if is_short else (line[:500], line[-500:]) == (record[:500], record[-500:])


@pytest.mark.sweep
@pytest.mark.parametrize("kind", [logging.FileHandler, logging.handlers.WatchedFileHandler])
async def test_each_line_is_kept_once_while_the_copied_handler_changes(client, kind):
    worker, task = build("coroutine", client)
    first = kind(os.devnull, delay=True)
    second = logging.StreamHandler(io.StringIO())

    for name, handlers in {"a": [first], "b": [second, first], "c": [first, second]}.items():
        job = await task.aenqueue(name)
        with own_log(*handlers):
            await drain(worker)
        assert await logs_of(client, job) == [f"{name}, attempt 1\n"]
    first.close()


class HidingTracebacks(logging.Formatter):
    def formatException(self, info):  # noqa: N802 - the name of the base class
        return super().formatException(info).replace("hunter2", "[hidden]")


async def test_a_kept_log_puts_no_hidden_traceback_into_the_workers_own_log(client):
    worker = Worker(client, keep_log=True)
    target = logging.StreamHandler(io.StringIO())
    target.setFormatter(HidingTracebacks())

    @worker.task
    async def job() -> None:
        log.error("the login has failed", exc_info=ValueError("hunter2"))

    enqueued = await job.aenqueue()
    with own_log(logging.handlers.MemoryHandler(1, target=target)):
        await drain(worker)

    [kept] = await logs_of(client, enqueued)
    assert kept.startswith("the login has failed\n")
    assert "ValueError: [hidden]" in target.stream.getvalue()
    assert "hunter2" not in target.stream.getvalue()


#: Changes that formatters make in place. None of them can be made twice with the same result.
CHANGES = {
    "level": lambda record: setattr(record, "levelname", {"INFO": "<green>"}[record.levelname]),
    "message": lambda record: setattr(record, "msg", f"> {record.msg}"),
    "argument": lambda record: record.args.update(user=record.args["user"] + 1),
    "extra list": lambda record: record.tags.append("seen"),
    "removed extra": lambda record: delattr(record, "request"),
}


@pytest.mark.sweep
@given(changes=st.lists(st.sampled_from(sorted(CHANGES)), unique=True), as_filter=st.booleans())
def test_a_formatter_that_changes_its_record_writes_the_same_line_with_a_kept_log(changes, as_filter):
    class Changing(logging.Formatter):
        def format(self, record):
            for name in changes:
                CHANGES[name](record)
            return super().format(record)

    def write_line(handler):
        handler.setFormatter(Changing("%(levelname)s %(message)s %(tags)s"))
        fields = {"levelname": "INFO", "msg": "user %(user)d", "args": {"user": 7}, "tags": [], "request": 1}
        handler.handle(logging.makeLogRecord(fields))
        return handler.stream.getvalue()

    expected = write_line(logging.StreamHandler(io.StringIO()))

    tapped = logging.StreamHandler(io.StringIO())
    lines = log_capture.AttemptLines("1-0-1")
    log_capture.install(tapped, as_filter=as_filter)
    try:
        with mock.patch.object(log_capture, "own_sink", return_value=lines):
            assert write_line(tapped) == expected
    finally:
        log_capture.install(None)
    assert lines.close().decode() == expected


@pytest.mark.parametrize("is_plain", [True, False])
async def test_a_kept_log_hides_the_secrets_of_urls_and_the_programs_own_log_does_not(client, is_plain, tmp_path):
    worker, path = Worker(client), tmp_path / "log"

    @worker.task(keep_log=True)
    async def fetch() -> None:
        logging.getLogger("httpx").info("GET %s", "https://example.org/?page=2&api_key=SECRET")

    job = await fetch.aenqueue()
    handler = (logging.FileHandler if is_plain else logging.handlers.WatchedFileHandler)(path)
    with own_log(handler):
        await drain(worker)
    handler.close()

    [kept] = await logs_of(client, job)
    assert "GET https://example.org/?page=2&api_key=***\n" in kept
    assert "api_key=SECRET" in path.read_text()
