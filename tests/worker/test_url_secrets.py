"""The secrets of URLs are neither stored with a failure, nor shown by the client."""

import asyncio
import io
import json
import logging
import traceback

import aiohttp
import httpx2
import pytest
import requests
import urllib3

from raftq import AsyncClient, Patience, RaftqError, Reject, Worker
from raftq.cli.workers.log_formats import set_format
from raftq.client.log import Log
from raftq.client.models import BackedUp
from raftq.common import url_secrets
from raftq.requests import REASON_BYTES_MAX
from raftq.testing import Recorder
from raftq.worker.processes.remote_errors import RemoteError
from tests.support.waiting import until
from tests.worker.memory_worker import drain, with_memory_node

URL = "https://shop:SECRET@example.org/orders?page=2&api_key=SECRET"
HIDDEN = "https://shop:***@example.org/orders?page=2&api_key=***"


async def failures(client):
    return [(each.dead_letter.reason, each.dead_letter.traceback) for each in (await client.peek("dead")).messages]


@pytest.mark.parametrize("kind", ["task", "handler", "bulk_handler"])
@with_memory_node
async def test_a_failure_is_stored_without_secrets_and_its_body_with_them(client, kind):
    worker, seen = Worker(client, retries=0, dead_letter_queue="dead"), []

    async def one(url: str) -> None:
        seen.append(OSError(url))
        raise seen[-1] from ConnectionError(url)

    async def many(urls: list[str]) -> None:
        await one(urls[0])

    is_bulk = kind == "bulk_handler"
    job = worker.bulk_handler("jobs", size=2)(many) if is_bulk else getattr(worker, kind)(queue="jobs")(one)
    await job.aenqueue(URL)
    await drain(worker)

    [(reason, trace)] = await failures(client)
    assert reason.endswith(f"OSError: {HIDDEN}")
    assert trace.endswith(f"Caused by ConnectionError: {HIDDEN}")
    assert URL in str((await client.peek("dead")).messages[0].body)
    assert seen[0].args == (URL,)


@pytest.mark.parametrize("way", ["delivery", "client", "transaction", "mapping"])
@with_memory_node
async def test_a_reason_that_the_program_gives_is_stored_without_secrets(client, way):
    await client.queue("jobs").define(dead_letter_queue="dead")
    await client.queue("jobs").enqueue(1)
    texts = {"reason": URL, "traceback": URL}
    async with client.queue("jobs").consume() as consumer:
        delivery = await anext(consumer)
        if way == "delivery":
            await delivery.reject(**texts)
        elif way == "client":
            await client.reject("jobs", [delivery.receipt], **texts)
        elif way == "transaction":
            await client.transact([Reject("jobs", [delivery.receipt], **texts)])
        else:
            await client.transact([{"reject": {"queue": "jobs", "receipts": [delivery.receipt], **texts}}])
    assert await failures(client) == [(f"rejected: {HIDDEN}", HIDDEN)]


@with_memory_node
async def test_a_reason_that_is_cut_within_a_password_keeps_no_piece_of_it(client):
    await client.queue("jobs").define(dead_letter_queue="dead")
    await client.queue("jobs").enqueue(1)
    async with client.queue("jobs").consume() as consumer:
        await (await anext(consumer)).reject(reason=f"https://shop:{'SECRET' * REASON_BYTES_MAX}@example.org")
    assert await failures(client) == [("rejected: https://shop:***@example.org", None)]


def test_the_recorder_stores_a_failure_without_secrets():
    worker = Worker(retries=0)

    @worker.task(result_seconds=60)
    def fetch() -> None:
        raise OSError(URL)

    with Recorder() as recorder:
        job = fetch.enqueue()
        recorder.work(worker, follow_failures=True)
        assert job.status().reason.endswith(HIDDEN)


async def stored_failure(client, function):
    worker = Worker(client, retries=0, dead_letter_queue="dead")
    await worker.task(name="post")(function).aenqueue()
    await drain(worker)
    [texts] = await failures(client)
    return "\n".join(texts)


WEBHOOK = f"http://127.0.0.1:1/services/T01AB2CD3EF/B04GH5IJ6KL/qZxT{'SECRET' * 4}"


def post_with_requests():
    with requests.Session() as session:
        session.trust_env = False
        session.mount("http://", requests.adapters.HTTPAdapter(max_retries=urllib3.Retry(1)))
        session.post(WEBHOOK)


def post_with_httpx():
    httpx2.Response(404, request=httpx2.Request("POST", WEBHOOK)).raise_for_status()


async def post_with_aiohttp():
    async with aiohttp.request("POST", WEBHOOK.replace("http", "ftp")):
        pass


@pytest.mark.sweep
@pytest.mark.parametrize("post", [post_with_requests, post_with_httpx, post_with_aiohttp])
async def test_the_secret_of_a_webhook_is_neither_stored_nor_logged(client, post, caplog):
    stored = await stored_failure(client, post)
    assert "/B04GH5IJ6KL/qZxT***" in stored
    assert "SECRET" not in stored + url_secrets.without_secrets(" ".join(caplog.messages))


@pytest.mark.parametrize(("wrapper", "shown"), [("Invalid port: 'SECRET'", "***"), ("no quantity", "SECRET")])
async def test_a_cause_hides_its_number_only_if_that_was_taken_for_a_port(client, wrapper, shown):
    def parse():
        try:
            int("SECRET")
        except ValueError as error:
            raise ValueError(wrapper) from error

    def fetch():
        try:
            parse()
        except ValueError as error:
            raise OSError("cannot fetch") from error

    stored = await stored_failure(client, fetch)
    assert stored.endswith(f"Caused by ValueError: invalid literal for int() with base 10: '{shown}'")


