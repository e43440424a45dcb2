"""Proxies that inject faults: one in front of a database, and one in front of a node."""

import http.client
import socket
import threading
from contextlib import closing, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import urlsplit

import msgspec


class SocketProxy:
    """Forwards a Unix socket. After `silence`, its open connections pass nothing on, not even their end."""

    def __init__(self, path, target):
        self._target, self._era, self._sockets = target, 0, []
        self._server = socket.socket(socket.AF_UNIX)
        self._server.bind(str(path))
        self._server.listen()
        threading.Thread(target=self._accept, daemon=True).start()

    def silence(self):
        self._era += 1

    def close(self):
        for each in (self._server, *self._sockets):
            with suppress(OSError):
                each.shutdown(socket.SHUT_RDWR)
            each.close()

    def _accept(self):
        with suppress(OSError):
            while True:
                near, far = self._server.accept()[0], socket.socket(socket.AF_UNIX)
                self._sockets += near, far
                far.connect(self._target)
                for pair in (near, far), (far, near):
                    threading.Thread(target=self._copy, args=(*pair, self._era), daemon=True).start()

    def _copy(self, source, sink, era):
        with suppress(OSError):
            while data := source.recv(65536):
                if era == self._era:
                    sink.sendall(data)
        if era == self._era:
            with suppress(OSError):
                sink.shutdown(socket.SHUT_RDWR)


class HttpProxy(ThreadingHTTPServer):
    """Forwards requests to a node. `answer(method, path, body)` may return a status, which the proxy then sends with a
    page of its own. It sends 502 after it has forwarded the request, and any other status instead.
    """

    def __init__(self, node_url):
        super().__init__(("127.0.0.1", 0), _Handler)
        self.node, self.url = urlsplit(node_url).netloc, f"http://127.0.0.1:{self.server_port}"
        self.answer, self.answered = lambda method, path, body: None, 0
        threading.Thread(target=self.serve_forever, args=(0.02,), daemon=True).start()

    def close(self):
        self.shutdown()
        self.server_close()

    def handle_error(self, request, client_address):
        """A killed client is no error."""


class _Handler(BaseHTTPRequestHandler):
    def forward(self):
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        own = self.server.answer(self.command, self.path, body)
        if own in (None, 502):
            with closing(http.client.HTTPConnection(self.server.node, timeout=120)) as node:
                node.request(self.command, self.path, body, dict(self.headers))
                response = node.getresponse()
                status, data = response.status, response.read()
                if self.path == "/v1/cluster" and status == 200:
                    data = self._behind_proxy(data, response.getheader("Content-Type"))
                headers = {name: value for name, value in response.getheaders() if name.lower() != "raftq-leader"}
        if own is not None:
            self.server.answered += 1
            status, data, headers = own, b"<html>Sorry</html>", {"Content-Type": "text/html", "Server": "proxy"}
        self.send_response_only(status)
        for name, value in (headers | {"Content-Length": str(len(data)), "Connection": "close"}).items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(data)

    def _behind_proxy(self, data, content_type):
        """Name the proxy as the node's URL, so that clients keep using it."""
        form = msgspec.msgpack if "msgpack" in content_type else msgspec.json
        cluster = form.decode(data)
        return form.encode(cluster | {"nodes": [node | {"api_url": self.server.url} for node in cluster["nodes"]]})

    do_GET = do_POST = do_PUT = do_PATCH = do_DELETE = forward  # noqa: N815 - the names are those of `http.server`
