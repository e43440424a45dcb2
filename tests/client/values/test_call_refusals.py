"""Secrets in untyped fields, times in named zones and Django's forms are refused with their remedy."""

from dataclasses import dataclass
from datetime import UTC, time, timedelta, timezone
from typing import Annotated, Any
from uuid import UUID
from zoneinfo import ZoneInfo

import pydantic
import pytest
from django.http import QueryDict
from hypothesis import given, settings
from hypothesis import strategies as st

from raftq import Worker, checkpoint
from raftq.testing import Recorder

BERLIN = time(9, tzinfo=ZoneInfo("Europe/Berlin"))
PASSWORD = pydantic.SecretStr("hunter2")


class Source(pydantic.BaseModel):
    options: dict[str, Any]


class Login(pydantic.BaseModel):
    password: pydantic.SecretStr


@dataclass
class Alarm:
    at: time


class Reminder(pydantic.BaseModel):
    at: time
    note: str | None = None


def receivers(annotation):
    """Return a worker, a task and a handler that take this type, and the list of what they have got."""
    worker, got = Worker(retries=0), []

    def declare(decorator):
        def take(value):
            got.append(value)

        take.__annotations__["value"] = annotation
        return decorator(take)

    return worker, declare(worker.task(name="take")), declare(worker.handler("bodies")), got


PLACES = [
    lambda part: {"a": part, "id": UUID(int=7)},
    lambda part: {7: part},
    lambda part: [1, part],
    lambda part: (part,),
    lambda part: Source(options={"a": part}),
]


@pytest.mark.sweep
@settings(max_examples=15, deadline=None)
@given(
    secret=st.sampled_from([PASSWORD, pydantic.SecretBytes(b"hunter2"), Login(password=PASSWORD)]),
    places=st.lists(st.sampled_from(PLACES), max_size=3),
)
def test_a_secret_at_any_depth_of_an_untyped_field_reaches_nobody_as_asterisks(secret, places):
    for place in places:
        secret = place(secret)
    source = Source(options={"password": secret})
    worker, task, handler, got = receivers(Source)

    def load() -> Source:
        return source

    first = worker.task(name="first")(load)
    saving = worker.task(name="saving")(lambda: got.append(checkpoint("source", load)))
    with Recorder() as recorder:
        for receiver in task, handler:
            with pytest.raises(TypeError, match="options") as refusal:
                receiver.enqueue(source)
            assert "hunter2" not in str(refusal.value)
            first.using(then=receiver.with_result()).enqueue()
        saving.enqueue()
        recorder.work(worker, follow_failures=True)
    assert got == []


def test_the_refusal_of_a_secret_does_not_advise_an_annotation():
    with pytest.raises(TypeError, match=r"asterisks of a secret.*get_secret_value.*codec"):
        receivers(Source)[1].message(Source(options={"password": PASSWORD}))


def test_asterisks_that_were_no_secret_and_a_secret_that_its_serializer_reveals_arrive():
    class Revealing(Source):
        password: Annotated[pydantic.SecretStr, pydantic.PlainSerializer(pydantic.SecretStr.get_secret_value)]

    worker, _, handler, got = receivers(Revealing)
    with Recorder(run=worker):
        handler.enqueue(Revealing(options={"shown": "*" * 10, "id": UUID(int=7)}, password=PASSWORD))
    assert got == [Revealing(options={"shown": "*" * 10, "id": str(UUID(int=7))}, password=PASSWORD)]


def test_a_secret_in_a_result_for_the_caller_destroys_no_result():
    worker = Worker()

    @worker.task(result_seconds=60)
    def load() -> Source:
        return Source(options={"host": "db", "password": PASSWORD})

    with Recorder(run=worker):
        assert load.enqueue().result().options["host"] == "db"


@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (time, BERLIN),
        (set[time], {BERLIN}),
        (dict[time, int], {BERLIN: 1}),
        (Alarm, Alarm(BERLIN)),
        (Reminder, Reminder(at=BERLIN)),
    ],
)
def test_a_declared_time_in_a_named_zone_is_refused(annotation, value):
    for receiver in receivers(annotation)[1:3]:
        with pytest.raises(TypeError, match=r"the zone's name beside `replace\(tzinfo=None\)`"):
            receiver.message(value)


@pytest.mark.parametrize("value", [BERLIN, {"id": UUID(int=7), "at": [BERLIN]}, {BERLIN: 1}, {7: BERLIN}])
def test_an_untyped_time_in_a_named_zone_is_refused(value):
    with pytest.raises(TypeError, match="the zone's name"):
        receivers(Any)[1].message(value)


ZONES = [None, UTC, timezone(timedelta(hours=-3)), ZoneInfo("UTC"), ZoneInfo("Etc/GMT+5"), ZoneInfo("Asia/Tokyo")]


@pytest.mark.sweep
@settings(max_examples=25, deadline=None)
@given(st.times(timezones=st.sampled_from(ZONES)), st.sampled_from([time, Any]))
def test_a_time_is_refused_exactly_if_it_would_lose_its_zone(at, annotation):
    worker, task, _, got = receivers(annotation)
    with Recorder(run=worker):
        if at.tzinfo is ZONES[-1]:
            with pytest.raises(TypeError, match="zone"):
                task.enqueue(at)
        else:
            task.enqueue(at)
            assert [each.isoformat() for each in got] == [at.isoformat()]


def test_a_time_whose_serializer_keeps_its_zone_arrives():
    def read(value):
        return value if isinstance(value, time) else time(value[0], tzinfo=ZoneInfo(value[1]))

    write = pydantic.PlainSerializer(lambda at: [at.hour, at.tzinfo.key])
    opening = pydantic.create_model("Opening", at=Annotated[time, pydantic.BeforeValidator(read), write])
    worker, task, handler, got = receivers(opening)
    with Recorder(run=worker):
        task.enqueue(opening(at=BERLIN))
        handler.enqueue(opening(at=BERLIN))
    assert [each.at.tzinfo for each in got] == [BERLIN.tzinfo] * 2


@pytest.mark.parametrize("annotation", [Any, dict, dict[str, str], dict[str, list[str]], list[dict]])
def test_the_refusal_of_a_query_dict_names_both_conversions(annotation):
    form = query_dict("size", "s", "m")
    with pytest.raises(TypeError, match=r"a QueryDict .* `data.dict\(\)` .* `dict\(data.lists\(\)\)`"):
        receivers(annotation)[1].message([form] if annotation == list[dict] else form)


def test_both_conversions_of_a_query_dict_arrive():
    form = query_dict("size", "s", "m")
    worker, task, _, got = receivers(Any)
    with Recorder(run=worker):
        task.enqueue(form.dict())
        task.enqueue(dict(form.lists()))
    assert got == [{"size": "m"}, {"size": ["s", "m"]}]


def query_dict(key, *values):
    """Parsing a query would need Django's settings."""
    form = QueryDict.__new__(QueryDict)
    form.encoding = "utf-8"
    form.setlist(key, list(values))
    return form
