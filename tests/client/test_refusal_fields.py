"""The client decides by the fields of a refusal, so a node and the `Recorder` must send them."""

import json

import pytest

from raftq import AsyncClient, BatchCancelled, Client, NewMessage, Refused
from raftq.client.connection.http.transport import Exchange
from raftq.client.errors import error_for_refusal
from tests.api.conftest import serve  # noqa: F401 - a fixture
from tests.api.routes.messages.helpers import with_batch
from tests.api.token_helpers import bearer
from tests.client.memory_node import URL, MemoryNode

JOBS, PART = "/v1/queues/jobs", {"body": 1, "batch": "import"}
CANCELLED, TOO_MANY = {"batch_cancelled": True}, {"reason": "too_many_items"}


def unknown(field):
    return {"reason": "unknown_field", "field": field}


#: A route, a request body, and the fields of its refusal.
REFUSALS = [
    (f"POST {JOBS}/pause", {"new": 1}, unknown("new")),
    (f"POST {JOBS}/nack", {"reasons": 1}, unknown("reasons")),
    (
        "POST /v1/transactions",
        {"operations": [{"nack": {"new": 1}}]},
        unknown("operations[0].nack.new"),
    ),
    (f"GET {JOBS}/messages?new=1", None, unknown("query.new")),
    (f"POST {JOBS}/messages", {"messages": [{"body": 1}] * 1001}, TOO_MANY),
    (f"POST {JOBS}/messages", {"messages": [{"body": 1}] * 100_000}, TOO_MANY),
    (f"POST {JOBS}/messages", PART, CANCELLED),
    (
        "POST /v1/transactions",
        {"operations": [{"enqueue": {"queue": "jobs", "messages": [PART]}}]},
        CANCELLED,
    ),
    (
        f"POST {JOBS}/messages",
        {"body": "x" * 2000},
        {"max_bytes": 1000, "new_bytes": 2006},
    ),
]


def check_refusal(status, problem, fields) -> None:
    error = error_for_refusal(status, problem | {"detail": "other words"})
    assert error.fields.items() >= fields.items()
    assert isinstance(error, BatchCancelled) == (fields == CANCELLED)


@pytest.mark.sweep
@pytest.mark.parametrize(("route", "body", "fields"), REFUSALS)
async def test_a_refusal_has_its_fields(route, body, fields) -> None:
    node, (method, path) = MemoryNode(), route.split()
    async with AsyncClient(URL, transport=node) as client:
        await client.define_queue("jobs", {"max_bytes": 1000})
        await client.batch("import").create()
        await client.batch("import").cancel()
    headers = {"Content-Type": "application/json"}
    response = await node.send(Exchange(method, URL + path, headers, body and json.dumps(body).encode(), 60))
    problem = json.loads(response.body)
    check_refusal(response.status, problem.get("operations", [problem])[0], fields)


async def test_a_forbidden_part_names_its_batch(serve) -> None:  # noqa: F811
    client = await with_batch(serve)
    refused = await client(
        "POST", f"{JOBS}/messages", {"body": 1, "batch": "pay"}, headers=bearer(client, "produce:jobs")
    )
    check_refusal(refused.status, refused.json, {"batch": "pay"})


@pytest.mark.parametrize("backend", ["raftq_recorder", "raftq_server"])
def test_the_recorder_refuses_with_the_fields_of_a_node(request, backend) -> None:
    request.getfixturevalue(backend)
    with Client() as client:
        jobs = client.queue("jobs")
        with pytest.raises(Refused, match="atomic=False") as too_many:
            jobs.enqueue_many([NewMessage(body=1)] * 1001)

        batch = client.batch("refusals")
        batch.create()
        jobs.enqueue(1, batch=batch.name)
        batch.cancel()
        with pytest.raises(BatchCancelled) as cancelled:
            jobs.enqueue(2, batch=batch.name)

    assert too_many.value.fields.items() >= TOO_MANY.items()
    assert cancelled.value.fields.items() >= CANCELLED.items()
