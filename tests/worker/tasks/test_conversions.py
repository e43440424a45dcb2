"""A job's arguments are converted once, and no call sees what another has changed."""

from typing import Annotated

import pydantic
import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftq import Worker, current_async_delivery
from raftq.client.values.changes import are_identical, first_change
from raftq.client.values.writing import to_plain
from tests.worker.memory_worker import drain, with_memory_node


@with_memory_node
async def test_a_worker_runs_a_validator_once_for_each_job(client):
    worker, validated = Worker(client), []

    @worker.task
    async def send(user: Annotated[int, pydantic.AfterValidator(lambda user: validated.append(user) or user)]):
        pass

    await send.aenqueue(7)
    validated.clear()
    await drain(worker)
    assert validated == [7]


@pytest.mark.parametrize("has_middleware", [False, True])
@with_memory_node
async def test_no_retry_second_message_or_second_call_gets_a_changed_argument(client, has_middleware):
    worker, seen = Worker(client, backoff_seconds=0.01), []

    @worker.task
    async def consume(items: list[int]):
        seen.append([*items, *current_async_delivery().body["items"]])
        items.clear()
        if len(seen) == 1:
            raise ConnectionError

    if has_middleware:

        @worker.middleware
        async def call_twice(_delivery, proceed):
            await proceed()
            await proceed()

    await consume.aenqueue_many([consume.message([1])] * 2)
    await drain(worker)
    assert seen == [[1, 1]] * (5 if has_middleware else 3)


@with_memory_node
async def test_a_task_gets_the_body_as_a_middleware_has_changed_it(client):
    worker, seen = Worker(client), []

    @worker.task
    async def send(user: int):
        seen.append(user)

    @worker.middleware
    async def rewrite(delivery, proceed):
        delivery.body["user"] = 8
        await proceed()

    await send.aenqueue(7)
    await drain(worker)
    assert seen == [8]


SCALARS = st.none() | st.booleans() | st.integers() | st.floats() | st.text(max_size=2) | st.binary(max_size=2)
KEYS = st.text(max_size=2) | st.integers()


@pytest.mark.sweep
@given(
    st.recursive(SCALARS, lambda items: st.lists(items) | st.tuples(items) | st.dictionaries(KEYS, items), max_leaves=6)
)
def test_the_quick_comparison_passes_only_what_the_full_one_passes(value):
    plain = to_plain(value)
    assert are_identical(plain, to_plain(plain), plain)
    assert not are_identical(value, plain, plain) or first_change(value, plain) is None
