"""A valid request for each route that commits commands."""

from types import SimpleNamespace
from typing import Any

from raftq.replication.commands import Void
from tests.api.conftest import Client

QUEUE = "/v1/queues/{queue}"
TOPIC = "/v1/topics/{topic}"
SCHEDULE = "/v1/schedules/{schedule}"
SUBSCRIPTION = f"{TOPIC}/subscriptions/{{queue}}"
RECEIPTS = {"receipts": ["{receipt}"]}
#: Routes that commit commands, with a body for each.
BODIES: dict[str, Any] = {
    f"PUT {QUEUE}": {"dead_letter_queue": "dead", "partitions": 2},
    f"PATCH {QUEUE}": {"dead_letter_queue": "dead"},
    f"DELETE {QUEUE}": None,
    f"POST {QUEUE}/messages": {"body": 1},
    f"POST {QUEUE}/messages/{{id}}/cancel": {},
    f"DELETE {QUEUE}/messages/{{id}}": None,
    f"POST {QUEUE}/messages/{{id}}/edit": {"body": 2},
    f"POST {QUEUE}/messages/{{id}}/reschedule": {"delay_seconds": 5},
    f"POST {QUEUE}/messages/delete": {"ids": ["{id}"]},
    f"POST {QUEUE}/messages/ready": {"ids": ["{id}"]},
    f"POST {QUEUE}/messages/redrive": {"ids": ["{id}"], "to": "other"},
    f"POST {QUEUE}/redrive": {"to": "other"},
    f"DELETE {QUEUE}/redrive": None,
    f"POST {QUEUE}/move": {"to": "other"},
    f"POST {QUEUE}/purge": {},
    f"PUT {QUEUE}/archive": {"mode": "off"},
    f"POST {QUEUE}/archive/forget": {},
    "DELETE /v1/quarantines/{kind}/{name}": None,
    f"POST {QUEUE}/pause": {},
    f"POST {QUEUE}/resume": {},
    f"POST {QUEUE}/lease": {"max": 9},
    f"POST {QUEUE}/ack": RECEIPTS,
    f"POST {QUEUE}/nack": RECEIPTS,
    f"POST {QUEUE}/release": RECEIPTS,
    f"POST {QUEUE}/reject": RECEIPTS,
    f"POST {QUEUE}/extend": RECEIPTS,
    f"POST {QUEUE}/leases/end": {"worker": "w"},
    "POST /v1/transactions": {"operations": [{"enqueue": {"queue": "jobs", "messages": [{"body": 1}]}}]},
    f"PUT {TOPIC}": {},
    f"DELETE {TOPIC}": None,
    f"PUT {SUBSCRIPTION}": {"filter": {"a": [1]}},
    f"DELETE {SUBSCRIPTION}": None,
    f"POST {TOPIC}/messages": {"body": 1},
    f"PUT {SCHEDULE}": {"queue": "jobs", "interval_seconds": 5, "message": {"body": 1}},
    f"DELETE {SCHEDULE}": None,
    f"POST {SCHEDULE}/pause": {},
    f"POST {SCHEDULE}/resume": {},
    f"POST {SCHEDULE}/run": {},
    "PUT /v1/batches/{batch}": {},
    "POST /v1/batches/{batch}/close": {},
    "POST /v1/batches/{batch}/cancel": {},
    f"POST {QUEUE}/copies": {"messages": [{"body": 1}]},
    f"POST {QUEUE}/restores": {"id": "r"},
    f"POST {QUEUE}/signals": {"name": "paid"},
    f"POST {QUEUE}/signals/copies": {"signals": [{"name": "paid", "value_json": "1", "expires_at_ms": 10**13}]},
    f"POST {QUEUE}/signals/delete": {"name": "paid"},
    f"POST {QUEUE}/limits": {"result_seconds": 60},
    f"POST {QUEUE}/declaration": {"max_leased": 5},
    f"POST {QUEUE}/logs": {"logs": [{"id": "{id}", "delivery": 1, "log": "a line", "age_seconds": 0}]},
    f"PUT {QUEUE}/notes": {"notes": {"tag.team": "red"}},
    f"PUT {QUEUE}/muted": {"types": ["paused"]},
    "POST /v1/cluster/backups": {},
    "PUT /v1/cluster/backups": {"nightly": True},
    "POST /v1/tokens": {"name": "t", "grants": [{"scope": "admin", "names": "*"}]},
    "DELETE /v1/tokens/{id}": None,
    "POST /q/{queue}": 1,
    "POST /q/{queue}/take": None,
    "POST /q/{queue}/ack/{receipt}": None,
}
#: Routes that commit several commands in one request, and have a test of their own.
FROM_ARCHIVE = (f"POST {QUEUE}/archive/replay", f"POST {QUEUE}/archive/undo")
#: Routes that act on the cluster itself, by other means than commands of the state machine.
OF_CLUSTER = {
    "POST /v1/cluster/leader",
    "POST /v1/cluster/nodes",
    "POST /v1/cluster/promote",
    "POST /v1/cluster/demote",
    "DELETE /v1/cluster/nodes/{node}",
    "POST /v1/cluster/accept-clocks",
    "POST /v1/cluster/verify",
    "POST /v1/cluster/void",
}


def filled(given: Any, values: dict[str, str]) -> Any:
    """Replace placeholders such as `{id}`."""
    if isinstance(given, dict):
        return {name: filled(value, values) for name, value in given.items()}
    if isinstance(given, list):
        return [filled(value, values) for value in given]
    return values.get(given, given) if isinstance(given, str) else given


async def prepare(client: Client, route: str) -> tuple[str, str, Any]:
    """Create what the route needs, and return the method, the path and the body of its request."""
    values = {"{queue}": "jobs", "{topic}": "jobs", "{schedule}": "jobs", "{batch}": "jobs"}
    if route != f"PUT {QUEUE}":
        [_, values["{id}"]] = await client.enqueue(1, 2)
        [leased] = (await client("POST", "/v1/queues/jobs/lease", {}, headers={"Raftq-Worker": "w"})).json["messages"]
        values["{receipt}"] = leased["receipt"]
        await client("PUT", "/v1/queues/other", {"dead_letter_queue": "jobs"})
        await client("PUT", "/v1/topics/jobs")
        await client("PUT", "/v1/topics/jobs/subscriptions/jobs")
        await client("PUT", "/v1/schedules/jobs", BODIES[f"PUT {SCHEDULE}"])
    if route.endswith("/reschedule"):
        await client("POST", "/v1/queues/jobs/nack", {"receipts": [leased["receipt"]], "delay_seconds": 60})
        values["{id}"] = leased["id"]
    if route.endswith("/logs"):  # the route asks the archive only this
        client.node.api.shared.archive = SimpleNamespace(keeps_logs=True)
    if route == f"DELETE {QUEUE}/redrive":
        await client("POST", "/v1/queues/jobs/redrive", {"to": "other"})
    if route.endswith("/move") or "/quarantines/" in route:
        values |= {"{kind}": "queue", "{name}": "jobs"}
        client.replica.apply(Void(1, "queue default/jobs", "KeyError", "leases.py:1"))
    if route.startswith("POST /v1/batches/"):
        await client("PUT", "/v1/batches/jobs")
    if "/tokens/" in route:
        given = BODIES["POST /v1/tokens"]
        values["{id}"] = (await client("POST", "/v1/tokens", given)).json["id"]
    method, path = route.split()
    for name, value in values.items():
        path = path.replace(name, value)
    return method, path, filled(BODIES.get(route), values)
