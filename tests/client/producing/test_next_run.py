"""A job that enqueues its next run, as the warning about its own duplicate advises."""

from raftq import AsyncClient, Delivery, Worker
from raftq.client.producing import dropped_message_warnings

SERIES = {"dedup_id": "poll", "dedup_until": "done"}


async def test_the_advice_for_a_repeating_job_keeps_one_series(client: AsyncClient, caplog, monkeypatch):
    monkeypatch.setattr(dropped_message_warnings, "_warned_queues", set())
    worker = Worker(client)
    runs = []

    @worker.handler("polls")
    async def poll(run: int, delivery: Delivery) -> None:
        second_start = await poll.aenqueue(1, **SERIES)
        runs.append((run, second_start.duplicate))
        if run < 3:
            await delivery.transact([poll.message(run + 1, **SERIES)])

    await poll.aenqueue(1, **SERIES)
    await worker.run(signals=False, until_empty=True)

    assert 'keep dedup_until="done", and end the job with delivery.transact' in caplog.text
    assert runs == [(1, True), (2, True), (3, True)]
