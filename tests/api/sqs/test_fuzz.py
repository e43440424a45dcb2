"""Whatever an SQS client sends, it gets an answer that blames the right side."""

from typing import Any
from urllib.parse import urlencode

import msgspec
import pytest
import urllib3
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from raftq.api.sqs.endpoint import OPERATIONS, SNS_OPERATIONS
from tests.api.sqs.conftest import Served
from tests.api.sqs.helpers import FORM

pytestmark = pytest.mark.slow

ARN = "arn:aws:sqs:us-east-1:000000000000:jobs"
TOPIC = "arn:aws:sns:us-east-1:000000000000:news"
TEXTS = st.sampled_from(
    [
        *("/000000000000/jobs", "/0/jobs.fifo", "jobs", "jobs.fifo", "http://[", "", "é", "\0", "1", "-1", "9" * 30),
        *(
            "All",
            ARN,
            TOPIC,
            f"{TOPIC}:jobs",
            "1.1.0.0.1",
            "9.9.9.9.9",
            "{}",
            '{"deadLetterTargetArn":1}',
            "[]",
            "true",
        ),
        *("VisibilityTimeout", "RedrivePolicy", "FifoQueue", "FilterPolicy", "sqs", "Number", "Binary", "x" * 300),
    ]
)
VALUES = st.recursive(
    TEXTS | st.integers(-(1 << 70), 1 << 70) | st.none() | st.booleans(),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(TEXTS, inner, max_size=3),
    max_leaves=5,
)


@st.composite
def requests(draw: st.DrawFn, operations: dict[str, Any]) -> tuple[str, dict[str, Any]]:
    """An operation with some of its fields, most of them of the right kind."""
    name = draw(st.sampled_from(sorted(operations)))
    found = {}
    for field in msgspec.structs.fields(operations[name].input_type):
        kind = str(field.type)
        if not field.required and draw(st.booleans()):
            continue
        if draw(st.integers(0, 5)) == 0:
            found[field.encode_name] = draw(VALUES)
        elif "dict" in kind:
            found[field.encode_name] = draw(st.dictionaries(TEXTS, TEXTS, max_size=2))
        elif "list" in kind:
            entry = st.fixed_dictionaries({"Id": TEXTS, "MessageBody": TEXTS, "ReceiptHandle": TEXTS, "Message": TEXTS})
            found[field.encode_name] = draw(st.lists(entry if "Entry" in kind else TEXTS, max_size=2))
        else:
            found[field.encode_name] = draw(TEXTS)
    return name, found


quick = settings(
    max_examples=150, deadline=None, suppress_health_check=[HealthCheck.function_scoped_fixture, HealthCheck.too_slow]
)


@pytest.fixture
def ready(served: Served) -> Served:
    sqs = served.client()
    sqs.create_queue(QueueName="jobs")
    sqs.create_queue(QueueName="jobs.fifo", Attributes={"FifoQueue": "true"})
    served.client("sns").create_topic(Name="news")
    return served


@quick
@given(request=requests(OPERATIONS))
def test_any_json_is_answered(ready: Served, request: tuple[str, dict[str, Any]]) -> None:
    headers = {"X-Amz-Target": f"AmazonSQS.{request[0]}"}
    answer = urllib3.request("POST", ready.url, body=msgspec.json.encode(request[1]), headers=headers)
    assert answer.status in (200, 400), (request, answer.data)


@quick
@given(request=requests(OPERATIONS | SNS_OPERATIONS))
def test_any_form_is_answered(ready: Served, request: tuple[str, dict[str, Any]]) -> None:
    pairs = [("Action", request[0]), *_flat(request[1])]
    answer = urllib3.request("POST", ready.url, body=urlencode(pairs), headers=FORM)
    assert answer.status in (200, 400, 403, 404), (pairs, answer.data)


def _flat(value: Any, prefix: str = "") -> list[tuple[str, str]]:
    if isinstance(value, dict):
        inner = [(f"{prefix}{name}", each) for name, each in value.items()]
    elif isinstance(value, list):
        inner = [(f"{prefix}member.{at}", each) for at, each in enumerate(value, 1)]
    else:
        return [(prefix.rstrip("."), str(value))]
    return [pair for name, each in inner for pair in _flat(each, f"{name}.")]
