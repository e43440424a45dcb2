"""A warning about a value changes no outcome, is given once, and costs little."""

import logging
from dataclasses import dataclass

import pydantic
import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftq import Worker
from raftq.client.log import Log
from raftq.client.values.guards import SAMPLE_INTERVAL, OnlyRefusals, ValueWouldChange, advice
from raftq.testing import Recorder


class Lines(Log):
    def __init__(self):
        super().__init__("raftq.worker")
        self.texts = []

    def warning(self, _format, text):
        self.texts.append(text)


@pytest.mark.sweep
@given(st.lists(st.tuples(st.sampled_from("ab"), st.sampled_from([0, 1, 2, 0.0, 1.0, 2.0])), max_size=SAMPLE_INTERVAL))
def test_advice_never_raises_and_warns_once_for_each_task_and_class(values):
    log = Lines()

    @advice(log)
    def search(task, value):
        return f"{task} {type(value).__name__}" if 2 / value == 1 else None

    for task, value in values:
        search(task, value)
    assert sorted(log.texts) == sorted({f"{task} {type(value).__name__}" for task, value in values if value == 2})


@pytest.mark.parametrize(("is_costly", "searches"), [(True, SAMPLE_INTERVAL + 9), (False, 10 * SAMPLE_INTERVAL)])
def test_a_costly_search_sees_the_first_values_and_then_a_sample(is_costly, searches):
    seen = []
    search = advice(Lines(), is_costly=is_costly)(lambda _task, value: seen.append(value))
    for value in range(10 * SAMPLE_INTERVAL):
        search("task", value)
    assert len(seen) == searches


class Approved(pydantic.BaseModel):
    order: int


class Declined(pydantic.BaseModel):
    order: int


@pytest.mark.sweep
def test_a_rare_result_gets_its_warning(caplog):
    worker = Worker()

    @worker.task(result_seconds=60)
    def decide(orders: list[int]) -> list[Approved | Declined]:
        return [Approved(order=order) for order in orders]

    with Recorder(run=worker):
        for orders in [[]] * (SAMPLE_INTERVAL + 1) + [[7]]:
            decide.enqueue(orders).result()
    assert "Declined has the same JSON" in caplog.text


def test_only_a_refusal_leaves_a_check():
    with OnlyRefusals():
        raise ValueError("from a validator")
    with pytest.raises(ValueWouldChange), OnlyRefusals():
        raise ValueWouldChange


class Patch(pydantic.BaseModel):
    name: str | None = None


def test_a_filter_that_raises_for_a_warning_changes_no_outcome(monkeypatch):
    worker, got = Worker(), []

    @worker.task
    def give():
        return Patch()

    @worker.task
    def take(patch):
        got.append(patch)

    monkeypatch.setattr(logging.getLogger("raftq.worker"), "filters", [lambda record: record.request_id])
    with Recorder(run=worker):
        give.using(then=take.with_result()).enqueue()
    assert got == [{"name": None}]


@dataclass(frozen=True)
class Price:
    cents: int

    def __post_init__(self):
        object.__setattr__(self, "cents", 100 * self.cents)


def test_a_change_that_a_handler_may_pass_on_is_a_warning(caplog):
    worker, got = Worker(), []

    @worker.handler("quotes")
    def quote(_body: int):
        return {Price(1)}

    @worker.task
    def take(prices):
        got.append(prices)

    with Recorder(run=worker):
        quote.enqueue(1, then=take.with_result())
    assert got == [[{"cents": 100}]]
    assert "`$.cents` of Price" in caplog.text
