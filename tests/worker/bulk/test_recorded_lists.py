"""Bulk handlers under the `Recorder`."""

from typing import Any

import pytest

from raftq import PauseQueue, Worker
from raftq.testing import Recorder


def test_due_messages_are_passed_in_lists_and_chains_get_their_results() -> None:
    worker, calls, doubled = Worker(), [], []

    @worker.bulk_handler("numbers", size=3)
    async def double(numbers: list[int]) -> list[int]:
        calls.append(numbers)
        if len(calls) == 1:
            raise PauseQueue(5)
        return [2 * number for number in numbers]

    @worker.handler("doubled")
    def after(number: int) -> None:
        doubled.append(number)

    with Recorder() as recorder:
        double.enqueue(9, delay_seconds=60)
        double.enqueue_many(range(4), then=after.with_result())
        recorder.work(worker)
    assert (calls, doubled) == ([[0, 1, 2], [0, 1, 2], [3], [9]], [0, 2, 4, 6])


def test_only_follow_failures_splits_a_list() -> None:
    worker, stored = Worker(), list[int]()

    @worker.bulk_handler("numbers", size=50, retries=0, dead_letter_queue="dead")
    def store(numbers: list[int]) -> None:
        if 7 in numbers:
            raise ValueError(f"bad row among {len(numbers)}")
        stored.extend(numbers)

    with Recorder() as recorder:
        store.enqueue_many(range(50))
        with pytest.raises(ValueError, match="among 50"):
            recorder.work(worker)
        recorder.messages[3].run(store)
        assert stored.pop() == 3
    with Recorder() as recorder:
        store.enqueue_many(range(50))
        recorder.work(worker, follow_failures=True)
    assert sorted(stored) == [number for number in range(50) if number != 7]
    assert [message.body for message in recorder.messages if message.queue == "dead"] == [7]


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("returned", "dead"),
    [
        ((None, ValueError(), None), [1]),
        ((ValueError(),), [0, 1, 2]),
        ({1: ValueError()}, [0, 1, 2]),
        (ValueError(), [0, 1, 2]),
        (("inserted", 3), []),
        ({"inserted": 3}, []),
    ],
)
def test_a_returned_exception_is_never_ignored(returned: Any, dead: list[int]) -> None:
    worker = Worker()

    @worker.bulk_handler("numbers", size=3, retries=0, dead_letter_queue="dead")
    def store(_numbers: list[int]) -> Any:
        return returned

    with Recorder() as recorder:
        store.enqueue_many(range(3))
        recorder.work(worker, follow_failures=True)
    assert [message.body for message in recorder.enqueued("dead")] == dead


def test_retries_run_in_growing_lists_and_last_attempts_alone() -> None:
    worker, sizes = Worker(), []

    @worker.bulk_handler("numbers", size=7, retries=2, dead_letter_queue="dead")
    def store(numbers: list[int]) -> Any:
        sizes.append(len(numbers))
        return [ValueError() if len(sizes) == 1 or number > 4 else None for number in numbers]

    with Recorder() as recorder:
        store.enqueue_many(range(7))
        recorder.work(worker, follow_failures=True)
    assert sizes == [7, 1, 2, 4, 1, 1]
