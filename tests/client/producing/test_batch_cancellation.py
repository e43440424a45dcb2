"""Programs cancel a batch, on a node and in a `Recorder`."""

from collections.abc import Iterator
from contextlib import nullcontext
from typing import Any

import pytest

from raftq import AsyncClient, BatchCancelled, Delivery, NewMessage, NotFound, OutcomeUnknown, Refused, Worker
from raftq.api.routes import batch_cancellation
from raftq.client.encoding.codec import PayloadCodec
from raftq.client.errors import Unavailable
from raftq.client.models import BatchCancellation, BatchState
from raftq.client.producing.batches import Batch
from raftq.client.transactions import Enqueue
from raftq.queues.commands import CancelBatch
from raftq.testing import Recorder
from tests.client.fake_nodes import Node


@pytest.fixture(params=["node", "recorder"])
def recorder(request: pytest.FixtureRequest) -> Iterator[Recorder | None]:
    with Recorder() if request.param == "recorder" else nullcontext() as recorder:
        yield recorder


async def work(worker: Worker, recorder: Recorder | None) -> None:
    await (recorder.work(worker, follow_failures=True) if recorder else worker.run(until_empty=True, signals=False))


async def test_one_call_cancels_all_parts_in_several_requests(
    client: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(batch_cancellation, "PAGE_PARTS", 2)
    monkeypatch.setattr(batch_cancellation, "PAGES_MAX", 1)
    async with client.batch("import") as batch:
        await client.enqueue("parts", [NewMessage(body=number, batch="import") for number in range(7)])
    state = await batch.cancel()
    assert (state.state, state.cancelled, state.is_cancelled) == ("done", 7, True)


@pytest.mark.sweep
@pytest.mark.parametrize("adds_part", [False, True])
async def test_a_running_part_neither_continues_nor_repeats_after_the_cancellation(
    client: AsyncClient, recorder: Recorder | None, adds_part: bool
) -> None:
    worker, calls = Worker(client), []

    @worker.handler("callbacks")
    async def callback(name: str) -> None:
        calls.append(name)

    @worker.handler("parts", concurrency=1)
    async def part(name: str, delivery: Delivery) -> None:
        calls.append(name)
        await client.batch("import").cancel()
        if adds_part:
            await part.aenqueue("added", batch=delivery.batch)

    then = [callback.message("succeeded", when="succeeded"), callback.message("failed", when="failed")]
    async with client.batch("import", then=then) as batch:
        await part.aenqueue("running", batch=batch, then=callback.message("next step"))
        await part.aenqueue("waiting", batch=batch, delay_seconds=3600)
    await work(worker, recorder)
    state = await batch.wait(0)
    assert (state.state, state.cancelled, state.cancelled_by) == ("done", 1 + adds_part, "")
    assert calls == ["running", "failed"]


@pytest.mark.sweep
async def test_a_part_at_the_end_of_a_chain_does_not_run_after_the_cancellation(
    client: AsyncClient, recorder: Recorder | None
) -> None:
    worker, calls = Worker(client), []

    @worker.handler("steps")
    async def step(name: str) -> None:
        calls.append(name)

    async with client.batch("import") as batch:
        await step.aenqueue("fetch", then=step.message("parse", batch=batch, then=step.message("alert", when="failed")))
    await batch.cancel()
    await work(worker, recorder)
    state = await batch.wait(0)
    assert (state.state, state.cancelled, calls) == ("done", 1, ["fetch", "alert"])


async def test_a_part_that_adds_to_its_cancelled_batch_is_not_logged_as_a_failure(
    client: AsyncClient, caplog: pytest.LogCaptureFixture
) -> None:
    worker = Worker(client)

    @worker.handler("parts", dead_letter_queue="dead")
    async def part(name: str, delivery: Delivery) -> None:
        await client.batch("import").cancel()
        await part.aenqueue(name, batch=delivery.batch)

    async with client.batch("import") as batch:
        await part.aenqueue("running", batch=batch)
    await work(worker, None)
    assert (await batch.wait(0)).cancelled == 1
    assert "it was cancelled" in caplog.text
    assert "failed" not in caplog.text
    assert "dead-lettered" not in caplog.text


@pytest.mark.sweep
@pytest.mark.parametrize(("target", "cancelled", "dead"), [("import", 1, 0), ("other", 0, 1)])
async def test_a_part_ahead_of_the_cancellation_is_removed_only_if_its_own_batch_is_cancelled(
    node: Node, client: AsyncClient, target: str, cancelled: int, dead: int
) -> None:
    worker = Worker(client)

    @worker.handler("parts", dead_letter_queue="dead")
    async def part(name: str) -> None:
        await part.aenqueue(name, batch=target)

    await client.batch("other").create()
    async with client.batch("import", dead="count") as batch:
        await part.aenqueue("running", batch=batch)
    node.replica.apply(CancelBatch(f"default/{target}"))
    await work(worker, None)
    assert ((await batch.wait(0)).cancelled, (await client.stats("dead"))["ready"]) == (cancelled, dead)


async def test_a_transaction_into_a_cancelled_batch_raises_batch_cancelled(
    client: AsyncClient, recorder: Recorder | None
) -> None:
    await client.batch("import").create()
    await client.batch("import").cancel()
    with pytest.raises(BatchCancelled, match="batch import was cancelled"):
        await client.transact([Enqueue("parts", [NewMessage(body=1, batch="import")])])


@pytest.mark.sweep
async def test_a_part_whose_dead_letter_is_cancelled_reports_the_cancellation(
    client: AsyncClient, recorder: Recorder | None
) -> None:
    worker = Worker(client)

    @worker.handler("parts", retries=0, dead_letter_queue="dead", result_seconds=60)
    async def part(name: str) -> None:
        raise ValueError(name)

    async with client.batch("import") as batch:
        message = await part.aenqueue("broken", batch=batch)
    await work(worker, recorder)
    assert (await client.job("parts", message.id)).reason == "rejected: ValueError: broken"
    await batch.cancel()
    assert (await client.job("parts", message.id)).reason == "cancelled"


async def test_a_job_that_fills_a_cancelled_batch_is_not_retried(
    client: AsyncClient, recorder: Recorder | None
) -> None:
    worker, errors = Worker(client), []

    @worker.handler("documents", dead_letter_queue="dead")
    async def split(name: str) -> None:
        try:
            await client.enqueue("parts", [NewMessage(body=1, batch=name)])
        except Refused as error:
            errors.append(type(error))
            raise

    await client.batch("import").create()
    await client.batch("import").cancel()
    await split.aenqueue("import")
    await work(worker, recorder)
    assert errors == [BatchCancelled]


@pytest.mark.sweep
@pytest.mark.usefixtures("recorder")
async def test_a_batch_that_is_done_or_unknown_is_not_cancelled(client: AsyncClient) -> None:
    async with client.batch("import") as batch:
        pass
    assert not (await batch.cancel()).is_cancelled
    with pytest.raises(NotFound):
        await client.batch("other").cancel()


def batch_with_responses(*responses: Any) -> Batch:
    remaining = iter(responses)

    async def exchange(*_: Any) -> Any:
        if isinstance(response := next(remaining), Exception):
            raise response
        return response

    return Batch(exchange, "import", {}, PayloadCodec(None))


async def test_an_interrupted_cancellation_never_says_that_nothing_happened() -> None:
    step = BatchCancellation(batch=BatchState(name="import", state="closed"), cursor="1")
    with pytest.raises(OutcomeUnknown, match="repeat the call"):
        await batch_with_responses(step, Unavailable("no leader")).cancel()
