from tests.api.conftest import Client, Connect
from tests.api.raw_http_client import GET, Answered, Raw


def post(path: str, headers: dict[str, str], body: bytes) -> bytes:
    lines = "".join(f"{name}: {value}\r\n" for name, value in headers.items())
    return f"POST {path} HTTP/1.1\r\nHost: x\r\n{lines}Content-Length: {len(body)}\r\n\r\n".encode() + body


async def accepted_connections(client: Client, connect: Connect, count: int) -> list[Raw]:
    """Return connections that the node has accepted, and on which no request is in progress."""
    connections = [await connect(client) for _ in range(count)]
    for raw in connections:
        await raw.ask(GET)
    client.node.api.shared.counters.responses.clear()
    return connections


async def send_together(connections: list[Raw], requests: list[bytes]) -> list[Answered]:
    """Send all requests before the node, which shares the event loop, can read any of them."""
    for raw, request in zip(connections, requests, strict=True):
        raw.writer.write(request)
    return [await raw.answer() for raw in connections]
