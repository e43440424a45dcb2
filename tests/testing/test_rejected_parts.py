"""A `Recorder` that raises the errors of jobs also cancels a batch with `dead="cancel"`."""

import pytest

from raftq import BatchCancelled, Client, Rejected, Worker, current_delivery
from raftq.testing import Recorder

worker = Worker()
done = []


@pytest.fixture(autouse=True)
def nothing_done():
    done.clear()


@worker.task(queue="fast-rows")
def row(price: str):
    done.append(price)
    if price == "free":
        raise Rejected("no price")
    if price == "flaky" and not current_delivery().failures:
        raise ConnectionError


@worker.task(queue="fast-rows")
def note(text: str):
    done.append(text)


def prices(client, dead="cancel"):
    return client.batch(
        "prices", then=[note.message("publish"), note.using(when="failed").message("give up")], dead=dead
    )


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("dead", "price", "error", "expected"),
    [
        ("cancel", "flaky", ConnectionError, ["flaky", "flaky", "2", "publish"]),
        ("wait", "free", Rejected, ["free", "2"]),
    ],
)
def test_a_retry_and_a_batch_that_waits_cancel_nothing(dead, price, error, expected):
    with Recorder() as recorder, Client() as client:
        with prices(client, dead) as batch:
            for each in price, "2":
                row.using(batch=batch).enqueue(each)
        with pytest.raises(error):
            recorder.work(worker)

        recorder.work(worker)
        assert (done, batch.wait(0).is_cancelled) == (expected, False)


@pytest.mark.sweep
@pytest.mark.parametrize("is_step", [False, True])
def test_work_raises_the_rejection_that_cancels_the_batch(is_step):
    with Recorder() as recorder, Client() as client:
        with prices(client) as batch:
            part = row.using(batch=batch)
            failing = (row.using(then=part.message("1")) if is_step else part).enqueue("free")
            part.enqueue("2")
        with pytest.raises(Rejected):
            recorder.work(worker)

        recorder.work(worker)
        state = batch.wait(0)
    assert (state.state, state.lost, state.cancelled, state.failed_part.id) == ("done", 1, 1, failing.id)
    assert done == ["free", "give up"]


def test_an_enqueue_raises_the_rejection_that_cancels_the_batch():
    with Recorder(run=worker), Client() as client:
        with prices(client) as batch:
            with pytest.raises(Rejected):
                row.using(batch=batch).enqueue("free")
            with pytest.raises(BatchCancelled):
                row.using(batch=batch).enqueue("2")
        assert batch.wait(0).failed_part.reason == "rejected: no price"
