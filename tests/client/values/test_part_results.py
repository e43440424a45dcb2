"""A batch takes any result of its parts. A part's own next step gets the checks of any other next step."""

import attrs
import pydantic
import pytest

from raftq import Client, Rejected, Worker
from raftq.testing import Recorder
from raftq.worker.arguments.kind_routing import UnknownKind
from tests.worker.memory_worker import drain, with_memory_node


@attrs.define
class Payment:
    _cents: int = 0


class Login(pydantic.BaseModel):
    password: pydantic.SecretStr


class Order(pydantic.BaseModel):
    cents: int = pydantic.Field(0, exclude=True)


LOSSY = [Payment(cents=5), Login(password="secret"), Order(cents=5)]
#: The steps that do not get the part's result, and whether they run.
OTHER_STEPS = {
    "none": (lambda take: (), False),
    "with its own body": (lambda take: take.message(None), True),
    "after a failure": (lambda take: take.using(when="failed").with_result(), False),
}


def steps(worker, value):
    received = []

    @worker.task
    def give(index: int) -> type(value):
        return value

    @worker.task
    def take(result: type(value) | None):
        received.append(result)

    return give, take, received


@pytest.mark.sweep
@pytest.mark.parametrize("result_seconds", [0, 60])
@pytest.mark.parametrize("value", LOSSY)
@with_memory_node
async def test_only_the_part_whose_next_step_would_lose_a_value_is_refused(client, value, result_seconds):
    worker = Worker(client)
    give, take, received = steps(worker, value)
    thens = [(), take.with_result(), *(then(take) for then, _ in OTHER_STEPS.values())]
    async with client.batch("all", result_seconds=result_seconds) as batch:
        await give.aenqueue_many([give.using(batch=batch, then=then).message(at) for at, then in enumerate(thens)])
    await drain(worker)

    [letter] = (await client.peek(f"{give.message(0).queue}.dead")).messages
    assert letter.body == {"index": 1}
    assert "cannot be stored" in letter.dead_letter.reason
    assert received == [None]


@with_memory_node
async def test_guard_the_next_step_of_a_part_gets_an_intact_result(client):
    worker = Worker(client)
    give, take, received = steps(worker, Order())
    async with client.batch("all") as batch:
        await give.using(batch=batch, then=take.with_result()).aenqueue(0)
    await drain(worker)

    assert received == [Order()]


@pytest.mark.sweep
@pytest.mark.parametrize("value", LOSSY)
def test_a_recorder_refuses_a_result_that_the_next_step_of_a_part_would_lose(value):
    worker = Worker()
    give, take, received = steps(worker, value)
    with Recorder() as recorder:
        with Client().batch("all") as batch:
            give.using(batch=batch, then=take.with_result()).enqueue(0)
        with pytest.raises(Rejected, match="cannot be stored"):
            recorder.work(worker)

    assert received == []


@pytest.mark.sweep
@pytest.mark.parametrize(("then", "runs"), OTHER_STEPS.values(), ids=OTHER_STEPS)
@pytest.mark.parametrize("value", LOSSY)
def test_guard_a_recorder_takes_a_result_that_only_a_batch_reads(value, then, runs):
    worker = Worker()
    give, take, received = steps(worker, value)
    with Recorder() as recorder:
        with Client().batch("all") as batch:
            give.using(batch=batch, then=then(take)).enqueue(0)
        recorder.work(worker)

        assert len(batch.results()) == 1
    assert received == [None] * runs


class User(pydantic.BaseModel):
    id: int
    password_hash: str = pydantic.Field(exclude=True)


@attrs.define
class Receipt:
    id: int
    _token: str


@pytest.mark.parametrize("value", [User(id=7, password_hash="x"), Receipt(7, token="x")])
def test_only_a_next_step_that_does_not_require_a_left_out_field_runs(value):
    worker = Worker()
    give, take, received = steps(worker, value)

    @worker.task
    def show(result: dict):
        received.append(result)

    with Recorder() as recorder:
        give.using(then=show.with_result()).enqueue(0)
        recorder.work(worker)

        give.using(then=take.with_result()).enqueue(0)
        with pytest.raises(UnknownKind, match=r"missing field `(password_hash|_token)`"):
            recorder.work(worker)

    assert received == [{"id": 7}]
