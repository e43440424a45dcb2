"""A stand-in for an LLM provider, which the real `openai` client calls."""

import json
import queue
import select
import threading
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

_HEAD = {"id": "1", "created": 1, "model": "stand-in"}
CUT = object()


class Provider(ThreadingHTTPServer):
    """A test sets `respond`, which gets a request's messages, and returns a message, or a status and headers.

    A stream sends what the test puts into `pieces`. None ends the answer, an exception breaks it, and `CUT` ends
    the stream without an error or a `finish_reason`.
    """

    def __init__(self):
        super().__init__(("127.0.0.1", 0), _Handler)
        self.url = f"http://127.0.0.1:{self.server_port}/v1"
        self.respond = None
        self.requests = []
        self.pieces = queue.Queue()
        self.client_has_left = threading.Event()


class _Handler(BaseHTTPRequestHandler):
    def log_message(self, *_):
        pass

    def do_POST(self):
        request = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        self.server.requests.append(request["messages"])
        if request.get("stream"):
            self._stream()
            return

        response = self.server.respond(request["messages"])
        if isinstance(response, tuple):
            self._begin(*response)
            body = {"error": {"message": "refused"}}
        else:
            self._begin(200, {"Content-Type": "application/json"})
            choice = {"index": 0, "finish_reason": "stop", "message": {"role": "assistant", **response}}
            body = {**_HEAD, "object": "chat.completion", "choices": [choice]}
        self.wfile.write(json.dumps(body).encode())

    def _begin(self, status, headers):
        self.send_response(status)
        for name, value in headers.items():
            self.send_header(name, value)
        self.end_headers()

    def _stream(self):
        self._begin(200, {"Content-Type": "text/event-stream"})
        while not select.select([self.connection], [], [], 0)[0]:
            try:
                piece = self.server.pieces.get(timeout=0.01)
            except queue.Empty:
                continue

            if piece is CUT:
                return
            if piece is None:
                self._send_chunk({"delta": {}, "finish_reason": "stop"})
                with suppress(ConnectionError):  # the client may leave at the `finish_reason`
                    self._send("[DONE]")
                return
            if isinstance(piece, Exception):
                self._send(json.dumps({"error": {"message": str(piece)}}))
                return
            self._send_chunk({"delta": {"content": piece}})
        self.server.client_has_left.set()

    def _send_chunk(self, choice):
        self._send(json.dumps({**_HEAD, "object": "chat.completion.chunk", "choices": [{"index": 0, **choice}]}))

    def _send(self, data):
        self.wfile.write(f"data: {data}\n\n".encode())
