"""Both protocols: requests and answers as SDKs write and read them."""

from base64 import b64encode
from typing import Any
from urllib.parse import urlencode
from xml.etree import ElementTree

import botocore.session
import msgspec
import pytest
import urllib3
from botocore.auth import SigV4QueryAuth
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials

from raftq.api.sqs import message_codec, query_protocol, shapes
from raftq.api.sqs.endpoint import OPERATIONS, new_form
from raftq.api.sqs.errors import ERRORS
from raftq.api.state.loop_throttle import run_at_once
from tests.api.sqs.conftest import Served
from tests.api.sqs.helpers import FORM

MODEL = botocore.session.get_session().get_service_model("sqs")
XMLNS = "{http://queue.amazonaws.com/doc/2012-11-05/}"
#: AWS reserves these for later.
RESERVED = {"StringListValues", "BinaryListValues"}


def test_every_operation_of_the_service_model_is_there() -> None:
    assert set(MODEL.operation_names) == OPERATIONS.keys()


@pytest.mark.sweep
@pytest.mark.parametrize("name", sorted(OPERATIONS))
def test_requests_and_answers_have_the_fields_of_the_service_model(name: str) -> None:
    operation = MODEL.operation_model(name)
    assert operation.input_shape.name == OPERATIONS[name].input_type.__name__
    for shape in (operation.input_shape, operation.output_shape):
        if shape is not None:
            check_fields(shape)


def check_fields(shape: Any) -> None:
    if shape.type_name == "list":
        check_fields(shape.member)
    elif shape.type_name == "map":
        check_fields(shape.value)
    if shape.type_name != "structure":
        return
    kind = getattr(shapes, shape.name.replace("MessageSystemAttributeValue", "MessageAttributeValue"))
    fields = msgspec.structs.fields(kind)
    assert {field.encode_name for field in fields} == shape.members.keys() - RESERVED
    if not shape.name.endswith("Result"):
        assert {field.encode_name for field in fields if field.required} == set(shape.required_members)
    for name, member in shape.members.items():
        if name not in RESERVED:
            check_fields(member)


def test_errors_of_the_service_model_are_known() -> None:
    raised = {error.name for name in MODEL.operation_names for error in MODEL.operation_model(name).error_shapes}
    never = {one for one in raised if one.startswith("Kms")}
    never |= {"InvalidAddress", "InvalidIdFormat", "InvalidSecurity", "QueueDeletedRecently", "RequestThrottled"}
    assert raised - never <= ERRORS.keys()


@pytest.mark.parametrize(
    ("form", "expected"),
    [
        (
            (
                "QueueUrl=u&MessageBody=b&MessageAttribute.1.Name=a&MessageAttribute.1.Value.DataType=Binary"
                "&MessageAttribute.1.Value.BinaryValue=AP8%3D&DelaySeconds=5"
            ),
            shapes.SendMessageRequest(
                "u", "b", 5, {"a": shapes.MessageAttributeValue("Binary", BinaryValue=b"\0\xff")}
            ),
        ),
        (
            (
                "QueueName=q&Attribute.2.Name=b&Attribute.2.Value=2&Attribute.10.Name=c&Attribute.10.Value=3"
                "&Tag.Key=k&Tag.Value=v"
            ),
            shapes.CreateQueueRequest("q", {"b": "2", "c": "3"}, {"k": "v"}),
        ),
        (
            "QueueUrl=u&DeleteMessageBatchRequestEntry.1.Id=a&DeleteMessageBatchRequestEntry.1.ReceiptHandle=r",
            shapes.DeleteMessageBatchRequest("u", [shapes.DeleteMessageBatchRequestEntry("a", "r")]),
        ),
        ("QueueUrl=u&AttributeName=All", shapes.GetQueueAttributesRequest("u", ["All"])),
        ("QueueUrl=u&TagKey.1=a&TagKey.2=b", shapes.UntagQueueRequest("u", ["a", "b"])),
    ],
)
def test_a_form_is_read_like_json(form: str, expected: msgspec.Struct) -> None:
    parsed = new_form()
    parsed.parse_text(form)
    assert run_at_once(query_protocol.decode(parsed.tree, type(expected))) == expected


def ask(served: Served, **fields: str) -> tuple[int, ElementTree.Element]:
    answer = urllib3.request("POST", served.url + "/", body=urlencode(fields), headers=FORM)
    assert answer.headers["Content-Type"].startswith("text/xml")
    return answer.status, ElementTree.fromstring(answer.data)  # noqa: S314 - the node wrote it


