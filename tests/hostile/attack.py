"""Attack: bytes for a node, and the answers that are allowed. Also the helpers that most attacks use."""

from collections.abc import Callable, Iterable
from typing import NamedTuple

from tests.hostile.target import Target, Wire

#: The node closed the connection without an answer.
CLOSED = "closed"
#: The node waits for the rest of the request. That is allowed.
WAITING = "waits for the rest"

#: Allowed answers to an invalid request.
REFUSED = frozenset({"400", "404", "405", "408", "409", "410", "411", "413", "414", "415", "417", "422", "431"})
#: Allowed answers to bytes that are not HTTP.
BROKEN = frozenset({"400", CLOSED})


class Attack(NamedTuple):
    #: Group in the printed table. Attacks of one group follow each other.
    row: str
    name: str
    #: Return one word for the answer to each request.
    run: Callable[[Target], list[str]]
    #: Allowed answers.
    may: frozenset[str]


def _bytes(text: str | bytes) -> bytes:
    return text if isinstance(text, bytes) else text.encode()


def request(target: str | bytes, *headers: str | bytes, method: str = "GET", body: bytes | None = None) -> bytes:
    """Return a request that is valid, except for the given parts."""
    lines = [method.encode() + b" " + _bytes(target) + b" HTTP/1.1", b"Host: x", *map(_bytes, headers)]
    if body is not None:
        lines.append(b"Content-Length: %d" % len(body))
    return b"\r\n".join(lines) + b"\r\n\r\n" + (body or b"")


def sent(row: str, name: str, data: bytes, may: Iterable[str], *, cut: bool = False, last: bool = True) -> Attack:
    """Send `data` to the leader and to a follower, which may redirect.

    cut: end the sending side after it, and read all answers.
    last: after the first answer, send a valid request. The node must answer it once or not at all; more answers mean
    that it took `data` for several requests."""

    def run(target: Target) -> list[str]:
        return [_exchanged(target, node, data, cut, last) for node in (target.leader, target.follower)]

    return Attack(row, name, run, frozenset(may) | {"307"})


_LAST = request("/healthz", "Connection: close")


def _exchanged(target: Target, node: str, data: bytes, cut: bool, last: bool) -> str:
    with target.open(node) as wire:
        wire.send(data)
        if cut:
            wire.end_sending()
            return " and ".join(map(str, wire.answers())) or CLOSED
        first = wire.answer("HEAD" if data.startswith(b"HEAD ") else "GET")
        if first is None:
            return CLOSED
        if last:
            wire.send(_LAST)
            rest = wire.answers()
            assert rest in ([], [200], [400]), f"{first[0]}, and then {rest}: the bytes were taken for several requests"
        return str(first[0])


class Session:
    """Sends requests on one connection, and opens a new one when the node closes it."""

    def __init__(self, target: Target, node: str) -> None:
        self._target, self._node = target, node
        self._wire: Wire | None = None

    def __enter__(self) -> Session:
        return self

    def __exit__(self, *_: object) -> None:
        if self._wire is not None:
            self._wire.socket.close()

    def ask(self, data: bytes, method: str = "GET") -> tuple[str, bytes]:
        """Return status and body. Without an answer the status is CLOSED."""
        for _ in range(2):
            # The node may have closed the connection after its last answer.
            fresh = self._wire is None
            wire = self._wire = self._wire or self._target.open(self._node)
            wire.send(data)
            answer = wire.answer(method)
            if answer is not None:
                return str(answer[0]), answer[1]
            wire.socket.close()
            self._wire = None
            if fresh:
                break
        return CLOSED, b""
