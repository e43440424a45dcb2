"""Decoding a large JSON request in steps gives the same result as decoding it at once."""

import json
import random

import msgspec
import pytest

from raftq.api.sqs import json_parser, shapes
from raftq.api.state.loop_throttle import run_at_once

pytestmark = pytest.mark.sweep


@pytest.mark.parametrize("indent", [None, 1])
def test_steps_do_not_change_the_result(indent):
    rand = random.Random(1)

    def text():
        return "".join(rand.choices(',"\\[]{}:é a', k=rand.randrange(6)))

    value = {"DataType": "String", "StringValue": '],"', "StringListValues": []}
    entries = [{"Id": text(), "MessageBody": text(), "MessageAttributes": {text(): value}} for _ in range(3000)]
    names = [text() for _ in range(30_000)]
    large = entries[0] | {"MessageAttributes": dict.fromkeys(map(str, range(4000)), value)}
    for kind, fields in (
        (shapes.TagQueueRequest, {"Tags": {f"{text()}{n}": text() for n in range(30_000)}}),
        (shapes.UntagQueueRequest, {"TagKeys": [*names, "," * 200_000, *names], "Unknown": names}),
        (
            shapes.ReceiveMessageRequest,
            {"AttributeNames": names, "MessageAttributeNames": None},
        ),
        (shapes.SendMessageBatchRequest, {"Entries": entries}),
        (shapes.SendMessageBatchRequest, {"Entries": [large, *entries, large, large]}),
    ):
        body = json.dumps({"QueueUrl": "jobs", **fields}, indent=indent).encode()
        assert run_at_once(json_parser.decode(body, kind)) == msgspec.json.decode(body, type=kind, strict=False)
        assert len(list(json_parser.decode(body, kind))) > 3


@pytest.mark.parametrize(
    "body", [b'{"TagKeys":[%b"a"]}', b'{"QueueUrl":"a","TagKeys":[%b1]}', b'{"QueueUrl":"a","TagKeys":[%b]}', b"[%b1]"]
)
def test_a_large_invalid_request_is_refused(body):
    with pytest.raises(msgspec.DecodeError):
        run_at_once(json_parser.decode(body % (b'"a",' * 50_000), shapes.UntagQueueRequest))
