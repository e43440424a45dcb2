"""The error messages for requests that cannot be decoded say what is wrong, and what to send instead."""

from typing import Any

import msgspec
import pytest

from tests.api.conftest import Client
from tests.api.http.helpers import exchange

MESSAGES = "/v1/queues/jobs/messages"
QUEUE = "/v1/queues/jobs"
SUBSCRIPTION = "/v1/topics/news/subscriptions/jobs"
JSON = {"Content-Type": "application/json"}


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("body", "told"),
    [
        (b"\n", "The body is empty: send JSON"),
        (rb'{"body":"\ud83d"}', "half an emoji"),
        (rb'{"body":"cut \ud83d and more"}', "half an emoji"),
        (rb'{"body":"\udca9 and more"}', "half an emoji"),
        (rb'{"body":"a","attributes":{"a":"\ud83d and more"}}', "half an emoji"),
        (rb'{"body":"\\ud83d', "incomplete"),
        (rb'{"body":"\ud83d\udca9", 1}', "double quotes"),
        (b'{"body": "hel', 'it ends after \'{"body": "hel\''),
        (b"'{body:", "begins with '. On Windows"),
        (b"{body: 1}", "double quotes"),
        (b"{'body': 1}", "double quotes"),
        (b"{\"body\": 'a'}", "double quotes"),
        (b'{"body": 1,}', "trailing comma"),
        ("{“body”: 1}".encode(), "this quote comes from a word processor"),
        ('{"body": “a”}'.encode(), "this quote comes from a word processor"),
        (b'{"body": None}', "JSON has no None"),
        (b'{"body": NaN}', "JSON has no NaN"),
        (b'{"body": "a\nb"}', "line break"),
        (b'{"body": 1}\n{"body": 2}', "line 2, byte 1, at '{\"body\": 2}': more follows"),
        (b"body=hello", "it is a form. With curl, send --json"),
        (b'{"body":"\xfc"}', "not UTF-8: byte 9 is 0xfc"),
    ],
)
async def test_a_problem_says_why_a_request_is_not_json(client: Client, body: bytes, told: str) -> None:
    reply = await client("POST", MESSAGES, data=body, headers=JSON)
    assert (reply.status, reply.json["applied"]) == (400, "no")
    assert told in reply.json["detail"]


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("method", "path", "body", "field", "told"),
    [
        ("POST", MESSAGES, {"body": 1, "priority": "5"}, "priority", "give a whole number from 0 to 9, not text"),
        ("POST", MESSAGES, {"body": 1, "priority": 10}, "priority", "give a whole number from 0 to 9"),
        ("POST", MESSAGES, {"body": 1, "delay_seconds": "30s"}, "delay_seconds", "give a number of seconds from 0 to"),
        ("POST", MESSAGES, {"body": "a", "encoding": "x"}, "encoding", "give base64"),
        ("POST", MESSAGES, '{"body": 1}', "request", "encode it once, not twice"),
        ("POST", MESSAGES, "hello", "request", 'give an object, as {"body": "hello"}, not text'),
        ("POST", MESSAGES, [{"body": 1}], "request", 'give an object, as {"body": "hello"}, not a list'),
        ("POST", MESSAGES, {"to": "ada"}, "to", 'put the message into body, as {"body": {"to": ...}}'),
        ("POST", MESSAGES, {"body": 1, "dedupId": "a"}, "dedupId", "did you mean dedup_id?"),
        ("POST", MESSAGES, {"messages": {"body": 1}}, "messages", 'give a list, as [{"body": "hello"}], not an object'),
        (
            "POST",
            MESSAGES,
            {"body": 1, "attributes": {"a": []}},
            "attributes[...]",
            "true or false, a whole number, a number or text",
        ),
        ("PUT", QUEUE, {"lease": 5}, "lease", "did you mean lease_seconds?"),
        ("PUT", QUEUE, {"settings": {}}, "settings", "there are lease_seconds, delay_seconds"),
        ("PUT", QUEUE, {"backoff": {}}, "backoff", "initial_seconds is missing"),
        ("PUT", SUBSCRIPTION, {"filter": {"a": "b"}}, "filter[...]", "give a list or an object, as "),
        ("POST", f"{QUEUE}/ack", {"receipt": "1.2.3"}, "receipt", "did you mean receipts?"),
        ("POST", f"{QUEUE}/ack", {"receipts": "1.2.3"}, "receipts", 'give a list, as ["1.7.0"], not text'),
        ("POST", f"{QUEUE}/ack", {}, "request", 'receipts is missing, as ["1.7.0"]'),
        ("POST", f"{QUEUE}/ack", {"receipts": ["1-0-7"]}, "receipts[0]", "is a message id"),
        ("POST", f"{QUEUE}/ack", {"receipts": ['"1.2.3"']}, "receipts[0]", "leave them out"),
        ("POST", f"{QUEUE}/ack", {"receipts": ["1.2"]}, "receipts[0]", "send the whole receipt"),
        ("POST", f"{QUEUE}/lease?max=3", None, "query.max", 'send it in the JSON body, as {"max": ...}'),
        ("GET", f"{QUEUE}?full=1", None, "query.full", "use consistency"),
        ("PUT", "/v1/queues/my%20queue", None, "queue", "'my queue' contains ' '"),
        ("PUT", "/v1/queues/a%2Fb", None, "queue", "'a/b' contains '/'"),
        ("PUT", f"/v1/queues/{'x' * 129}", None, "queue", "this one has 129"),
    ],
)
async def test_a_problem_names_the_wrong_field_and_what_to_give(
    client: Client, method: str, path: str, body: Any, field: str, told: str
) -> None:
    reply = await client(method, path, body)
    assert (reply.status, reply.json["field"]) == (422, field), reply
    assert told in reply.json["detail"]


