"""Error callbacks, and the warning for a part that is a duplicate."""

from datetime import UTC, datetime

import pytest

from raftq import AsyncClient, Enqueue, NewMessage, Schedule, Worker
from raftq.outbox.message_json import build_message, from_json, to_json
from tests.client.producing.helpers import ack_all

worker = Worker()


@worker.handler("notes")
def note(text: str) -> None: ...


THEN = [note.message("ship"), note.message("apologize", when="failed"), note.message("audit", when="always")]


@pytest.mark.sweep
async def test_a_failed_job_sends_its_error_callbacks_and_stays_failed(client: AsyncClient) -> None:
    await client.define_queue("charges", {"dead_letter_queue": "dead", "result_seconds": 60})
    sent = await client.queue("charges").enqueue(7, then=THEN)
    await client.reject("charges", [one.receipt for one in await client.lease("charges")])
    assert await ack_all(client, "notes") == ["apologize", "audit"]
    await ack_all(client, "dead")
    assert (await client.job("charges", sent.id)).state == "dead"


async def test_transactions_and_schedules_refuse_an_error_callback(client: AsyncClient) -> None:
    with pytest.raises(ValueError, match="leave out when"):
        await client.transact([note.message("apologize", when="failed")])
    with pytest.raises(ValueError, match="leave out when"):
        Schedule(interval_seconds=60, message=note.message("apologize", when="failed"))


def test_a_time_in_when_is_refused_with_the_name_of_eta() -> None:
    now = datetime.now(UTC)
    for method in (note.message, note.enqueue):
        with pytest.raises(TypeError, match=r"\beta\b"):
            method("text", when=now)
    with pytest.raises(ValueError, match="'succeeded', 'failed' or 'always', not 'error'"):
        note.message("text", when="error")


def test_a_row_of_the_outbox_keeps_when() -> None:
    row = to_json(build_message(note, "charge", {"then": THEN}).message)
    assert [one.when for one in from_json(row, 0.0).then] == [None, "failed", "always"]
    assert row.count('"when"') == 2, "older relays can read rows that do not use it"


@pytest.mark.sweep
@pytest.mark.parametrize("way", ["single", "bulk", "transaction"])
@pytest.mark.parametrize("until", [None, "done"])
async def test_a_duplicate_part_is_logged_unless_its_id_names_the_batch(
    client: AsyncClient, caplog: pytest.LogCaptureFixture, way: str, until: str | None
) -> None:
    queue, batch = client.queue("pages"), client.batch(f"import-{way}-{until}")
    await batch.create()
    for options in [{"dedup_id": f"{batch.name}-1"}] * 2 + [{"dedup_id": f"{batch.name}0-1", "dedup_until": until}] * 2:
        assert "is a duplicate" not in caplog.text
        messages = [NewMessage(body=1, batch=batch, **options)]
        if way == "bulk":
            await queue.enqueue_many(messages)
        elif way == "transaction":
            await client.transact([Enqueue("pages", messages)])
        else:
            await queue.enqueue(1, batch=batch, **options)
    assert f"a message for pages is a duplicate, so it was not added to the batch {batch.name}" in caplog.text
