"""A closed transport has no open socket."""

from __future__ import annotations

import asyncio
import socket
import ssl

from raftq.client.connection.transport import AiohttpTransport, Exchange
from raftq.node.certificate_authority import CertificateAuthority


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
