"""`Recorder(run=worker, seconds=...)` runs the delayed jobs that are due soon."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftq import AsyncClient, Client, RetryLater, Worker, current_delivery
from raftq.testing import Recorder

worker = Worker()
done = []


@pytest.fixture(autouse=True)
def nothing_done():
    done.clear()


@worker.task(queue="eager-notes", result_seconds=60)
def note(name):
    done.append(name)


@worker.task(queue="eager-notes", result_seconds=60)
def repeat(every_seconds: int):
    done.append("repeat")
    repeat.using(delay_seconds=every_seconds).enqueue(every_seconds)


@worker.task(queue="eager-ledger", strict_order=True, group_by="account", result_seconds=60)
def post(account: str, number: int):
    if number == 0 and not current_delivery().failures:
        raise RetryLater(delay_seconds=5)
    done.append((account, number))


@pytest.mark.sweep
@settings(max_examples=15)
@given(seconds=st.sampled_from([0, 30, 60, None]), delays=st.lists(st.integers(0, 120), max_size=6))
def test_an_enqueue_runs_exactly_the_jobs_of_the_next_seconds_in_the_order_of_their_times(seconds, delays):
    done.clear()
    now, waiting, expected = 0, [], []
    with Recorder(run=worker, seconds=seconds):
        for number, delay in enumerate(delays):
            note.using(delay_seconds=delay).enqueue(number)

            waiting = sorted([*waiting, (now + delay, number)])
            until = float("inf") if seconds is None else now + seconds
            while waiting and waiting[0][0] <= until:
                now, name = waiting.pop(0)
                expected.append(name)
            assert done == expected


def test_by_default_a_delayed_job_can_be_cancelled_and_work_spends_all_its_time():
    with Recorder(run=worker) as recorder:
        assert note.using(delay_seconds=1).enqueue("cancelled").cancel()
        note.using(delay_seconds=50).enqueue("later")
        recorder.work(worker, seconds=30)
        assert done == []
        recorder.work(worker, seconds=30)
    assert done == ["later"]


def test_the_seconds_count_from_the_tests_enqueue():
    with Recorder(run=worker, seconds=60):
        repeat.enqueue(25)
    assert done == ["repeat"] * 3


async def test_reading_a_job_lets_no_time_pass():
    with Recorder(run=worker, seconds=60):
        job = await repeat.aenqueue(25)
        await job.astatus()
        await job.aresult()
        await repeat.astatuses(external_ids=[7])
    assert done == ["repeat"] * 3


@pytest.mark.parametrize("seconds", [0, 60, None])
def test_a_retry_and_its_ordered_group_wait_for_work(seconds):
    with Recorder(run=worker, seconds=seconds) as recorder:
        with pytest.raises(RetryLater):
            post.enqueue("ada", 0)
        post.enqueue("ada", 1)
        post.enqueue("bob", 1)
        assert done == [("bob", 1)]
        recorder.work(worker)
    assert done == [("bob", 1), ("ada", 0), ("ada", 1)]


def test_delayed_parts_do_not_fail_the_batch_that_the_test_is_filling():
    with Recorder(run=worker, seconds=60), Client() as client:
        with client.batch("import", open_seconds=100) as batch:
            for number in range(3):
                note.using(batch=batch, delay_seconds=50).enqueue(number)
        assert (batch.wait(0).state, done) == ("done", [0, 1, 2])


@pytest.mark.parametrize(
    ("options", "error"),
    [
        ({"seconds": 60}, TypeError),
        ({"seconds": None}, TypeError),
        ({"run": worker, "seconds": "1m"}, TypeError),
        ({"run": worker, "seconds": -1}, ValueError),
    ],
)
def test_bad_seconds_are_refused_at_once(options, error):
    with pytest.raises(error, match="seconds"):
        Recorder(**options)


@worker.handler("eager-plain", result_seconds=60)
def plain(name: str):
    done.append(name)


async def enqueue_at_the_edge():
    """Return a job that is due in 50 seconds, and one that is due much later."""
    jobs = [await note.using(delay_seconds=seconds).aenqueue(seconds) for seconds in (100, 9000, 50)]
    assert done == [50]
    return jobs[:2]


async def test_the_enqueue_of_a_handler_lets_time_pass():
    with Recorder(run=worker, seconds=60):
        await enqueue_at_the_edge()
        await plain.aenqueue("now")
    assert done == [50, "now", 100]


async def test_changing_a_job_lets_no_time_pass():
    with Recorder(run=worker, seconds=60):
        _, last = await enqueue_at_the_edge()
        await last.areschedule(delay_seconds=8000)
        assert await last.acancel()
    assert done == [50]


async def test_a_read_after_the_enqueue_of_a_plain_client_lets_no_time_pass():
    with Recorder(run=worker, seconds=60):
        late, _ = await enqueue_at_the_edge()
        async with AsyncClient() as client:
            await client.queue("other").enqueue(1)
        assert [(await late.astatus()).state for _ in range(2)] == ["delayed"] * 2


async def test_a_lone_aenqueue_runs_its_job_at_once():
    with Recorder(run=worker):
        await plain.aenqueue("now")
        assert done == ["now"]
