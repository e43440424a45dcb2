"""Without `result_seconds`, only its history leads from a job's first id to the id after a redrive or an edit."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftq import Forbidden, NotFound, OutcomeUnknown, Unavailable, Worker
from raftq.api.http import identifiers
from raftq.client.errors import NODE_TYPES
from raftq.testing import Recorder
from tests.worker.memory_worker import with_memory_node

FORBIDDEN = Forbidden(403, {"type": f"{NODE_TYPES}forbidden", "detail": "It needs another scope."})


def task(worker, name="remind"):
    @worker.task(name=name, queue="jobs")
    async def remind(user: int) -> None: ...

    return remind


async def reject(client):
    await client.reject("jobs", [message.receipt for message in await client.lease("jobs")])


async def ids(client, queue="jobs"):
    return [message.id async for message in client.find(queue)]


async def redrive(client, **options):
    await client.redrive_messages("dead", await ids(client, "dead"), **options)


async def edit(client):
    [message_id] = await ids(client)
    await client.edit_message("jobs", message_id, body={"user": 8})


async def dead_job(client, **settings):
    await client.define_queue("jobs", {"dead_letter_queue": "dead", **settings})
    job = await task(Worker(client)).aenqueue(7)
    await reject(client)
    return job


@pytest.mark.parametrize("settings", [{}, {"partitions": 2}])
@with_memory_node
async def test_a_redriven_and_edited_job_is_cancelled_by_its_first_id(client, settings):
    job = await dead_job(client, **settings)
    await redrive(client)
    await edit(client)
    assert (await job.acancel(), await ids(client), await job.acancel()) == (True, [], False)


@with_memory_node
async def test_a_dead_letter_is_not_cancelled(client):
    job = await dead_job(client)
    assert (await client.story(job.id)).state == "ready"
    assert (await job.acancel(), len(await ids(client, "dead"))) == (False, 1)


@with_memory_node
async def test_a_job_of_another_task_or_in_another_queue_is_not_cancelled(client):
    job = await dead_job(client)
    await redrive(client)
    assert not await task(Worker(client), "other").job(job.id).acancel()

    await reject(client)
    await client.define_queue("elsewhere", {})
    await redrive(client, to="elsewhere")
    assert (await job.acancel(), len(await ids(client, "elsewhere"))) == (False, 1)


@with_memory_node
async def test_a_redriven_job_that_runs_is_told_to_stop(client):
    job = await dead_job(client)
    await redrive(client)
    [leased] = await client.lease("jobs")
    assert (await job.acancel(), (await client.job("jobs", leased.id)).cancelled) == (False, True)


@pytest.mark.sweep
@pytest.mark.parametrize("method", ["job", "cancel_message"])
@pytest.mark.parametrize(("move", "is_cancelled"), [(edit, True), (reject, False)])
@with_memory_node
async def test_a_job_that_moves_again_is_looked_up_again(client, monkeypatch, method, move, is_cancelled):
    job = await dead_job(client)
    await redrive(client)
    real, moves = getattr(client, method), [move]

    async def after_a_move(queue, message_id, **options):
        if message_id != job.id and moves:
            await moves.pop()(client)
        return await real(queue, message_id, **options)

    monkeypatch.setattr(client, method, after_a_move)
    assert await job.acancel() == is_cancelled
    assert (await ids(client), len(await ids(client, "dead"))) == ([], int(not is_cancelled))


def raising(error):
    async def call(*_):
        raise error

    return call


@pytest.mark.parametrize(
    ("method", "error"),
    [
        ("story", FORBIDDEN),
        ("story", Unavailable("no leader")),
        ("story", NotFound(404, {})),
        ("cancel_message", FORBIDDEN),
    ],
)
@with_memory_node
async def test_a_failed_lookup_or_a_missing_right_leaves_the_job(client, monkeypatch, method, error):
    job = await dead_job(client)
    await redrive(client)
    monkeypatch.setattr(client, method, raising(error))
    assert (await job.acancel(), len(await ids(client))) == (False, 1)


@with_memory_node
async def test_a_cancellation_that_may_have_happened_is_reported_as_unknown(client, monkeypatch):
    job = await dead_job(client)
    await redrive(client)
    monkeypatch.setattr(client, "cancel_message", raising(OutcomeUnknown("no response", "request-1")))
    with pytest.raises(OutcomeUnknown):
        await job.acancel()


@with_memory_node
async def test_cancel_refuses_an_external_id_but_a_read_finds_nothing(client):
    @Worker(client).task(queue="jobs", result_seconds=60)
    async def remind(user: int) -> None: ...

    job = await remind.using(external_id="ticket-7").aenqueue(7)
    with pytest.raises(ValueError, match=r"'ticket-7' is no message id.*job_by_external_id"):
        await remind.job("ticket-7").acancel()
    with pytest.raises(NotFound):
        await remind.job("ticket-7").astatus()
    assert (await ids(client), await remind.job(job.id.encode()).acancel(), await job.acancel()) == (
        [job.id],
        True,
        False,
    )


@pytest.mark.sweep
@given(st.text(max_size=12).filter(lambda text: identifiers.parse_message_id(text) is None))
def test_cancel_refuses_any_text_that_is_no_message_id(text):
    with Recorder(), pytest.raises(ValueError, match="job_by_external_id"):
        task(Worker()).job(text).cancel()


def test_a_recorder_cancels_no_unknown_job():
    with Recorder():
        assert not task(Worker()).job("9-0-9").cancel()


@pytest.mark.sweep
@pytest.mark.parametrize("is_redriven", [False, True])
@pytest.mark.parametrize("end", ["ack", "nack", "reject"])
@pytest.mark.parametrize("settings", [{}, {"result_seconds": 60}])
@with_memory_node
async def test_cancel_is_false_for_a_running_job_that_ends_meanwhile(client, monkeypatch, settings, end, is_redriven):
    if is_redriven:
        job = await dead_job(client, **settings)
        await redrive(client)
    else:
        await client.define_queue("jobs", {"dead_letter_queue": "dead", **settings})
        job = await task(Worker(client)).aenqueue(7)
    leased = await client.lease("jobs")
    real = client.cancel_message

    async def after_the_end(queue, message_id):
        if leased:
            await getattr(client, end)("jobs", [leased.pop().receipt])
        return await real(queue, message_id)

    monkeypatch.setattr(client, "cancel_message", after_the_end)
    assert not await job.acancel()
    assert (leased, await ids(client)) == ([], [])