def test_the_query_protocol_answers_in_xml(served: Served) -> None:
    _, made = ask(served, Action="CreateQueue", QueueName="jobs")
    url = made.findtext(f"{XMLNS}CreateQueueResult/{XMLNS}QueueUrl") or ""
    assert url.endswith("/000000000000/jobs")
    body = "a<&>\r\n" + b64encode(bytes(range(99))).decode()
    assert ask(served, Action="SendMessage", QueueUrl=url, MessageBody=body)[0] == 200
    _, found = ask(served, Action="ReceiveMessage", QueueUrl=url, **{"AttributeName.1": "All"})
    message = found.find(f"{XMLNS}ReceiveMessageResult/{XMLNS}Message")
    assert message is not None
    assert message.findtext(f"{XMLNS}Body") == body
    names = [one.findtext(f"{XMLNS}Name") for one in message.findall(f"{XMLNS}Attribute")]
    assert "ApproximateReceiveCount" in names
    handle = message.findtext(f"{XMLNS}ReceiptHandle") or ""
    status, done = ask(served, Action="DeleteMessage", QueueUrl=url, ReceiptHandle=handle)
    assert (status, [one.tag for one in done]) == (200, [f"{XMLNS}ResponseMetadata"])


@pytest.mark.parametrize(
    ("fields", "status", "code"),
    [
        ({"Action": "Fly"}, 400, "InvalidAction"),
        ({"Action": "SendMessage", "QueueUrl": "/a/b"}, 400, "MissingParameter"),
        ({"Action": "SendMessageBatch", "QueueUrl": "/a/b"}, 400, "AWS.SimpleQueueService.EmptyBatchRequest"),
        ({"Action": "PurgeQueue", "QueueUrl": "/000000000000/none"}, 400, "AWS.SimpleQueueService.NonExistentQueue"),
        ({"Action": "ReceiveMessage", "QueueUrl": "/a/b", "MaxNumberOfMessages": "x"}, 400, "InvalidParameterValue"),
        ({"Action": "PurgeQueue", "QueueUrl": "/a/ b"}, 400, "AWS.SimpleQueueService.NonExistentQueue"),
    ],
)
def test_an_error_has_its_code_and_status(served: Served, fields: dict[str, str], status: int, code: str) -> None:
    answered, error = ask(served, **fields)
    assert (answered, error.findtext(f"{XMLNS}Error/{XMLNS}Code")) == (status, code)


def get(served: Served, path: str, accept: str = "*/*", **query: str) -> urllib3.BaseHTTPResponse:
    request = AWSRequest("GET", served.url + path, params=query)
    SigV4QueryAuth(Credentials("any", "any"), "sqs", "eu-west-1").add_auth(request)
    return urllib3.request("GET", request.prepare().url, headers={"Accept": accept})


def test_the_url_of_a_queue_is_only_for_that_queue(served: Served) -> None:
    ask(served, Action="CreateQueue", QueueName="jobs")
    for action in ("CreateQueue", "ListQueues"):
        answer = get(served, "/000000000000/jobs", Action=action, QueueName="other")
        assert (answer.status, b"<Code>InvalidAction</Code>" in answer.data) == (400, True)
    unknown = get(served, "/000000000000/jobs")
    assert (unknown.status, unknown.data) == (404, b"<UnknownOperationException/>")
    missing = get(served, "/000000000000/none", Action="GetQueueAttributes")
    assert b"<Message>The specified queue does not exist for this wsdl version.</Message>" in missing.data
    assert b"<ReceiveMessageResult/>" in get(served, "/000000000000/jobs", Action="ReceiveMessage").data


def test_the_query_protocol_answers_in_json_on_request(served: Served) -> None:
    ask(served, Action="CreateQueue", QueueName="jobs")
    ask(served, Action="SendMessage", QueueUrl="/000000000000/jobs", MessageBody='"é"')
    found = get(served, "/", "application/json", Action="ListQueues").json()["ListQueuesResponse"]
    assert found["ListQueuesResult"]["queueUrls"] == [f"{served.url}/000000000000/jobs"]
    query = {"Action": "ReceiveMessage", "AttributeName.1": "ApproximateReceiveCount"}
    found = get(served, "/000000000000/jobs", "application/json", **query).json()["ReceiveMessageResponse"]
    [message] = found["ReceiveMessageResult"]["messages"]
    assert message["Body"] == '"é"'
    assert message["Attributes"] == [{"Name": "ApproximateReceiveCount", "Value": "1"}]
    refused = get(served, "/000000000000/none", "application/json", Action="PurgeQueue")
    assert refused.json()["Error"]["Code"] == "AWS.SimpleQueueService.NonExistentQueue"


