"""A task keeps all its parts on the way through a queue, and shows its name to operators."""

import math
import random
import zlib
from datetime import UTC, datetime, timedelta
from decimal import Decimal

import pytest
from kombu import Message

from raftq import NewMessage
from raftq.celery import envelope, large_replies
from tests.celery.helpers import packed

PROTOCOL_1 = {"correlation_id": "1", "reply_to": "2"}


@pytest.mark.parametrize("body", ['"é"', '"é"'.encode()])
@pytest.mark.parametrize("value", [None, [Decimal("1.5")], [math.inf]])
def test_a_message_keeps_all_its_parts_except_for_properties_that_are_no_json(body, value):
    message = packed(body, "shop", "order.new", {"known": value, "unknown": object()}, task="job", other=value)
    assert message.attributes == {"task": "job", "routing_key": "order.new"}
    assert envelope.unpack(message.body) == {
        "body": '"é"'.encode(),
        "headers": {"task": "job", "other": value},
        "content_type": "application/json",
        "content_encoding": "utf-8",
        "properties": {"known": value},
        "delivery_info": {"exchange": "shop", "routing_key": "order.new", "redelivered": False},
    }


def test_the_envelope_also_has_the_nearest_standard_json():
    body = packed(values=[1.5, math.nan, {"\udce9": "\udce9"}], price=Decimal(2)).body
    del body["exact"]
    assert body["headers"]["price"] == {"__type__": "decimal", "__value__": "2"}
    assert envelope.unpack(body)["headers"] == {"values": [1.5, None, {"\\udce9": "\\udce9"}], "price": 2}


@pytest.mark.parametrize(
    ("body", "properties", "headers", "attributes"),
    [
        ('{"task": "job"}', PROTOCOL_1, {}, {"task": "job"}),
        (zlib.compress(b'{"task": "job"}'), PROTOCOL_1, {"compression": "application/x-gzip"}, {"task": "job"}),
        ('{"task": "an argument"}', PROTOCOL_1, {"task": "job"}, {"task": "job"}),
        ('{"task": "of another program"}', {"reply_to": "2"}, {}, {}),
        ("no JSON", PROTOCOL_1, {}, {}),
    ],
)
def test_only_a_task_gets_the_attribute_with_its_name(body, properties, headers, attributes):
    assert packed(body, properties=properties, **headers).attributes == attributes


def test_a_distant_task_waits_in_the_cluster_for_as_long_as_nodes_allow():
    eta = datetime.now(UTC) + timedelta(days=3000)
    message = packed(eta=eta.isoformat())
    assert timedelta(days=300) < message.eta - datetime.now(UTC) < timedelta(days=365)
    assert envelope.unpack(message.body)["headers"]["eta"] == eta.isoformat()


def test_a_large_body_is_compressed_only_if_that_makes_it_smaller():
    compressed = packed("x" * 2**20, task="job").body
    assert len(compressed["body"]) < 10_000
    message = Message(**envelope.unpack(compressed))
    assert (message.body, message.headers["task"]) == (b"x" * 2**20, "job")
    noise = packed(random.Random(1).randbytes(2**20))
    assert noise.body["headers"] == {}
    assert "task_compression" not in envelope.size_advice(noise)


def test_compression_is_advised_only_for_a_task_without_it():
    assert "task_compression" in envelope.size_advice(packed())
    assert "task_compression" not in envelope.size_advice(packed(compression="application/x-gzip"))


def test_a_reply_whose_parts_come_too_late_or_out_of_order_is_dropped(monkeypatch):
    first, *others = (part.body for part in large_replies.split(NewMessage(body=["x" * 2**20]), "reply"))
    assembler = large_replies.Assembler()
    assert not any(map(assembler.add, [*others, first]))
    monkeypatch.setattr(large_replies, "_INCOMPLETE_SECONDS", 0)
    assert not any(map(assembler.add, [first, *others]))
