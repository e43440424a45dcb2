"""JSON leaves out an attrs field whose name begins with an underscore, so a value that would lose one is refused."""

import threading
from dataclasses import dataclass
from typing import NamedTuple

import attrs
import pytest

from raftq import Client, Rejected, Worker, checkpoint
from raftq.testing import Recorder


@attrs.define
class Payment:
    id: int
    _cents: int = 0


@attrs.define
class Invoice:
    payments: list[Payment]


@attrs.define
class Response:
    id: int
    _parsed: int = attrs.field(default=0, init=False)
    _reads: int = attrs.field(default=0, eq=False)
    _lock: object = attrs.field(factory=threading.Lock)


def used_response():
    response = Response(1, reads=2)
    response._parsed = 3
    return response


KEPT = [(Payment, Payment(1)), (Payment, {"id": 1, "_cents": 5}), (Response, used_response())]
LOST = [
    (Payment, Payment(1, cents=500)),
    (Payment | None, Payment(1, cents=500)),
    (dict[str, Payment], {"a": Payment(1, cents=500)}),
    (Invoice, Invoice([Payment(1), Payment(2, cents=500)])),
]


def handler_of(kind):
    @Worker().handler("payments")
    def pay(body: kind): ...

    return pay


def run_checkpoint(kind, value):
    """Return the id that a job gets from its checkpoint."""
    worker, ids = Worker(), []

    def charge() -> kind:
        return value

    @worker.task
    def job():
        ids.append(checkpoint("charge", charge).id)

    with Recorder(run=worker):
        job.enqueue()
    return ids


@pytest.mark.parametrize(("kind", "value"), KEPT)
def test_guard_a_body_may_have_private_state_and_defaults(kind, value):
    assert handler_of(kind).message(value).body["id"] == 1


@pytest.mark.parametrize(("kind", "value"), KEPT)
def test_guard_a_checkpoint_may_have_private_state_and_defaults(kind, value):
    assert run_checkpoint(kind, value) == [1]


@pytest.mark.parametrize(("kind", "value"), LOST)
def test_a_body_that_would_lose_a_field_is_refused(kind, value):
    with pytest.raises(TypeError, match=r"_cents` would arrive with another value .* leaves it out of the JSON"):
        handler_of(kind).message(value)


@pytest.mark.sweep
@pytest.mark.parametrize(("kind", "value"), LOST)
def test_a_checkpoint_that_would_lose_a_field_is_refused(kind, value):
    with pytest.raises(
        Rejected, match=r"cannot be saved: .*_cents` would arrive with another value .* leaves it out of the JSON"
    ):
        run_checkpoint(kind, value)


def run_chain(kind, value, producer):
    """Return what the next step gets. producer: how the first step is declared."""
    worker, received = Worker(), []

    def charge():
        return value

    if producer != "task without an annotation":
        charge.__annotations__["return"] = kind

    @worker.task
    def ship(payment: kind):
        received.append(payment)

    with Recorder() as recorder:
        if producer == "handler":
            worker.handler("charges")(charge).enqueue(then=ship.with_result())
        else:
            worker.task(charge).using(then=ship.with_result()).enqueue()
        recorder.work(worker)
    return received


PRODUCERS = ["task", "task without an annotation", "handler"]


@pytest.mark.sweep
@pytest.mark.parametrize("producer", PRODUCERS)
@pytest.mark.parametrize(("kind", "value"), KEPT)
def test_guard_a_result_for_a_next_step_may_have_private_state_and_defaults(kind, value, producer):
    assert [payment.id for payment in run_chain(kind, value, producer)] == [1]


@pytest.mark.sweep
@pytest.mark.parametrize("producer", PRODUCERS)
@pytest.mark.parametrize(("kind", "value"), LOST)
def test_no_next_step_runs_with_a_result_that_has_lost_a_field(kind, value, producer):
    with pytest.raises(
        Rejected, match=r"cannot be stored: .*_cents` would arrive with another value .* leaves it out of the JSON"
    ):
        run_chain(kind, value, producer)


class Receipt(NamedTuple):
    payment: Payment


@pytest.mark.parametrize("container", [list, tuple, Receipt._make])
def test_a_lost_field_is_found_in_any_container(container):
    with pytest.raises(
        Rejected, match=r"cannot be stored: .*_cents` would arrive with another value .* leaves it out of the JSON"
    ):
        run_chain(list[Payment], container([Payment(1, cents=500)]), "task without an annotation")


@attrs.define
class Cache:
    _hits: int = attrs.field(default=0, eq=False)


@dataclass
class Page:
    cache: Cache


@pytest.mark.parametrize("producer", PRODUCERS)
def test_the_advised_option_also_works_within_a_dataclass(producer):
    assert run_chain(Page, Page(Cache(hits=2)), producer) == [Page(Cache())]


def test_guard_a_caller_and_a_batch_still_get_the_other_fields():
    worker = Worker()

    @worker.task(result_seconds=60)
    def charge() -> Payment:
        return Payment(1, cents=500)

    with Recorder() as recorder, Client() as client:
        job = charge.enqueue()
        with client.batch("charges") as batch:
            charge.using(batch=batch).enqueue()
        recorder.work(worker)

        assert job.result().id == 1
        assert batch.results() == [{"id": 1}]
