"""Sentry sends the variables of all frames of an error, and of its causes. None of them shows the token."""

import asyncio
from contextlib import asynccontextmanager

import msgspec
import pytest
import sentry_sdk
from celery import Celery
from sentry_sdk.transport import Transport

from raftq import AsyncClient, Client, RaftqError
from raftq.client.connection.http.transport import Lost
from tests.client.fake_nodes import IMPATIENT, ScriptedTransport

SECRET = "Zq7" * 14 + "A"
TOKEN = f"rq_0123456789ab_{SECRET}"
HASTY = msgspec.structs.replace(IMPATIENT, timeout_seconds=0.2, attempt_seconds=0.1, look_seconds=0.1)


def report_of(error):
    """Return what Sentry would send with its default settings."""
    envelopes = []

    class InMemory(Transport):
        def capture_envelope(self, envelope):
            envelopes.append(envelope.serialize().decode())

    options = {"default_integrations": False, "auto_enabling_integrations": False}
    client = sentry_sdk.Client("http://key@127.0.0.1:1/1", transport=InMemory, **options)
    with sentry_sdk.new_scope() as scope:
        scope.set_client(client)
        scope.capture_exception(error)
    client.close()

    [report] = envelopes
    assert '"vars"' in report
    return report


@asynccontextmanager
async def server(on_request):
    """Yield the URL of a server that never responds. It passes each connection to `on_request`."""
    writers = []

    async def serve(reader, writer):
        writers.append(writer)
        if await reader.read(1):
            on_request(writer)

    async with await asyncio.start_server(serve, "127.0.0.1", 0) as listener:
        yield f"http://127.0.0.1:{listener.sockets[0].getsockname()[1]}"
        for writer in writers:
            writer.close()


CALLS = {
    "read": lambda client, _folder: client.job("jobs", "1-0-1", wait_seconds=30),
    "write": lambda client, _folder: client.define_queue("jobs", {}),
    "enqueue": lambda client, _folder: client.queue("jobs").enqueue(1),
    "download": lambda client, folder: client.backup(folder / "backup"),
}


@pytest.mark.parametrize("call", CALLS)
async def test_the_programs_own_timeout_reports_no_token(call, tmp_path):
    timeout = asyncio.timeout(None)

    def expire(_writer):
        if timeout.when() is None:
            timeout.reschedule(0)

    async with server(expire) as url, AsyncClient(url, token=TOKEN, patience=HASTY) as client:
        with pytest.raises((TimeoutError, RaftqError)) as caught:
            async with timeout:
                await CALLS[call](client, tmp_path)

    assert SECRET not in report_of(caught.value)


@pytest.mark.parametrize("call", CALLS)
async def test_a_lost_connection_reports_no_token(call, tmp_path):
    async with server(lambda writer: writer.transport.abort()) as url:
        with Client(url, token=TOKEN, patience=HASTY) as client, pytest.raises(RaftqError) as caught:
            await asyncio.to_thread(CALLS[call], client, tmp_path)

    assert SECRET not in report_of(caught.value)


async def test_a_transport_of_the_program_gets_the_token_and_reports_none():
    def script(exchange):
        assert exchange.headers["Authorization"].encode() == f"Bearer {TOKEN}".encode()
        copied = dict(exchange.headers)
        raise Lost(f"{len(copied)} headers were not sent")

    async with AsyncClient("https://a:1", token=TOKEN, patience=HASTY, transport=ScriptedTransport(script)) as client:
        with pytest.raises(RaftqError, match="headers were not sent") as caught:
            await client.stats("jobs")

    assert SECRET not in report_of(caught.value)


@pytest.mark.parametrize(("name", "value"), [("RAFTQ_URL", "ftp://a"), ("RAFTQ_CA", "missing.crt")])
def test_a_wrong_setting_reports_no_token(monkeypatch, name, value):
    monkeypatch.setenv("RAFTQ_URL", "https://127.0.0.1:1")
    monkeypatch.setenv("RAFTQ_TOKEN", TOKEN)
    monkeypatch.setenv(name, value)

    with pytest.raises(ValueError, match=value) as caught, Client(patience=HASTY) as client:
        client.stats("jobs")

    assert SECRET not in report_of(caught.value)


@pytest.mark.parametrize(
    "arguments", [{"urls": "ftp://a"}, {"ca_file": "missing.crt"}, {"token": f"{TOKEN}x"}], ids=["URL", "CA", "token"]
)
def test_a_wrong_argument_reports_no_token(arguments):
    with pytest.raises(ValueError, match=r"ftp|missing|not a raftq token") as caught:
        Client(**{"urls": "https://127.0.0.1:1", "token": TOKEN} | arguments)

    del arguments
    assert SECRET not in report_of(caught.value)


def test_a_wrong_option_of_celery_reports_no_token_from_its_broker_url():
    options = {"ca_file": "missing.crt"}
    app = Celery(broker=f"raftqs://:{TOKEN}@127.0.0.1:1", broker_transport_options=options, set_as_current=False)
    with app, pytest.raises(Exception, match=r"missing\.crt") as caught:
        app.send_task("job")

    assert SECRET not in report_of(caught.value)