@pytest.mark.parametrize("log_format", ["text", "json"])
def test_the_log_of_the_command_hides_secrets_also_in_the_records_of_libraries(log_format):
    stream = io.StringIO()
    handler = logging.StreamHandler(stream)
    set_format(handler, log_format)
    for name in "raftq.worker", "httpx":
        exc_info = OSError, OSError(URL), None
        handler.handle(logging.makeLogRecord({"name": name, "msg": URL, "exc_info": exc_info}))
    assert (stream.getvalue().count(HIDDEN), stream.getvalue().count(URL)) == (4, 0)


def test_the_handlers_of_the_program_get_the_whole_exception_and_the_usual_templates(caplog):
    error = OSError(URL)
    Log("raftq.worker").error("%s failed", URL, exc_info=error)
    Log("raftq.worker").error("%s failed", "a job")
    with_secret, plain = caplog.records
    assert (with_secret.getMessage(), with_secret.exc_info[1]) == (f"{HIDDEN} failed", error)
    assert (plain.msg, plain.args) == ("%s failed", ("a job",))


async def test_a_client_shows_the_password_of_its_url_nowhere(caplog):
    url = "http://shop:SECRET@127.0.0.1:1"
    async with AsyncClient(url, patience=Patience(timeout_seconds=0.2)) as client:
        with pytest.raises(RaftqError) as caught:
            await client.queue("jobs").enqueue(1)
        assert repr(client) == "<client of http://shop:***@127.0.0.1:1>"
    assert "SECRET" not in "".join([*traceback.format_exception(caught.value), repr(caught.value), caplog.text])


async def test_a_worker_does_not_log_the_password_of_a_url_without_a_scheme(caplog):
    caplog.set_level(logging.INFO)
    worker = Worker("shop:SECRET@127.0.0.1:1")

    @worker.handler("jobs")
    async def job(number: int) -> None: ...

    running = asyncio.create_task(worker.run(signals=False))
    await until(lambda: "working on" in caplog.text)
    running.cancel()
    await asyncio.wait([running])
    assert "at shop:***@127.0.0.1:1" in caplog.text
    assert "SECRET" not in caplog.text


def test_a_saved_backup_keeps_its_url_and_does_not_show_the_password():
    saved = BackedUp(index=7, bytes=100, url="http://shop:SECRET@a:7701")
    assert repr(saved) == str(saved) == "BackedUp(index=7, bytes=100, url='http://shop:***@a:7701')"
    assert saved.url == "http://shop:SECRET@a:7701"


def json_line(**extra):
    handler = logging.StreamHandler(stream := io.StringIO())
    set_format(handler, "json")
    handler.handle(logging.makeLogRecord({"name": "shop", "levelname": "INFO", "msg": "calling", **extra}))
    return json.loads(stream.getvalue())


def test_extra_fields_without_secrets_keep_their_json():
    line = json_line(count=7, done=True, note=None, nested={1: (0.5, "é"), (): "skipped"}, error=OSError("down"))

    expected = {"count": 7, "done": True, "note": None, "nested": {"1": [0.5, "é"]}, "error": "down"}
    assert {name: line[name] for name in expected} == expected


def test_extra_fields_of_a_json_log_have_no_secrets_at_any_depth():
    request = {"urls": [URL], URL: 200}
    line = json_line(url=URL, request=request, error=OSError(URL))

    assert (line["url"], line["request"], line["error"]) == (HIDDEN, {"urls": [HIDDEN], HIDDEN: 200}, HIDDEN)
    assert request == {"urls": [URL], URL: 200}


@pytest.fixture
def searched(monkeypatch):
    """The texts that were searched for secrets."""

    def hide(text, whole_text, real=url_secrets._hide):
        texts.append(text)
        return real(text, whole_text)

    texts = []
    monkeypatch.setattr(url_secrets, "_hide", hide)
    return texts


@pytest.mark.parametrize("log_format", ["text", "json"])
@with_memory_node
async def test_a_long_error_and_each_log_line_are_searched_once(client, searched, monkeypatch, log_format):
    page = f"{URL} {'word ' * 20_000} END {URL}"
    handler = logging.StreamHandler(stream := io.StringIO())
    set_format(handler, log_format)
    monkeypatch.setattr(logging.root, "handlers", [handler])
    worker = Worker(client, retries=0, dead_letter_queue="dead", keep_log=True)

    @worker.handler("jobs")
    async def fetch() -> None:
        logging.getLogger("shop").warning("%s OF THE PROGRAM", URL)
        Log("raftq.worker").warning("%s OF RAFTQ", URL)
        raise OSError(page)

    await fetch.aenqueue()
    await drain(worker)

    for mark in "END http", " OF THE PROGRAM", " OF RAFTQ":
        is_logged = mark in stream.getvalue()
        assert (mark, is_logged, sum(mark in text and "%s" not in text for text in searched)) == (mark, True, 1)
    assert "SECRET" not in stream.getvalue() + str(await failures(client))


@pytest.mark.parametrize("log_format", ["text", "json"])
def test_a_message_that_a_filter_changes_is_searched_again(log_format, monkeypatch):
    def append_url(record):
        record.msg += f" {URL}"
        return True

    handler = logging.StreamHandler(stream := io.StringIO())
    set_format(handler, log_format)
    handler.addFilter(append_url)
    monkeypatch.setattr(logging.root, "handlers", [handler])
    Log("raftq.worker").error("cannot reach")
    assert f"cannot reach {HIDDEN}" in stream.getvalue()


def test_a_long_error_of_a_handler_process_keeps_the_end_of_its_text():
    error = PageError("word " * 5000)
    assert str(RemoteError.of(error).error()) == str(error)


class PageError(Exception):
    """Pickle would append the status again."""

    def __init__(self, page):
        super().__init__(f"{page} (status 500)")
