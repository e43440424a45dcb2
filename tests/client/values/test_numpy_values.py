"""NumPy's numbers and arrays of numbers are results and reports, but no arguments."""

import math
import subprocess
import sys
import tracemalloc
from dataclasses import dataclass

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from hypothesis.extra import numpy as arrays

from raftq import BulkResult, Delivery, JobFailed, Worker
from raftq.client.values.hand_over import hand_over
from raftq.client.values.writing import to_json
from raftq.testing import Recorder
from tests.worker.memory_worker import drain, with_memory_node

DTYPES = arrays.boolean_dtypes() | arrays.integer_dtypes() | arrays.unsigned_integer_dtypes() | arrays.floating_dtypes()


@dataclass
class Embedding:
    vector: list[float]
    score: float


def task_returning(worker, value, annotation=...):
    async def give():
        return value

    if annotation is not ...:
        give.__annotations__["return"] = annotation
    return worker.task(result_seconds=60)(give)


@pytest.mark.sweep
@given(arrays.arrays(DTYPES, arrays.array_shapes(min_dims=0, min_side=0, max_side=3)), st.booleans())
def test_an_array_is_stored_like_its_list(array, is_transposed):
    array = array.T if is_transposed else array
    handed = hand_over({"array": array, "items": list(array.flat)})

    assert handed.text == to_json({"array": array.tolist(), "items": array.flatten().tolist()})
    assert handed.has_nan == (not np.isfinite(array).all())


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("value", "annotation", "expected"),
    [
        (np.float32(0.5), float, 0.5),
        (np.array([0.1, 0.9]).argmax(), int, 1),
        (np.float32(0.25) > 0.5, bool, False),
        ([{"score": np.float32(0.25)}], ..., [{"score": 0.25}]),
        ({np.int64(3): np.int64(4)}, dict[int, int], {3: 4}),
        (np.ones(2, dtype="float32"), list[float], [1.0, 1.0]),
        (np.ones((2, 1), dtype="float16"), list[list[float]], [[1.0], [1.0]]),
        (Embedding(np.ones(2, dtype="float32"), np.float32(0.5)), Embedding, Embedding([1.0, 1.0], 0.5)),
    ],
)
@with_memory_node
async def test_numbers_reach_the_caller_and_the_next_step_without_a_warning(
    client, value, annotation, expected, caplog
):
    worker, got = Worker(client), []

    async def take(value):
        got.append(value)

    if annotation is not ...:
        take.__annotations__["value"] = annotation
    job = await task_returning(worker, value, annotation).using(then=worker.task(take).with_result()).aenqueue()
    await drain(worker)

    result = await job.aresult()
    assert (result, type(result), got) == (expected, type(expected), [expected])
    assert [text for text in caplog.messages if "result" in text] == []


@pytest.mark.sweep
@pytest.mark.parametrize(
    "value",
    [
        np.array([1.0, math.nan], dtype="float32"),
        np.array(["2030-01-02"], dtype="datetime64[ns]"),
        np.array([1j]),
        np.array([1], dtype=np.clongdouble),
        np.ma.masked_array([1, 2], mask=[False, True]),
        np.array([object()]),
    ],
    ids=["NaN", "dates", "complex", "wide", "masked", "objects"],
)
@with_memory_node
async def test_an_array_that_json_would_change_is_no_result(client, value):
    worker = Worker(client)
    job = await task_returning(worker, value).aenqueue()
    await drain(worker)
    with pytest.raises(JobFailed, match="the job has succeeded"):
        await job.aresult()


@pytest.mark.sweep
@pytest.mark.parametrize("split", [lambda photo: photo, list], ids=["whole", "in rows"])
def test_an_oversized_array_is_refused_before_it_is_converted(split):
    photo = split(np.zeros((1500, 2000, 3), dtype="uint8"))
    tracemalloc.start()
    with pytest.raises(ValueError, match="may have 65,536, or 1 MiB with a codec"):
        hand_over(photo)
    _, peak_bytes = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert peak_bytes < 5_000_000


@with_memory_node
async def test_a_report_and_a_handlers_own_ack_take_numbers(client):
    worker, seen = Worker(client), []

    @worker.handler("training", result_seconds=60)
    async def train(delivery: Delivery):
        await delivery.report({"loss": np.float32(0.5), "steps": np.arange(2)})
        seen.append((await client.job("training", delivery.id)).progress)
        with pytest.raises(ValueError, match="the progress cannot be stored"):
            await delivery.report(np.float32("nan"))
        await delivery.ack(result=np.int64(7))

    enqueued = await train.aenqueue(1)
    await drain(worker)
    assert seen == [{"loss": 0.5, "steps": [0, 1]}]
    assert (await client.job("training", enqueued.id)).result == 7


@pytest.mark.parametrize("is_nested", [False, True])
def test_each_message_gets_the_value_that_a_reused_array_had_at_its_call(is_nested):
    worker = Worker()

    @worker.bulk_handler("texts", size=3, result_seconds=60)
    def embed(numbers: list[int]):
        result = BulkResult()
        buffer = np.zeros(2, dtype="float32")
        row = {"vector": buffer} if is_nested else buffer
        for number in numbers:
            buffer[:] = number
            result.succeed(number, row)
        return result

    got = []
    take = worker.handler("vectors")(lambda delivery: got.append(delivery.body))
    with Recorder() as recorder:
        for number in range(3):
            embed.enqueue(number, then=take.with_result())
        recorder.work(worker)
    assert [each["vector"] if is_nested else each for each in got] == [[0, 0], [1, 1], [2, 2]]


def test_an_argument_is_still_refused():
    @Worker().task
    def store(vector: list[float]): ...

    with Recorder(), pytest.raises(TypeError, match="ndarray"):
        store.enqueue(np.ones(2, dtype="float32"))


@pytest.mark.sweep
def test_a_result_without_json_does_not_import_numpy():
    program = """
import contextlib, sys
from raftq.client.values.hand_over import hand_over
with contextlib.suppress(TypeError):
    hand_over(object())
sys.exit("numpy" in sys.modules)
"""
    subprocess.run([sys.executable, "-c", program], check=True)
