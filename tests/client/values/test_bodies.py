"""A body arrives as it was handed over: with its offsets, its unset fields and its bytes."""

from collections.abc import Iterable
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta, timezone
from functools import partial
from typing import Any, Literal

import msgspec
import pydantic
import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftq import Client, NewMessage, NextMessage, Worker
from raftq.client.encoding.body_encoding import encode
from raftq.client.producing.direct_enqueue import _encode_plain
from raftq.testing import Recorder

OFFSETS = st.integers(-12 * 60, 14 * 60).map(lambda minutes: timezone(timedelta(minutes=minutes)))


def handler_for(kind):
    """Return a handler, its worker, and the list of the bodies that it gets."""
    worker, got = Worker(), []

    @worker.handler("bodies")
    def take(body: kind):
        got.append(body)

    return take, worker, got


def delivered(kind, body):
    take, worker, got = handler_for(kind)
    with Recorder(run=worker):
        take.enqueue(body)
    return got[0]


@pytest.mark.sweep
@pytest.mark.parametrize("write", [encode, _encode_plain], ids=["in a request", "alone"])
@given(st.datetimes(timezones=OFFSETS) | st.just(datetime(2027, 1, 4, tzinfo=UTC)))
def test_a_datetime_keeps_its_offset_in_a_body_and_in_a_next_step(write, time):
    message = NewMessage(body={"at": time}, then=[NextMessage(queue="next", body=[time])])
    sent = msgspec.msgpack.decode(write(message))

    for text in sent["body"]["at"], sent["then"][0]["body"][0]:
        assert datetime.fromisoformat(text).isoformat() == time.isoformat()


def test_a_handler_gets_a_datetime_on_its_own_date():
    time = datetime.fromisoformat("2026-12-31T22:00:00-05:00")
    assert delivered(list[datetime], [time])[0].isoformat() == time.isoformat()


@pytest.mark.parametrize("write", [encode, _encode_plain], ids=["in a request", "alone"])
@pytest.mark.parametrize("body", [b"\xd6\xff\x00\x00\x00\x01", {"data": b"\xc7\x0c\xff", "number": 0xD7FF}])
def test_data_that_looks_like_a_timestamp_is_unchanged(write, body):
    assert bytes(write(NewMessage(body=body))) == msgspec.msgpack.encode(NewMessage(body=body))


def test_a_message_keeps_the_value_of_a_reused_buffer():
    take, worker, got = handler_for(dict[str, bytes])
    buffer = bytearray(b"a")
    message = take.message({"data": buffer})
    buffer[:] = b"b"

    with Recorder(run=worker):
        take.enqueue_many([message])
    assert got == [{"data": b"a"}]


class Patch(pydantic.BaseModel):
    name: str | None = None
    email: str | None = None
    _state: object = pydantic.PrivateAttr(default_factory=object)


class Reply(pydantic.BaseModel):
    tenant: str = "public"
    email: str | None = None


class WithAddress(pydantic.BaseModel):
    name: str | None = None
    email: str | None = "unknown@example.com"


class Card(pydantic.BaseModel):
    kind: Literal["card"] = "card"
    number: str | None = None


class Cash(pydantic.BaseModel):
    kind: Literal["cash"] = "cash"


@pytest.mark.sweep
@pytest.mark.parametrize("fields", [{}, {"name": "a"}, {"email": None}, {"name": None, "email": "a@example.com"}])
def test_a_partial_update_has_only_the_fields_that_were_set(fields):
    assert delivered(Patch, Patch(**fields)).model_dump(exclude_unset=True) == fields
    assert delivered(tuple[Patch], (Patch(**fields),))[0].model_dump(exclude_unset=True) == fields


def test_a_partial_update_with_an_iterator_has_only_the_fields_that_were_set():
    class Tagging(Patch):
        tags: Iterable[str]

    assert delivered(Tagging, Tagging(name="a", tags=["new"])).model_fields_set == {"name", "tags"}


def test_a_reader_that_would_not_restore_an_unset_field_gets_it():
    assert delivered(dict, Patch()) == delivered(Any, Patch()) == {"name": None, "email": None}
    assert delivered(WithAddress, Patch()).email is None
    assert delivered(Cash | Card, Card()) == Card()

    with Recorder() as recorder:
        Client().queue("bodies").enqueue(Patch())
    assert recorder.enqueued("bodies")[0].body == {"name": None, "email": None}


def test_a_middleware_finds_each_default_but_none_in_the_body():
    take, _, _ = handler_for(Reply)
    assert take.message(Reply()).body == {"tenant": "public"}


