"""The OpenAPI document is valid, complete, and matches the node.

`openapi_conformance.check` compares every response in the API tests with the document, and so does schemathesis in
tests/cluster.
"""

import re
import threading
from typing import Any

import msgspec
import pytest
from openapi_spec_validator import OpenAPIV31SpecValidator

from raftq.api.http.request_schemas import Schema
from raftq.api.interfaces import Limits
from raftq.api.openapi import docs_page, generator, route_metadata
from raftq.api.request.routing import Route
from raftq.api.route_table import ROUTES
from tests.api import openapi_conformance
from tests.api.conftest import Client, Serve
from tests.api.openapi.strict_document import strict

DOCUMENT: dict[str, Any] = msgspec.json.decode(msgspec.json.encode(generator.document(ROUTES, Limits())))
OPERATIONS = [operation for methods in DOCUMENT["paths"].values() for operation in methods.values()]
each_route = pytest.mark.parametrize("route", ROUTES, ids=lambda route: f"{route.method} {route.pattern}")

#: Tags, and the operation ids that begin with them. Generated clients use these names, so they never change. New ones
#: need not be listed.
OPERATION_IDS = """
    queues: define read change remove list_all
    messages: enqueue peek read_one
    all_messages: find
    reasons: of_queue
    groups: of_queue
    operations: delete_message purge pause resume
    jobs: cancel
    management: delete make_ready redrive
    redrives: begin read cancel
    leases: lease
    settlements: ack nack release reject extend
    lease_ends: end
    transactions: transact
    topics: define read remove list_all subscriptions subscribe read_subscription unsubscribe publish
    schedules: define read remove run list_all
    streams: stream
    events: watch
    stats: history_of_queue history_of_all consumers of_queue of_all
    causes: of_all of_queue mute
    consumers: of_all
    cluster: describe transfer add read_node remove activity digest verify
    cluster: snapshot health health_head readiness readiness_head
    tokens: read_own read_aws create list_all read revoke
    curl: put take_one take_one_post ack
    metrics: scrape scrape_detailed
    openapi: read
    docs_page: read begin asset
    dashboard_page: read asset arrive
"""


def component(name: str) -> dict[str, Any]:
    schema = DOCUMENT["components"]["schemas"][name]
    assert isinstance(schema, dict)
    return schema


@pytest.mark.sweep
@each_route
def test_every_route_is_documented(route: Route) -> None:
    """`route_table.py` must give a route's request and response, its handler's docstring a summary, and
    `route_metadata.QUERY` its query parameters.
    """
    summary, _ = generator.summary_and_description(route.handler)
    missing = [name for name in route.query if name not in route_metadata.QUERY]
    assert route.responses, "it lacks `gives`: {status: a struct of answer_schemas, or a Media}"
    assert summary, f"the docstring of {route.handler.__name__} says nothing after method and path"
    assert not missing, "describe it in described.QUERY"
    if {"decode", "schemas"} <= set(route.handler.__code__.co_names):
        assert isinstance(route.request_schema, Schema), "it lacks `takes`: the schema that the handler decodes"
    assert route.method.lower() in DOCUMENT["paths"][route.pattern]


@pytest.mark.slow
def test_the_document_is_valid() -> None:
    errors = [error.message for error in OpenAPIV31SpecValidator(DOCUMENT).iter_errors()]
    assert not errors


def test_operation_ids_are_stable() -> None:
    tags = {operation["operationId"]: operation["tags"] for operation in OPERATIONS}
    assert len(tags) == len(OPERATIONS)
    for line in OPERATION_IDS.strip().splitlines():
        tag, names = line.strip().split(": ")
        for name in names.split():
            assert tags.get(f"{tag}_{name}") == [tag], (
                "write the old tag into the route table, and keep the handler's name"
            )


def test_the_document_has_nothing_that_breaks_client_generators() -> None:
    """`tests/cluster/test_generated_clients.py` runs the generators themselves."""
    for operation in OPERATIONS:
        assert not any("links" in response for response in operation["responses"].values())
    for name, schema in DOCUMENT["components"]["schemas"].items():
        assert not schema.keys() & {"allOf", "anyOf", "oneOf", "if"}, f"move the rule of {name} to strict_document.py"


def test_generated_clients_send_no_default_that_the_caller_has_not_given() -> None:
    auto_create = component("EnqueueGiven")["properties"]["auto_create"]
    assert auto_create == {"type": "boolean", "description": "The default is true."}
    for operation in OPERATIONS:
        assert not any("default" in each["schema"] for each in operation["parameters"] if each["in"] == "header")


def test_schemas_are_made_of_the_structs_that_decode_requests() -> None:
    given = component("LeaseGiven")["properties"]
    about = "Maximum number of messages to return. The default is 1."
    assert given["max"] == {"type": "integer", "minimum": 1, "maximum": 1000, "description": about}
    assert component("MessageGiven")["required"] == ["body"]
    assert component("MessageGiven")["additionalProperties"] is False
    assert component("MessageGiven")["properties"]["encoding"]["description"].startswith("With `base64`, the body")
    assert "additionalProperties" not in component("MessageLeased"), "an answer may gain fields"
    assert "limits." not in msgspec.json.encode(DOCUMENT).decode()


