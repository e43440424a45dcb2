"""The limits of a result and of checkpoints apply to what a node stores, and so after a codec."""

import random
import zlib
from dataclasses import dataclass

import msgspec
import pydantic
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftq import AsyncClient, JobFailed, Worker, acheckpoint, checkpoint, current_async_delivery
from raftq.client.encoding.codec import PayloadCodec
from raftq.requests import PROGRESS_BYTES_MAX, RESULT_BYTES_MAX, SIGNAL_BYTES_MAX
from raftq.testing import Recorder
from tests.client.memory_node import URL, MemoryNode
from tests.worker import virtual_time
from tests.worker.memory_worker import drain

MIB = 1024 * 1024
REMEDY = "or 1 MiB with a codec that compresses it or stores it elsewhere"


class Compressed:
    encode = staticmethod(zlib.compress)
    decode = staticmethod(zlib.decompress)


class Unreachable:
    def encode(self, data):
        raise ConnectionError("a test has no key service")

    decode = encode


def noise(size):
    return random.Random(1).randbytes(size // 2).hex()


def on_a_node(codec, declare):
    """Run the task that `declare` makes. Return its result, or the reason why it has none."""

    async def run():
        async with AsyncClient(URL, transport=MemoryNode(), codec=codec) as client:
            worker = Worker(client, backoff_seconds=0)
            job = await declare(worker).aenqueue()
            await drain(worker)
            try:
                outcomes.append(await job.aresult())
            except JobFailed as error:
                outcomes.append(error)

    outcomes = []
    virtual_time.run(run())
    return outcomes[0]


def under_a_recorder(codec, declare):
    worker = Worker(codec=codec, backoff_seconds=0)
    task = declare(worker)
    with Recorder() as recorder:
        job = task.enqueue()
        recorder.work(worker, follow_failures=True)
        try:
            return job.result()
        except JobFailed as error:
            return error


def returning(value):
    async def give():
        return value

    return lambda worker: worker.task(result_seconds=60)(give)


def saving(*answers, calls=None):
    """An agent that saves its answers, fails once, and returns their lengths."""

    def ask(step: int) -> str:
        if calls is not None:
            calls.append(step)
        return answers[step]

    async def agent():
        saved = [await acheckpoint(f"step-{step}", ask, step) for step in range(len(answers))]
        await current_async_delivery().report("thinking")
        if not current_async_delivery().failures:
            raise ConnectionError("once")
        return list(map(len, saved))

    return lambda worker: worker.task(result_seconds=60)(agent)


RUNS = pytest.mark.parametrize("run", [on_a_node, under_a_recorder])


@pytest.mark.sweep
@RUNS
def test_a_codec_lifts_the_limit_of_a_result_to_1_mib(run):
    assert run(Compressed(), returning("x" * (MIB - 2))) == "x" * (MIB - 2)
    assert isinstance(run(Compressed(), returning("x" * (MIB - 1))), JobFailed)


@pytest.mark.sweep
@RUNS
def test_a_codec_lifts_the_limit_of_checkpoints_and_a_retry_repeats_no_call(run):
    calls = []
    assert run(Compressed(), saving(*["word " * 500] * 20, "x" * 25_000, calls=calls)) == [2500] * 20 + [25_000]
    assert calls == list(range(21))


@pytest.mark.sweep
@RUNS
def test_what_a_codec_leaves_too_large_is_refused(run):
    assert isinstance(run(Compressed(), returning(noise(200_000))), JobFailed)
    assert "after it was encoded" in str(run(Compressed(), saving(noise(40_000))))


@pytest.mark.sweep
@RUNS
@pytest.mark.parametrize("answers", [["x" * 20_000], ["x" * 9000] * 2, ["x" * 2 * MIB]], ids=["one", "sum", "huge"])
def test_without_a_codec_checkpoints_keep_their_limit_and_the_error_names_the_remedy(run, answers):
    calls = []
    assert f"may have 16,384, {REMEDY}" in str(run(None, saving(*answers, calls=calls)))
    assert calls == list(range(len(answers)))


def test_without_a_codec_a_result_keeps_its_limit_and_the_log_names_the_remedy(caplog):
    assert on_a_node(None, returning("x" * (RESULT_BYTES_MAX - 2))) == "x" * (RESULT_BYTES_MAX - 2)
    assert isinstance(on_a_node(None, returning("x" * RESULT_BYTES_MAX)), JobFailed)
    assert f"may have 65,536, {REMEDY}" in caplog.text


@pytest.mark.sweep
@pytest.mark.parametrize("codec", [None, Compressed()])
def test_a_large_result_is_read_back_only_if_it_can_be_stored(codec):
    validated = []

    class Page(pydantic.BaseModel):
        text: str
        count = pydantic.field_validator("text")(lambda text: validated.append(1) or text + "!")

    def declare(worker):
        @worker.task(result_seconds=60)
        async def give() -> Page:
            return Page.model_construct(text="x" * 100_000)

        return give

    assert isinstance(on_a_node(codec, declare), JobFailed)  # too large, or changed by its validator
    assert len(validated) == (0 if codec is None else 1)


def test_nan_in_a_large_result_does_not_become_null():
    @dataclass
    class Scores:
        values: list[float]

    assert isinstance(on_a_node(Compressed(), returning(Scores([0.5] * 50_000 + [float("nan")]))), JobFailed)


def test_a_recorder_needs_no_working_codec_for_values_within_the_limits():
    assert under_a_recorder(Unreachable(), saving("x" * 15_000)) == [15_000]
    assert under_a_recorder(Unreachable(), returning("x" * 60_000)) == "x" * 60_000


def test_a_signal_and_a_report_keep_their_limits_before_a_codec():
    with pytest.raises(ValueError, match=r"may have 4,096$"):
        PayloadCodec(Compressed()).encode_signal("x" * 5000, SIGNAL_BYTES_MAX)

    def declare(worker):
        @worker.task(result_seconds=60, retries=0)
        async def report():
            await current_async_delivery().report("x" * 20_000)

        return report

    assert "may have 16,384" in str(on_a_node(Compressed(), declare))


def test_outside_of_a_job_a_large_checkpoint_warns_that_it_needs_a_codec(caplog):
    assert len(checkpoint("answer", lambda: "x" * 20_000)) == 20_000
    assert REMEDY in caplog.text


@pytest.mark.sweep
@settings(max_examples=40)
@given(repeated=st.integers(0, MIB + 1000), random_size=st.integers(0, 100_000), has_codec=st.booleans())
def test_nothing_that_is_sent_exceeds_the_limit_of_a_node(repeated, random_size, has_codec):
    coding = PayloadCodec(Compressed() if has_codec else None)
    value = "x" * repeated + noise(random_size)
    encoders = {
        RESULT_BYTES_MAX: lambda: coding.encode_result(value, is_needed=False),
        PROGRESS_BYTES_MAX: lambda: coding.encode_checkpoints({"raftq_checkpoints": {"a": value}}, PROGRESS_BYTES_MAX),
    }
    for bytes_max, encode in encoders.items():
        try:
            data = encode()
        except ValueError:
            assert len(value) > MIB - 100 or (random_size if has_codec else len(value)) > bytes_max / 2
        else:
            assert len(msgspec.json.encode(msgspec.msgpack.decode(data))) <= bytes_max
            assert len(value) <= MIB


def test_a_next_step_gets_a_plain_result_also_after_the_recorders_block():
    worker, names = Worker(codec=Compressed()), []

    @worker.task
    def load() -> str:
        return "ada"

    @worker.task
    def greet(name: str) -> None:
        names.append(name)

    with Recorder() as recorder:
        load.using(then=greet.with_result()).enqueue()
    recorder.work(worker, follow_failures=True)
    assert names == ["ada"]