def test_json_names_the_error_and_its_older_code(served: Served) -> None:
    headers = {"X-Amz-Target": "AmazonSQS.GetQueueUrl", "Content-Type": "application/x-amz-json-1.0"}
    for mode in ({}, {"x-amzn-query-mode": "true"}):
        answer = urllib3.request("POST", served.url + "/", body='{"QueueName":"none"}', headers=headers | mode)
        assert answer.status == 400
        assert answer.json()["__type"] == "com.amazonaws.sqs#QueueDoesNotExist"
        assert answer.headers["x-amzn-query-error"] == "AWS.SimpleQueueService.NonExistentQueue;Sender"
    for body in ("[]", "{", '{"QueueName":1}', "\\"):
        assert urllib3.request("POST", served.url + "/", body=body, headers=headers).status == 400


def test_a_very_long_queue_url_is_refused(served: Served) -> None:
    ask(served, Action="CreateQueue", QueueName="jobs")
    for host, status in (("x" * 1000, 200), ("x" * 10_000, 400)):
        url = f"http://{host}/000000000000/jobs"
        assert ask(served, Action="SendMessage", QueueUrl=url, MessageBody="a")[0] == status


def test_a_queue_url_can_be_the_address_of_requests(served: Served) -> None:
    ask(served, Action="CreateQueue", QueueName="jobs")
    form = urlencode({"Action": "SendMessage", "MessageBody": "a"})
    answer = urllib3.request("POST", f"{served.url}/000000000000/jobs", body=form, headers=FORM)
    assert (answer.status, b"<MessageId>" in answer.data) == (200, True)


@pytest.mark.parametrize(
    ("content_type", "body"),
    [
        (FORM["Content-Type"], "Action=GetQueueUrl&QueueName=jobs&Version=2012-11-05"),
        ("application/x-amz-json-1.0", '{"QueueName":"jobs"}'),
        ("application/json", '{"QueueName":"jobs"}'),
        (None, '{"QueueName":"jobs"}'),
        ("application/x-www-form-urlencoded", '{"QueueName":"jobs"}'),  # as curl sends any body
    ],
)
def test_the_content_type_decides_the_protocol(served: Served, content_type: str | None, body: str) -> None:
    ask(served, Action="CreateQueue", QueueName="jobs")
    headers = {"X-Amz-Target": "AmazonSQS.GetQueueUrl"} | ({"Content-Type": content_type} if content_type else {})
    answer = urllib3.request("POST", served.url, body=body, headers=headers)
    assert (answer.status, b"/000000000000/jobs" in answer.data) == (200, True)
    assert answer.headers["Content-Type"].startswith("text/xml" if "Action=" in body else "application/x-amz-json")


def test_the_checksums_are_those_of_what_the_client_reads(served: Served, sqs: Any) -> None:
    url = sqs.create_queue(QueueName="jobs")["QueueUrl"]
    native = {"body": "\x1b[31mred\r\n\uffff", "attributes": {"a\x01": "\x02", "b": "c"}}
    urllib3.request("POST", f"{served.url}/v1/queues/jobs/messages", json=native)
    wanted = {"QueueUrl": url, "VisibilityTimeout": "0", "MessageAttributeName.1": "All"}
    _, answer = ask(served, Action="ReceiveMessage", **wanted)
    message = answer.find(f"{XMLNS}ReceiveMessageResult/{XMLNS}Message")
    assert message is not None
    in_xml = {field.tag.removeprefix(XMLNS): field.text or "" for field in message}
    assert in_xml["Body"] == "\ufffd[31mred\r\n\ufffd"
    assert in_xml["MD5OfBody"] == message_codec.body_md5(in_xml["Body"])
    found = {
        one.findtext(f"{XMLNS}Name") or "": shapes.MessageAttributeValue(
            "String", one.findtext(f"{XMLNS}Value/{XMLNS}StringValue")
        )
        for one in message.findall(f"{XMLNS}MessageAttribute")
    }
    assert sorted(found) == ["a\ufffd", "b"]
    assert in_xml["MD5OfMessageAttributes"] == message_codec.attributes_md5(found)
    [in_json] = sqs.receive_message(QueueUrl=url, MessageAttributeNames=["All"])["Messages"]
    assert (in_json["Body"], in_json["MD5OfBody"]) == (native["body"], message_codec.body_md5(str(native["body"])))
    assert in_json["MessageAttributes"]["a\x01"]["StringValue"] == "\x02"


def test_other_paths_stay_as_they_were(served: Served) -> None:
    for method, path in (("POST", "/nothing/here"), ("GET", "/nothing/here"), ("POST", "/nothing")):
        answer = urllib3.request(method, served.url + path, body="a=b" if method == "POST" else None, headers=FORM)
        assert (answer.status, answer.json()["type"]) == (404, "https://raftq.dev/problems/not-found")