def test_a_next_step_that_takes_a_dict_gets_each_field_of_a_model_whose_fields_are_all_optional():
    take, worker, got = handler_for(dict)

    @worker.task
    def extract() -> Patch:
        return Patch(name="a")

    with Recorder(run=worker):
        extract.using(then=take.with_result()).enqueue()
    assert got == [{"name": "a", "email": None}]


@dataclass
class Version:
    text: str
    extra: Any = None


def test_bytes_are_refused_where_they_would_become_base64_for_a_str():
    with pytest.raises(TypeError, match=r"`body.text` .* base64"):
        delivered(Version, Version(b"abc"))

    assert delivered(str, b"abc") == "abc"
    assert delivered(Version, Version("abc", extra=b"abc")) == Version("abc", extra="YWJj")


@pytest.mark.parametrize(
    ("kind", "body"),
    [
        (list[str], [b"abc"]),
        (dict[str, str | None], {"a": b"abc"}),
        (dict[str, int], {b"abc": 1}),
        (list[str], (b"abc",)),
        (set[str], {b"abc"}),
    ],
)
def test_bytes_in_a_container_of_text_are_refused(kind, body):
    with pytest.raises(TypeError, match="base64"):
        delivered(kind, body)


@pytest.mark.parametrize("kind", [dict, dict[str, Any]])
def test_bytes_in_an_untyped_container_arrive_as_base64(kind):
    assert delivered(kind, {"a": [b"abc", (1, "Č")], "b": {1: 2}}) == {"a": ["YWJj", [1, "Č"]], "b": {"1": 2}}


def test_a_body_without_an_encoding_is_refused_before_the_program_can_change_it():
    @Worker().handler("jobs")
    def take(body: dict): ...

    with pytest.raises(TypeError, match="a body cannot contain object"):
        take.message({"a": object()})


@pytest.mark.parametrize("build", [NewMessage, partial(NextMessage, queue="next")], ids=["new", "next"])
@pytest.mark.parametrize("extra", [None, Cash()], ids=["plain", "with a model"])
def test_a_message_by_name_keeps_the_value_of_a_reused_dict(build, extra):
    body, messages = {"numbers": [], "extra": extra}, []
    for number in range(3):
        body["numbers"][:] = [number]
        messages.append(build(body=body))

    assert [sent["body"]["numbers"] for sent in msgspec.msgpack.decode(encode(messages))] == [[0], [1], [2]]


def test_the_body_of_a_message_by_name_can_be_completed_through_the_message():
    of_dict, of_record = NewMessage(body={}), NewMessage(body=Version("a"))
    of_dict.body["extra"] = of_record.body.extra = 7

    assert [sent["body"]["extra"] for sent in msgspec.msgpack.decode(encode([of_dict, of_record]))] == [7, 7]


def senders():
    worker = Worker()

    @worker.handler("bodies")
    def handler(body: list):
        pass

    @worker.task(queue="calls")
    def task(body: list):
        pass

    return handler, task


def test_a_message_of_a_handler_or_a_task_keeps_the_value_of_a_reused_list():
    body = [{"numbers": [1]}]
    of_handler, of_task = (sender.message(body) for sender in senders())
    body[0]["numbers"].append(2)

    assert of_handler.body == of_task.body["body"] == [{"numbers": [1]}]


@pytest.mark.sweep
@pytest.mark.parametrize("road", ["eta", "handler", "task", "then", "handler many", "task many"])
def test_no_enqueue_copies_its_body_more_often_than_a_plain_one(road, monkeypatch):
    handler, task = senders()
    body, copies, to_builtins = [{"marked": 1}], [], msgspec.to_builtins
    queue = Client().queue("bodies")
    send = {
        "eta": lambda: queue.enqueue(body, eta=datetime.now(UTC)),
        "handler": lambda: handler.enqueue(body),
        "task": lambda: task.enqueue(body),
        "then": lambda: queue.enqueue(1, then=handler.message(body)),
        "handler many": lambda: handler.enqueue_many([body]),
        "task many": lambda: task.enqueue_many([task.message(body)]),
    }[road]

    def counting(value, **options):
        copies.append(value in (body, {"body": body}))
        return to_builtins(value, **options)

    monkeypatch.setattr(msgspec, "to_builtins", counting)
    with Recorder():
        queue.enqueue(body)  # the recorder makes a copy too
        of_plain_enqueue = sum(copies)
        copies.clear()
        send()
    assert sum(copies) == of_plain_enqueue > 0
