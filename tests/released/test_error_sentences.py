"""Clients up to 0.6.0 parse some error sentences, so nodes must keep them. Newer clients read fields instead."""

from __future__ import annotations

import json
import re

import pytest

from raftq import AsyncClient, BatchCancelled, Refused
from raftq.client.connection.transport import Exchange
from raftq.client.errors import error_for_refusal
from tests.api.conftest import serve  # noqa: F401 - a fixture
from tests.api.routes.messages.helpers import with_batch
from tests.api.token_helpers import bearer
from tests.client.memory_node import URL, MemoryNode

JOBS, PART = "/v1/queues/jobs", {"body": 1, "batch": "import"}
CANCELLED, TOO_MANY = {"batch_cancelled": True}, {"reason": "too_many_items"}


def unknown(field):
    return {"reason": "unknown_field", "field": field}


#: A request, the pattern that released clients search in its refusal, and the fields that say the same.
REFUSALS = [
    (f"POST {JOBS}/pause", {"new": 1}, "^new: there is no such field", unknown("new")),
    (f"POST {JOBS}/nack", {"reasons": 1}, "^reasons: there is no such field", unknown("reasons")),
    (
        "POST /v1/transactions",
        {"operations": [{"nack": {"new": 1}}]},
        r"\bnew: there is no such field",
        unknown("operations[0].nack.new"),
    ),
    (f"GET {JOBS}/messages?new=1", None, r"^query\.new: is not a query parameter", unknown("query.new")),
    (f"POST {JOBS}/messages", {"messages": [{"body": 1}] * 1001}, "request takes at most", TOO_MANY),
    (f"POST {JOBS}/messages", {"messages": [{"body": 1}] * 100_000}, "request takes at most", TOO_MANY),
    (f"POST {JOBS}/messages", PART, r"^[Tt]he batch \S+ was cancelled", CANCELLED),
    (
        "POST /v1/transactions",
        {"operations": [{"enqueue": {"queue": "jobs", "messages": [PART]}}]},
        r"^[Tt]he batch \S+ was cancelled",
        CANCELLED,
    ),
    (
        f"POST {JOBS}/messages",
        {"body": "x" * 2000},
        r"max_bytes is 1000, the queue has 0, and 2006 more would come",
        {"max_bytes": 1000, "new_bytes": 2006},
    ),
]


def check_refusal(status, problem, sentence, fields) -> None:
    assert re.search(sentence, problem["detail"])
    assert problem.items() >= fields.items()
    only_sentence = {name: value for name, value in problem.items() if name not in fields}
    for document in only_sentence, problem | {"detail": "other words"}:
        error = error_for_refusal(status, document)
        assert error.fields.items() >= fields.items()
        assert isinstance(error, BatchCancelled) == (fields == CANCELLED)


@pytest.mark.parametrize(("route", "body", "sentence", "fields"), REFUSALS)
async def test_a_refusal_has_its_released_sentence_and_equivalent_fields(route, body, sentence, fields) -> None:
    node, (method, path) = MemoryNode(), route.split()
    async with AsyncClient(URL, transport=node) as client:
        await client.define_queue("jobs", {"max_bytes": 1000})
        await client.batch("import").create()
        await client.batch("import").cancel()
    headers = {"Content-Type": "application/json"}
    response = await node.send(Exchange(method, URL + path, headers, body and json.dumps(body).encode(), 60))
    problem = json.loads(response.body)
    check_refusal(response.status, problem.get("operations", [problem])[0], sentence, fields)


async def test_a_forbidden_part_names_its_batch(serve) -> None:  # noqa: F811
    client = await with_batch(serve)
    refused = await client(
        "POST", f"{JOBS}/messages", {"body": 1, "batch": "pay"}, headers=bearer(client, "produce:jobs")
    )
    check_refusal(refused.status, refused.json, " on the batch ", {"batch": "pay"})


async def test_an_unknown_field_that_cannot_be_left_out_is_not_retried_forever() -> None:
    async with AsyncClient(URL, transport=MemoryNode()) as client:
        with pytest.raises(Refused, match="reason"):
            await client.transact([{"enqueue": {"queue": "jobs", "messages": [{"body": 1, "reason": "x"}]}}])
