"""A job may wait in a queue for years, and other languages write these messages too. Never change them."""

import json
from dataclasses import dataclass
from datetime import datetime, timedelta
from decimal import Decimal
from uuid import UUID

from raftq import Client, Worker
from raftq.testing import Recorder
from tests.docs import blocks


@dataclass
class Line:
    price: Decimal


@Worker().task(name="shop.bill")
def bill(order: UUID, *lines: Line, at: datetime, grace: timedelta, logo: bytes, **notes):
    return (order, *lines), {"at": at, "grace": grace, "logo": logo, **notes}


ARGS = UUID(int=7), Line(Decimal("9.90"))
KWARGS = {"at": datetime.fromisoformat("2027-01-02T03:04+01:00"), "grace": timedelta(1), "logo": b"\xff", "note": 1}

BODY = {
    "order": "00000000-0000-0000-0000-000000000007",
    "lines": [{"price": "9.90"}],
    "at": "2027-01-02T03:04:00+01:00",
    "grace": "P1D",
    "logo": "/w==",
    "note": 1,
}
ATTRIBUTES = {"kind": "shop.bill", "raftq_kind_for": "raftq.tasks", "raftq_converted": "at grace lines logo order"}


def test_a_call_becomes_the_released_message():
    message = bill.using(dedup_id=7).message(*ARGS, **KWARGS)
    assert (message.queue, message.dedup_id) == ("raftq.tasks", "shop.bill:7")
    assert (message.body, message.attributes) == (BODY, ATTRIBUTES)


def test_the_released_message_becomes_its_call():
    with Recorder() as recorder, Client() as client:
        client.queue("raftq.tasks").enqueue(BODY, attributes=ATTRIBUTES)
        assert recorder.messages[0].run(bill) == (ARGS, KWARGS)


@Worker().task(name="shop.record")
def record(event, user):
    return event, user


AT = KWARGS["at"]
EVENT = {
    "ids": [7, UUID(int=7)],
    "total": Decimal("9.90"),
    "at": AT,
    "day": AT.date(),
    "hour": AT.time(),
    "logo": b"\xff",
}
NOTED_BODY = {
    "event": {
        "ids": [7, "00000000-0000-0000-0000-000000000007"],
        "total": "9.90",
        "at": "2027-01-02T03:04:00+01:00",
        "day": "2027-01-02",
        "hour": "03:04:00",
        "logo": "/w==",
    },
    "user": 1,
    "raftq-types": {
        "event": {
            "ids": {"1": "uuid"},
            "total": "decimal",
            "at": "datetime",
            "day": "date",
            "hour": "time",
            "logo": "bytes",
        }
    },
}
NOTED_ATTRIBUTES = {"kind": "shop.record", "raftq_kind_for": "raftq.tasks", "raftq_converted": "raftq-types"}


def test_a_call_without_annotations_becomes_the_released_message():
    message = record.message(EVENT, 1)
    assert (message.body, message.attributes) == (NOTED_BODY, NOTED_ATTRIBUTES)


def test_the_released_message_with_types_becomes_its_call():
    with Recorder() as recorder, Client() as client:
        client.queue("raftq.tasks").enqueue(NOTED_BODY, attributes=NOTED_ATTRIBUTES)
        assert repr(recorder.messages[0].run(record)) == repr((EVENT, 1))


def test_described_keys_have_their_released_form():
    event = {7: {UUID(int=7): Decimal("9.90")}, 8: {AT.date(): 1}, 9: [{AT: 1}, {AT.time(): 1}, {Decimal("1.0"): 1}]}
    notes = {
        "7": ["uuid", {"00000000-0000-0000-0000-000000000007": "decimal"}],
        "8": ["date", {}],
        "9": {"0": ["datetime", {}], "1": ["time", {}], "2": ["decimal", {}]},
    }
    message = record.message(event, 1)
    assert (message.body["raftq-types"], message.attributes) == ({"event": ["int", notes]}, NOTED_ATTRIBUTES)


def test_the_model_in_the_reference_carries_binary_data():
    [block, _] = blocks.of(blocks.ROOT / "docs/reference/values.md")
    names = {"__name__": __name__}
    exec(block.text, names)  # noqa: S102 - the example of the manual
    image = names["Image"](data=b"\x89PNG\xfb\xff\xfe")
    worker = Worker()

    @worker.task(name="copy", result_seconds=60)
    def copy(original: type(image)) -> type(image):
        return original

    with Recorder(run=worker):
        assert copy.enqueue(image).result() == image


def test_the_message_in_the_reference_is_that_of_its_call():
    [_, block] = blocks.of(blocks.ROOT / "docs/reference/values.md")
    untyped_bill = Worker().task(name="shop.bill")(lambda order: order)
    message = untyped_bill.message(order={"total": Decimal("9.90"), "ids": [7, UUID(int=1)]})
    assert json.loads(block.text) == {"attributes": message.attributes, "body": message.body}
