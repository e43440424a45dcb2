"""A task finds a job by the application's own id, on a node and under the Recorder."""

import asyncio
from uuid import uuid4

import pytest

from raftq import Client, NotFound, Worker, current_async_delivery
from raftq.testing import Recorder
from tests.worker.memory_worker import drain, with_memory_node


def task(worker, name="export", **options):
    @worker.task(name=name, queue="jobs", **{"result_seconds": 600, **options})
    async def export(n: int) -> int:
        return n

    return export


@with_memory_node
async def test_an_id_leads_to_the_newest_job_of_its_task_and_drops_none(client):
    worker = Worker(client)
    export, scan = task(worker), task(worker, "scan")
    own = uuid4()
    jobs = [await each.using(external_id=own).aenqueue(n) for n, each in enumerate([export, export, scan])]
    await drain(worker)
    assert [await job.aresult() for job in jobs] == [0, 1, 2]
    assert [await each.ajob_by_external_id(str(own)) for each in (export, scan)] == jobs[1:]


@with_memory_node
async def test_the_lookup_asks_each_queue_of_the_task(client):
    @Worker(client).task(queue=["urgent", "bulk", "unused"])
    async def export(n: int) -> None: ...

    older = await export.using(queue="urgent", external_id=7).aenqueue(1)
    await asyncio.sleep(1)
    newer = await export.using(queue="bulk", external_id=7).aenqueue(2)

    assert await export.ajob_by_external_id(7) == newer
    assert await export.using(queue="urgent").ajob_by_external_id(7) == older
    with pytest.raises(NotFound, match="does not mean that it is done"):
        await export.ajob_by_external_id(8)


@pytest.mark.sweep
@pytest.mark.parametrize("has_queue", [False, True])
@with_memory_node
async def test_an_unknown_id_raises_and_names_the_outbox(client, has_queue):
    export = task(Worker(client))
    if has_queue:
        await export.aenqueue(1)
    with pytest.raises(NotFound, match=r"does not mean that it is done.*outbox"):
        await export.ajob_by_external_id(7, wait_seconds=0.3)


@with_memory_node
async def test_the_lookup_waits_for_the_job_to_arrive(client):
    export = task(Worker(client))
    lookup = asyncio.create_task(export.ajob_by_external_id(7, wait_seconds=60))
    await asyncio.sleep(5)
    assert await export.using(external_id=7).aenqueue(1) == await lookup


@with_memory_node
async def test_a_task_does_not_pass_on_the_id_of_its_delivery(client):
    worker = Worker(client)
    pages = []

    @worker.task(queue="jobs", result_seconds=600)
    async def page(n: int) -> int:
        pages.append(n)
        if n == 0:
            await page.using(attributes=current_async_delivery().attributes).aenqueue(1)
        return n

    first = await page.using(external_id=7).aenqueue(0)
    await drain(worker)
    assert (pages, await page.ajob_by_external_id(7)) == ([0, 1], first)


@pytest.mark.parametrize(
    ("value", "error"), [("", ValueError), ("x" * 300, ValueError), (1.5, TypeError), (True, TypeError)]
)
def test_a_bad_id_is_refused_at_once(value, error):
    export = task(Worker())
    with pytest.raises(error, match="external_id"):
        export.using(external_id=value)
    with Recorder(), pytest.raises(error, match="external_id"):
        export.job_by_external_id(value)


@pytest.mark.parametrize("wait_seconds", [-1, float("nan")])
def test_a_bad_wait_is_refused_at_once(wait_seconds):
    with Recorder(), pytest.raises(ValueError, match="wait_seconds"):
        task(Worker()).job_by_external_id(7, wait_seconds=wait_seconds)


def test_the_recorder_shows_the_option_and_finds_the_newest_job():
    worker = Worker()
    export = task(worker)
    with Recorder() as recorder:
        with pytest.raises(NotFound, match="outbox"):
            export.job_by_external_id(7)
        for n in 1, 2:
            export.using(external_id=7).enqueue(n)
        assert [call.options for call in recorder.calls(export)] == [{"external_id": "7"}] * 2
        recorder.work(worker)
        assert export.job_by_external_id(7).result() == 2


def test_the_recorder_forgets_a_finished_job_without_result_seconds():
    worker = Worker()
    export = task(worker, result_seconds=None)
    with Recorder() as recorder:
        assert export.using(external_id=7).enqueue(1) == export.job_by_external_id(7)
        recorder.work(worker)
        with pytest.raises(NotFound):
            export.job_by_external_id(7)


#: (external id, dedup id) of an enqueue, or None for a run of the worker.
STEPS = [("a", "k"), ("b", "k"), ("c", None), ("c", "k"), None, ("d", "k"), ("c", "k"), ("a", "l"), ("b", "l")]


async def named_after_each_step(export, until, work):
    """Return, after each step, the number of the enqueue that the name leads to."""
    ids, found = [], []
    for step in STEPS:
        if step is None:
            await work()
            continue
        ids.append(
            (await export.using(external_id=step[0], dedup_id=step[1], dedup_until=step[1] and until).aenqueue(1)).id
        )
        found.append(ids.index((await export.ajob_by_external_id(step[0])).id))
    return found


EXPECTED = {None: [0, 0, 2, 2, 0, 2, 6, 6], "done": [0, 0, 2, 2, 4, 4, 6, 6], "leased": [0, 0, 2, 2, 4, 4, 6, 6]}


@pytest.mark.sweep
@pytest.mark.parametrize("until", EXPECTED)
@with_memory_node
async def test_the_name_of_a_duplicate_leads_to_the_holder_of_its_key(client, until):
    worker = Worker(client)
    assert await named_after_each_step(task(worker), until, lambda: drain(worker)) == EXPECTED[until]


@pytest.mark.sweep
@pytest.mark.parametrize("until", EXPECTED)
async def test_the_recorder_treats_the_name_of_a_duplicate_like_a_node(until):
    worker = Worker()
    with Recorder() as recorder:
        assert await named_after_each_step(task(worker), until, lambda: recorder.work(worker)) == EXPECTED[until]


def test_a_recorder_takes_a_dedup_window_of_none_as_the_default():
    @Worker().task(queue="greetings", result_seconds=60)
    def send(address: str) -> None: ...

    with Recorder(), Client() as client:
        client.define_queue("greetings", {"dedup_window_seconds": None})
        first = send.using(dedup_id=1).enqueue("ada")
        send.using(dedup_id=1, external_id="second").enqueue("ada")
        assert send.job_by_external_id("second").id == first.id