def test_an_enqueue_is_one_message_or_many() -> None:
    from openapi_schema_validator import OAS31Validator
    from referencing import Registry
    from referencing.jsonschema import DRAFT202012

    registry = Registry().with_resource("urn:raftq", DRAFT202012.create_resource(strict(DOCUMENT)))
    check = OAS31Validator({"$ref": "urn:raftq#/components/schemas/EnqueueGiven"}, registry=registry).is_valid
    for good in (
        {"body": None},
        {"body": 1, "priority": 3},
        {"messages": [{"body": 1}]},
        {"body": 1, "messages": None},
    ):
        assert check(good), good
    for bad in ({}, {"messages": []}, {"messages": [{}]}, {"body": 1, "messages": [{"body": 1}]}, {"body": 1, "zz": 1}):
        assert not check(bad), bad
    assert not check({"messages": [{"body": 1}], "priority": 3})


@pytest.mark.parametrize("accept", ["application/json", "application/msgpack"])
async def test_responses_written_as_bytes_match_the_document(client: Client, accept: str) -> None:
    """The fixture `client` checks the responses to enqueues, leases and settlements against their structs."""
    headers = {"Accept": accept}
    queue = "/v1/queues/jobs"
    messages = [
        {"body": 1},
        {"body": "eA==", "encoding": "base64"},
        {"body": {}, "attributes": {"k": 1.5}, "priority": 3},
    ]
    once = {"body": "x", "dedup_id": "d"}
    await client("POST", f"{queue}/messages", {"messages": messages}, headers=headers)
    for _ in range(2):
        await client("POST", f"{queue}/messages", once, headers=headers)
    for state in ("ready", "leased"):
        await client("GET", f"{queue}/messages?state={state}", headers=headers)
    receipts = [message["receipt"] for message in await client.lease(max=10)]
    assert len(receipts) == 4
    for way in ("extend", "nack", "release", "ack"):
        await client("POST", f"{queue}/{way}", {"receipts": receipts[:2]}, headers=headers)
    await client("POST", f"{queue}/lease", {"max": 10}, headers=headers)
    await client("POST", f"{queue}/lease", {}, headers=headers)


def test_another_answer_than_documented_fails_the_tests() -> None:
    lease = ("POST", "/v1/queues/jobs/lease")
    openapi_conformance.check(*lease, 200, "application/json", b'{"messages":[]}')
    for status, content_type, body in (
        (201, "application/json", b'{"messages":[]}'),
        (200, "application/json", b'{"messages":[],"more":1}'),
        (200, "application/json", b"{}"),
        (200, "application/msgpack", b"\x80"),
        (404, "application/problem+json", b'{"type":"https://raftq.dev/problems/unknown-node"}'),
    ):
        with pytest.raises(AssertionError, match=r"POST /v1/queues/\{queue\}/lease"):
            openapi_conformance.check(*lease, status, content_type, body)


@pytest.mark.sweep
async def test_the_document_has_the_limits_of_the_node(serve: Serve) -> None:
    client = await serve(Limits(lease_messages=7))
    reply = await client("GET", "/openapi.json")
    assert (reply.status, reply.headers["Content-Type"]) == (200, "application/json")
    assert reply.json["components"]["schemas"]["LeaseGiven"]["properties"]["max"]["maximum"] == 7
    assert (await client("GET", "/openapi.json")).data == reply.data


@pytest.mark.sweep
async def test_the_document_is_made_once_and_in_a_thread(serve: Serve, monkeypatch: pytest.MonkeyPatch) -> None:
    """In the event loop, generating the document would delay heartbeats, and could cost a leader its leadership."""
    client = await serve(Limits(lease_messages=8))
    made = generator.document
    threads = []

    def watched(*given: Any, **options: Any) -> dict[str, Any]:
        threads.append(threading.current_thread())
        return made(*given, **options)

    monkeypatch.setattr(generator, "document", watched)
    for _ in range(3):
        assert (await client("GET", "/openapi.json")).status == 200
    assert len(threads) == 1
    assert threads[0] is not threading.current_thread()


@pytest.mark.sweep
async def test_the_page_loads_only_files_of_the_node(client: Client) -> None:
    page = await client("GET", "/docs")
    assert page.headers["Content-Type"] == "text/html; charset=utf-8"
    assert "script-src 'self';" in page.headers["Content-Security-Policy"]
    loaded = re.findall(r'(?:src|href)="([^"]+)"', page.data.decode())
    assert len(loaded) >= 4
    assert not re.findall(rb"<script>|https?:|\bon\w+=", page.data), "no inline script, nothing of the internet"
    for path in loaded:
        reply = await client("GET", f"/{path}")
        assert reply.status == 200, path
        assert len(reply.data) > 100
        assert path == "openapi.json" or reply.headers["X-Content-Type-Options"] == "nosniff"
    assert {*docs_page.ASSETS, "begin.js"} <= {path.removeprefix("docs/") for path in loaded}


@pytest.mark.parametrize("asset", ["index.html", "..%2f__init__.py", "../app.py", "", "begin.js%00"])
async def test_the_page_has_no_other_files(client: Client, asset: str) -> None:
    assert (await client("GET", f"/docs/{asset}")).status == 404