async def test_problems_with_msgpack_are_explained_too(client: Client) -> None:
    headers = {"Content-Type": "application/msgpack", "Accept": "application/json"}
    reply = await client("POST", MESSAGES, data=msgspec.msgpack.encode({"body": 1, "priority": "5"}), headers=headers)
    assert "give a whole number from 0 to 9, not text" in msgspec.json.decode(reply.data)["detail"]
    broken = await client("POST", MESSAGES, data=b"\x81", headers=headers)
    assert (broken.status, "is not msgpack" in msgspec.json.decode(broken.data)["detail"]) == (400, True)


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("method", "path", "status", "told"),
    [
        ("GET", "/queues/x", 404, "did you mean /v1/queues/x?"),
        ("GET", "/v1/queue/x", 404, "did you mean /v1/queues/x?"),
        ("GET", "/v1/queues/x/", 404, "did you mean /v1/queues/x?"),
        ("POST", "//q/x", 404, "did you mean /q/x?"),
        ("POST", "/V1/queues/X/Messages", 404, "did you mean /v1/queues/X/messages?"),
        ("POST", "/v1/queues/x/receive", 404, "/v1/queues/x continues with: ack, archive, cancellations, causes"),
        ("GET", "/v1/queues/a/b", 404, "A name has no slash."),
        ("POST", "/v1/queues/x", 405, "POST goes to a path below it: /messages"),
        ("POST", f"{MESSAGES}/", 405, "Leave out the slash at the end."),
        ("POST", "/v1/topics", 405, "To create one, send PUT /v1/topics/NAME."),
        ("GET", "/v1/queues/", 422, "Does the URL have an extra slash?"),
        ("OPTIONS", MESSAGES, 405, "A web page of another origin cannot use this API"),
    ],
)
async def test_a_problem_suggests_the_path_that_was_meant(
    client: Client, method: str, path: str, status: int, told: str
) -> None:
    reply = await client(method, path)
    assert (reply.status, told in reply.json["detail"]) == (status, True), reply


@pytest.mark.parametrize(
    ("content_type", "told"),
    [
        ("application/x-www-form-urlencoded", "--json instead of -d"),
        ("multipart/form-data; boundary=x", "--json instead of -F"),
    ],
)
async def test_a_form_sent_by_curl_gets_the_right_option(client: Client, content_type: str, told: str) -> None:
    reply = await client("PUT", QUEUE, data=b'{"lease_seconds": 5}', headers={"Content-Type": content_type})
    assert (reply.status, told in reply.json["detail"]) == (415, True)


async def test_a_blank_in_a_path_is_explained(client: Client) -> None:
    reader_sees = await exchange(client, b"GET /q/my queue HTTP/1.1\r\nHost: x\r\n\r\n", whole=True)
    assert b"Write a blank in the path as %20" in reader_sees


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
async def test_json_is_read_in_the_encodings_that_windows_saves(client: Client, encoding: str) -> None:
    body = '{"body": "grüße \U0001f600", "attributes": {"a": "ü"}}'
    assert (await client("POST", MESSAGES, data=body.encode(encoding), headers=JSON)).status == 201
    assert (await client("POST", "/q/jobs", data='"grüße"'.encode(encoding), headers=JSON)).status == 201
    [message, raw] = await client.lease(max=2)
    assert (message["body"], message["attributes"], raw["body"]) == ("grüße \U0001f600", {"a": "ü"}, "grüße")


@pytest.mark.sweep
@pytest.mark.parametrize("path", [MESSAGES, "/q/jobs"])
@pytest.mark.parametrize("encoding", ["utf-16-le", "utf-16-be", "utf-32", "utf-32-le", "utf-32-be", "cp1252"])
async def test_json_in_another_encoding_is_refused_by_cause(client: Client, path: str, encoding: str) -> None:
    refused = await client("POST", path, data='{"body": "grüße"}'.encode(encoding), headers=JSON)
    assert refused.status == 400
    assert b"Encode the text as UTF-8" in refused.data


async def test_raw_bodies_keep_their_byte_order_mark(client: Client) -> None:
    for body in (b"\xef\xbb\xbfhello\r\n", "hello".encode("utf-16")):
        await client("POST", "/q/jobs", data=body)
        assert (await client("POST", "/q/jobs/take")).data == body
