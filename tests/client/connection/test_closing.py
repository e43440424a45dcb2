"""A closed transport has no open socket, and a closed WebSocket keeps no buffers."""

import asyncio
import gc
import socket
import ssl
import weakref

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from raftq.client.connection.http.transport import AiohttpTransport, Exchange, Lost
from raftq.node.credentials.certificate_authority import CertificateAuthority
from tests.support.waiting import until


async def test_close_ends_the_tls_connection_of_a_cancelled_request(tmp_path, monkeypatch):
    def record_connect(sock, address):
        sockets.append(sock)
        return connect(sock, address)

    def accept_request():
        connection = context.wrap_socket(listener.accept()[0], server_side=True)
        connection.recv(1)
        return connection

    authority, context = CertificateAuthority(tmp_path / "tls"), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    authority.issue("n1", [])
    context.load_cert_chain(authority.certificate_path("n1"), authority.key_path("n1"))
    loop = asyncio.get_running_loop()
    sockets, connect = [], loop.sock_connect
    monkeypatch.setattr(loop, "sock_connect", record_connect)
    transport = AiohttpTransport(connect_seconds=120, ca_file=authority.certificate)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        url = f"https://127.0.0.1:{listener.getsockname()[1]}/"
        request = asyncio.create_task(transport.send(Exchange("GET", url, {}, None, 120)))
        with await asyncio.to_thread(accept_request):  # this server never confirms the TLS shutdown
            request.cancel()
            await asyncio.wait([request])
            await transport.close()
            assert [sock.fileno() for sock in sockets] == [-1]


async def test_a_closed_websocket_frees_its_tls_buffer_without_the_cycle_collector(tmp_path):
    async def accept(request):
        await (response := web.WebSocketResponse(protocols=["test"])).prepare(request)
        await response.receive()
        return response

    authority, context = CertificateAuthority(tmp_path / "tls"), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    authority.issue("n1", [])
    context.load_cert_chain(authority.certificate_path("n1"), authority.key_path("n1"))
    transport = AiohttpTransport(connect_seconds=120, ca_file=authority.certificate)
    server = RawTestServer(accept)
    await server.start_server(ssl=context)
    gc.disable()
    try:
        websocket = await transport.connect(str(server.make_url("/")), {}, "test")
        tls_state = weakref.ref(websocket._socket.get_extra_info("ssl_object"))
        with pytest.raises(TimeoutError):  # a stream cancels its reader before it closes
            async with asyncio.timeout(0):
                await websocket.receive()
        await websocket.close()
        await until(lambda: tls_state() is None)
        with pytest.raises(Lost):
            await websocket.send(b"late")
    finally:
        gc.enable()
        await transport.close()
        await server.close()
