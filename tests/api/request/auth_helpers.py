from typing import Any

from raftq.api.request.routing import Permission, Route
from tests.api.conftest import Client, Reply
from tests.api.streams.stream_handler_helpers import Sent

#: Bodies for routes that need one.
BODIES: dict[str, Any] = {
    "PUT /v1/schedules/{schedule}": {"queue": "jobs", "interval_seconds": 5, "message": {"body": 1}},
    "POST /v1/queues/{queue}/messages": {"body": 1},
    "POST /v1/queues/{queue}/copies": {"messages": [{"body": 1}]},
    "POST /v1/queues/{queue}/archive/forget": {"wait": False},  # a fake node runs no sweep
    "POST /v1/queues/{queue}/move": {"to": "target"},
    "POST /v1/topics/{topic}/messages": {"body": 1},
    "POST /v1/transactions": {"operations": [{"enqueue": {"queue": "jobs", "messages": [{"body": 1}]}}]},
    "POST /v1/tokens": {"name": "t", "grants": [{"scope": "admin", "names": "*"}]},
}


def name_of(route: Route) -> str:
    return f"{route.method} {route.pattern}"


async def ask(client: Client, route: Route, headers: dict[str, str]) -> Reply:
    path = route.pattern
    for name in ("queue", "topic", "schedule", "batch"):
        path = path.replace(f"{{{name}}}", "jobs")
    asset = "main.js" if path.startswith("/dashboard") else "swagger-ui.css"
    path = path.replace("{receipt}", "1.1.0").replace("{asset}", asset).replace("{node}", "n9")
    path = path.replace("{id}", "0" * 12) + ("?queues=true" if route.needs is Permission.HEALTH else "")
    return await client(route.method, path, BODIES.get(name_of(route)), headers=headers)


async def open_stream(client: Client, headers: dict[str, str]) -> Sent:
    return Sent(await client.session.ws_connect(f"{client.node.url}/v1/stream", headers=headers))
