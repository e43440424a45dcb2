"""A warning about a value changes no outcome, and is given once."""

import logging
from dataclasses import dataclass

import pydantic
import pytest

from raftq import Rejected, Worker
from raftq.testing import Recorder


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
        for orders in [[]] * 60 + [[7]]:
            decide.enqueue(orders).result()
    assert "Declined has the same JSON" in caplog.text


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


def test_a_step_gets_no_value_that_its_own_class_changes_again():
    worker, got = Worker(), []

    @worker.handler("quotes")
    def quote(_body: int):
        return {Price(1)}

    @worker.task
    def take_plain(prices):
        got.append(prices)

    @worker.task
    def take(prices: set[Price]):
        got.append(prices)

    with Recorder(run=worker):
        quote.enqueue(1, then=take_plain.with_result())
        with pytest.raises(Rejected, match=r"`result\[\]\.cents` would arrive with another value"):
            quote.enqueue(1, then=take.with_result())
    assert got == [[{"cents": 100}]]
