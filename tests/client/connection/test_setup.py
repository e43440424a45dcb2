"""The client's setup in programs that change their working directory, `ssl` or aiohttp, or that run from a zip file."""

import asyncio
import ssl
import sys
import threading
import zipfile
import zipimport
from contextlib import contextmanager
from importlib.util import module_from_spec
from pathlib import Path
from types import SimpleNamespace

import pytest
import truststore
from opentelemetry.sdk.trace import TracerProvider

from raftq import AsyncClient, Worker
from raftq.client.connection.http.transport import AiohttpTransport, Distrusted, Exchange
from raftq.client.lease_guard import guard
from tests.client.fake_nodes import running
from tests.replication.certificates import Authority


@pytest.mark.sweep
@pytest.mark.parametrize("injected", ["before", "after"])
@pytest.mark.parametrize("trusted", ["the node's CA", "another CA", "the system"])
async def test_truststore_neither_breaks_nor_widens_the_trust(tmp_path, monkeypatch, injected, trusted):
    authority, other = Authority(tmp_path), Authority(tmp_path, "other")
    tls = authority.tls("localhost")
    server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    server.load_cert_chain(tls.certificate, tls.key)
    ca_file = {"the node's CA": authority.file, "another CA": other.file, "the system": None}[trusted]
    monkeypatch.setenv("SSL_CERT_FILE", str(other.file if ca_file is None else authority.file))
    async with running(server) as node:
        exchange = Exchange("GET", f"https://localhost:{node.url.rpartition(':')[2]}/v1/cluster", {}, None, 60)
        transport = AiohttpTransport(ca_file=ca_file, connect_seconds=30)
        transport._ssl(exchange.url)
        monkeypatch.setattr(ssl, "SSLContext", truststore.SSLContext)  # what `inject_into_ssl` does
        if injected == "before":
            transport = AiohttpTransport(ca_file=ca_file, connect_seconds=30)
        try:
            if ca_file is authority.file:
                assert (await transport.send(exchange)).status == 200
            else:
                with pytest.raises(Distrusted):
                    await transport.send(exchange)
        finally:
            await transport.close()


@pytest.mark.parametrize("given_as", ["argument", "variable"])
def test_a_relative_ca_file_is_found_after_a_fork_in_another_folder(tmp_path, monkeypatch, given_as):
    file = Authority(tmp_path).file
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("RAFTQ_CA", file.name)
    client = AsyncClient("https://localhost", ca_file=file.name) if given_as == "argument" else AsyncClient()
    worker = Worker()
    assert client._transport.ca_file == worker._client._arguments(None)["ca_file"] == str(file)
    monkeypatch.chdir("/")
    client._reset_after_fork()
    assert client._transport.ca_file == worker._client._arguments(None)["ca_file"] == str(file)


async def test_a_client_works_after_its_first_call_has_failed(node, tmp_path, monkeypatch):
    monkeypatch.setenv("RAFTQ_URL", node.url)
    monkeypatch.setenv("RAFTQ_CA", str(tmp_path / "ca.pem"))
    client, unused = AsyncClient(), AsyncClient()
    for each in client, unused:
        with pytest.raises(ValueError, match="cannot read the CA file"):
            await each.queue("jobs").enqueue(1)
    await unused.close()
    Authority(tmp_path)
    assert (await client.queue("jobs").enqueue(1)).id
    await client.close()


async def test_only_requests_inside_a_span_are_traced(node, monkeypatch):
    suppressed = []

    @contextmanager
    def suppress():
        suppressed.append(threading.get_ident())  # clients of other tests may still send from their threads
        yield

    utilities = SimpleNamespace(suppress_http_instrumentation=suppress)
    monkeypatch.setitem(sys.modules, "opentelemetry.instrumentation.utils", utilities)
    transport, exchange = AiohttpTransport(connect_seconds=30), Exchange("GET", f"{node.url}/v1/cluster", {}, None, 60)
    with TracerProvider(shutdown_on_exit=False).get_tracer("shop").start_as_current_span("view"):
        await transport.send(exchange)
    assert threading.get_ident() not in suppressed
    await transport.send(exchange)
    assert threading.get_ident() in suppressed
    await transport.close()


async def test_the_lease_guard_starts_from_a_zip_file(tmp_path, monkeypatch):
    with zipfile.ZipFile(tmp_path / "app.zip", "w") as archive:
        archive.write(Path(guard.process.__file__), "zipped_guard.py")
    spec = zipimport.zipimporter(str(tmp_path / "app.zip")).find_spec("zipped_guard")
    monkeypatch.setitem(sys.modules, spec.name, module := module_from_spec(spec))
    spec.loader.exec_module(module)
    monkeypatch.setattr(guard, "process", module)
    with guard.shared_file() as file, guard._spawn(file.fileno()) as process:
        process.stdin.close()  # the guard exits with 0 when its parent does
        assert await asyncio.to_thread(process.wait) == 0
