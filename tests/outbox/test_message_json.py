"""The outbox refuses what no node would take, and keeps all others as they were given."""

from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from typing import Any

import pytest

from raftq import NextMessage, Worker
from raftq.client.encoding import tracing
from raftq.outbox.message_json import build_message, from_json, to_json

worker = Worker()


@dataclass
class Charge:
    order: int


@worker.handler("charges")
def charge(given: Charge) -> int:
    return given.order


@worker.handler("mails")
async def thank(text: str) -> None: ...


@pytest.mark.parametrize(
    "body",
    [
        "Grüße\0 \u2028 \U0001f600",
        b"\x00\xff",
        "",
        b"",
        None,
        [1, 2.5, {"a": None}],
        {"1": 2**70},
        2**64,
        -(2**64),
        True,
    ],
)
def test_a_body_is_kept(body: Any) -> None:
    queue, message = build_message("jobs", body, {})
    found = from_json(to_json(message), 0)
    assert (queue, found.body, type(found.body)) == ("jobs", body, type(body))


def test_all_options_are_kept() -> None:
    then = charge.message(Charge(8), group="ada", delay_seconds=60, then=thank.with_result())
    binary = NextMessage(queue="pictures", body=b"\xff")
    options: dict[str, Any] = {
        "attributes": {"shop": "berlin", "count": 3},
        "group": "ada",
        "priority": 7,
        "delay_seconds": 90,
        "expires_seconds": 120,
        "dedup_id": "order-7",
        "dedup_until": "done",
        "then": [then, binary],
    }
    queue, message = build_message(charge, Charge(7), options)
    found = from_json(to_json(message), 0)
    assert queue == "charges"
    assert {name: getattr(found, name) for name in options if name != "then"} == {
        name: value for name, value in options.items() if name != "then"
    }
    [first, second] = found.then  # type: ignore[misc]
    assert (first.queue, first.body, first.group, first.delay_seconds) == ("charges", {"order": 8}, "ada", 60)
    assert [(one.queue, one.takes_result) for one in first.then] == [("mails", True)]
    assert (second.queue, second.body) == ("pictures", b"\xff")


def test_times_count_from_the_call() -> None:
    eta = datetime.now(UTC) + timedelta(seconds=100)
    _, message = build_message("jobs", 1, {"eta": eta, "expires_seconds": 50})
    text = to_json(message)
    later = from_json(text, 40)
    assert later.delay_seconds == pytest.approx(60, abs=5)
    assert later.expires_seconds == 10
    much_later = from_json(text, 1000)
    assert (much_later.delay_seconds, much_later.expires_seconds) == (0.002, 0.001)  # it is never ready


def test_the_trace_of_the_program_is_kept() -> None:
    trace = {"traceparent": "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01"}
    with tracing.continue_trace(trace):
        text = to_json(build_message(thank, "hello", {})[1])
    assert from_json(text, 0).attributes == trace


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("to", "body", "options", "error"),
    [
        (charge, Charge(None), {}, "charge takes Charge, and this body does not fit"),  # type: ignore[arg-type]
        (charge, Charge(1), {"countdown": 5}, "write delay_seconds=5"),
        ("jobs", 1, {"countdown": 5}, r"outbox.enqueue\(\) has no countdown: write delay_seconds=5"),
        ("jobs", 1, {"batch": "import"}, "cannot be part of a batch"),
        ("no queue", 1, {}, "is not a valid name"),
        (print, 1, {}, "takes a handler of a Worker, or the name of a queue"),
        ("jobs", object(), {}, "a body cannot contain object"),
        ("jobs", float("nan"), {}, "not JSON compliant"),
        ("jobs", "\ud800", {}, "surrogates not allowed"),
        ("jobs", 1, {"priority": 10}, "priority must be an integer from 0 to 9, not 10"),
        ("jobs", 1, {"then": [NextMessage(queue="a", priority=-1)]}, r"then\[0\]\.priority must be an integer"),
        ("jobs", 1, {"priority": "high"}, "priority must be an integer from 0 to 9, not 'high'"),
        ("jobs", 1, {"delay_seconds": -1}, "delay_seconds must be a number of seconds, 0 or more"),
        ("jobs", 1, {"eta": datetime(9000, 1, 1, tzinfo=UTC)}, "eta is too far ahead"),
        ("jobs", 1, {"eta": datetime(2030, 1, 1)}, "no time zone"),
        ("jobs", 1, {"group": "é" * 65}, "group must have 1 to 128 bytes, not 130"),
        ("jobs", 1, {"dedup_id": ""}, "dedup_id must have 1 to 128 bytes, not 0"),
        ("jobs", 1, {"dedup_until": "done"}, "dedup_until says how long a dedup_id counts"),
        ("jobs", 1, {"attributes": {"a": "x" * 9000}}, "attributes may have 64 keys and 8,192 bytes"),
        ("jobs", 1, {"attributes": {"a": Decimal(1)}, "then": []}, None),
        ("jobs", 1, {"attributes": {"a": [1]}}, "attributes"),
        ("jobs", 1, {"attributes": {"a": 2**64}}, "'a' does not fit in 64 bits"),
        ("jobs", 1, {"then": [NextMessage(queue="a b")]}, "'a b' is not a valid name"),
        ("jobs", 1, {"then": [NextMessage(queue="a", dedup_id="1")]}, r"then\[0\]\.dedup_id: leave it out"),
        ("jobs", 1, {"then": [NextMessage(queue="a")] * 11}, "then may have 10 messages, not 11"),
    ],
)
def test_a_wrong_message_is_refused_where_it_is_made(to: Any, body: Any, options: Any, error: str | None) -> None:
    if error is None:
        to_json(build_message(to, body, options)[1])
        return
    with pytest.raises((TypeError, ValueError), match=error):
        to_json(build_message(to, body, options)[1])


def test_a_body_that_is_nested_too_deeply_is_refused() -> None:
    body: Any = 1
    for _ in range(65):
        body = [body]
    with pytest.raises(ValueError, match="nested more than 64 deep"):
        to_json(build_message("jobs", body, {})[1])
