"""A program with a batch that fails fast behaves alike on a node and in a `Recorder`."""

from collections.abc import Iterator
from contextlib import AsyncExitStack, nullcontext
from typing import Any

import pytest

from raftq import AsyncClient, BatchCancelled, Rejected, Worker, current_delivery
from raftq.testing import Recorder


@pytest.fixture(params=["node", "recorder"])
def recorder(request: pytest.FixtureRequest) -> Iterator[Recorder | None]:
    with Recorder() if request.param == "recorder" else nullcontext() as recorder:
        yield recorder


class Program:
    """Its job fails for a negative number. For -1, it first adds a part."""

    def __init__(self, client: AsyncClient, recorder: Recorder | None) -> None:
        self.worker = Worker(client)
        self.recorder = recorder
        self.ran: list[int] = []
        self.notes: list[tuple[str, Any]] = []

        @self.worker.task(queue="pages", concurrency=1, retries=1, backoff_seconds=0)
        async def parse(number: int) -> None:
            self.ran.append(number)
            if number == -1:
                await parse.using(batch=current_delivery().batch, group="book").aenqueue(0)
            if number < 0:
                raise Rejected("no header")

        @self.worker.task(queue="pages", concurrency=1, retries=1, backoff_seconds=0)
        async def note(when: str) -> None:
            self.notes.append((when, current_delivery().failed))

        self.parse = parse
        then = [note.using(when=when).message(str(when)) for when in (None, "succeeded", "failed")]
        self.batch = client.batch("book", then=then, dead="cancel")

    async def work(self) -> None:
        if self.recorder is None:
            await self.worker.run(until_empty=True, signals=False)
        else:
            await self.recorder.work(self.worker, follow_failures=True)


@pytest.mark.sweep
async def test_a_failed_part_cancels_the_others_and_its_callback_names_it(
    client: AsyncClient, recorder: Recorder | None
) -> None:
    await client.define_queue("pages", {"max_leased_per_group": 1})  # so that no later part is prefetched
    program = Program(client, recorder)
    async with program.batch as batch:
        _, failing, _ = [await program.parse.using(batch=batch, group="book").aenqueue(page) for page in (1, -1, 2)]
    await program.work()

    state = await batch.wait(0)
    assert (state.state, state.acked, state.lost, state.cancelled, state.is_cancelled) == ("done", 1, 1, 2, True)
    failed = {"queue": "pages", "id": failing.id, "reason": "rejected: no header"}
    assert dict(state.failed_part) == failed
    assert (program.ran, program.notes) == ([1, -1], [("failed", tuple(failed.values()))])

    with pytest.raises(BatchCancelled, match="because a part has failed"):
        await program.parse.using(batch=batch).aenqueue(3)


async def test_a_failed_step_before_a_part_cancels_an_open_batch(
    client: AsyncClient, recorder: Recorder | None
) -> None:
    program = Program(client, recorder)
    await program.batch.create()
    part = program.parse.using(batch=program.batch).message(1)
    failing = await program.parse.using(then=[part, part]).aenqueue(-2)
    await program.work()

    state = await program.batch.close()
    assert (state.state, state.lost, state.cancelled, state.failed_part.id) == ("done", 2, 0, failing.id)
    assert (program.ran, [when for when, _ in program.notes]) == ([-2], ["failed"])


@pytest.mark.sweep
async def test_a_failed_step_whose_callback_is_a_part_cancels_nothing(
    client: AsyncClient, recorder: Recorder | None
) -> None:
    program = Program(client, recorder)
    async with program.batch as batch:
        await program.parse.using(then=program.parse.using(batch=batch, when="always").message(1)).aenqueue(-2)
    await program.work()

    state = await batch.wait(0)
    assert (state.acked, state.is_cancelled, state.failed_part) == (1, False, None)
    assert program.notes == [("None", None), ("succeeded", None)]


@pytest.mark.sweep
@pytest.mark.parametrize(("page", "when"), [(1, None), (-2, None), (-2, "always")])
async def test_a_failed_batch_cancels_the_batches_that_wait_for_its_follow_up(
    client: AsyncClient, recorder: Recorder | None, page: int, when: Any
) -> None:
    program = Program(client, recorder)
    batch = program.batch
    async with AsyncExitStack() as batches:
        for name in "volume", "chapter", "section":
            await batches.enter_async_context(batch)
            batch = client.batch(name, then=program.parse.using(batch=batch, when=when).message(7), dead="cancel")
        await batches.enter_async_context(batch)
        job = await program.parse.using(batch=batch).aenqueue(page)
    await program.work()

    state = await program.batch.wait(0)
    if page > 0 or when == "always":
        assert (state.acked, state.failed_part, program.ran) == (1, None, [page, 7, 7, 7])
        assert program.notes == [("None", None), ("succeeded", None)]
    else:
        assert (state.state, state.lost, state.cancelled, state.failed_part.id) == ("done", 1, 0, job.id)
        assert (program.ran, program.notes) == ([page], [("failed", ("pages", job.id, "rejected: no header"))])
