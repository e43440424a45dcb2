"""The lists answer an operator's questions about dead letters, retries, redriven jobs, timeouts and workers."""

from collections.abc import AsyncIterator
from typing import Any

import pytest

from raftq import AsyncClient, NewMessage
from raftq.api.inspection import dead_letter_origins
from raftq.cli.common import table_output
from raftq.queues.commands import Expire
from tests.cli.archive_helpers import archived as archived
from tests.cli.conftest import Raftq

pytestmark = pytest.mark.sweep


@pytest.fixture
async def client(raftq: Raftq, archived: list[str]) -> AsyncIterator[AsyncClient]:
    async with AsyncClient(raftq.node.url) as client:
        await client.define_queue("jobs", {"dead_letter_queue": "dead"})
        yield client


async def leased(client: AsyncClient, count: int, queue: str = "jobs") -> list[str]:
    await client.enqueue(queue, [NewMessage(body=number) for number in range(count)])
    return [message.receipt for message in await client.lease(queue, max=count)]


async def test_the_newest_dead_jobs_are_listed_whichever_queue_has_them(raftq: Raftq, client: AsyncClient) -> None:
    await client.define_queue("zip", {"dead_letter_queue": "zip.dead"})
    for queue, reason in ("jobs", "old"), ("zip", "old"), ("zip", "new"):
        await client.reject(queue, await leased(client, 40, queue), reason=reason)
    for limit in 10, 40:
        listed = (await raftq("jobs", "dead", f"--limit={limit}", "--json")).json
        assert ([job["error"] for job in listed["jobs"]], listed["complete"]) == (["new"] * limit, False)
    assert "add --newest" in (await raftq("messages", "peek", "zip.dead")).error
    assert "rejected: new" in (await raftq("messages", "peek", "zip.dead", "--newest")).out


async def test_why_names_the_latest_reason_beside_more_frequent_ones(raftq: Raftq, client: AsyncClient) -> None:
    for reason in "abcde":
        await client.reject("jobs", await leased(client, 2), reason=reason)
    await client.reject("jobs", await leased(client, 1), reason="today")
    assert '"today"' in (await raftq("why", "dead")).out


async def test_a_sample_does_not_claim_that_a_queue_has_no_dead_letters(raftq, client, monkeypatch) -> None:
    monkeypatch.setattr(dead_letter_origins, "STEPS_MAX", 2)
    await client.define_queue("zip", {"dead_letter_queue": "dead"})
    await client.reject("zip", await leased(client, 3, "zip"))
    await client.reject("jobs", await leased(client, 60))
    listed = await raftq("queues", "list")
    assert listed.out.endswith(" ?\n")
    assert "raftq jobs dead --queue zip" in listed.error


@pytest.mark.parametrize("command", ["jobs dead", "jobs finished", "reasons dead", "messages peek dead"])
async def test_a_narrow_terminal_keeps_the_error_and_the_time(raftq, client, monkeypatch, command: str) -> None:
    monkeypatch.setattr(table_output, "terminal_width", lambda: 80)
    error = "ConnectionError: the mail server is down, and so is its stand-in"
    await client.reject("jobs", await leased(client, 1), reason=error)
    row, detail = (await raftq(*command.split())).out.splitlines()[1:3]
    assert (len(row) <= 80, "Z  " in row, detail.endswith(error)) == (True, True, True)


def test_wide_characters_fill_two_columns() -> None:
    rows = [("注文が見つかりません", "1"), ("cafe\u0301", "2")]
    assert table_output.format_rows(rows, head=False, width=13) == ["注文が見…   1", "cafe\u0301        2"]


@pytest.mark.parametrize("settings", [{}, {"partitions": 2}])
async def test_only_the_retries_of_the_reason_become_ready(raftq: Raftq, client: AsyncClient, settings: Any) -> None:
    await client.define_queue("sms", settings)
    for reason in "no template 1", "no template 2", "no phone":
        await client.nack("sms", await leased(client, 1, "sms"), delay_seconds=3600, reason=reason)
    await client.enqueue("sms", [NewMessage(body=0, delay_seconds=3600, wait_for=name) for name in (None, "paid")])
    for arguments in [], ["--reason="], ["1-0-1", "--reason=x"]:
        assert (await raftq("messages", "ready", "sms", *arguments)).code
    assert (await raftq("messages", "ready", "sms", "--reason=no template 9")).out == "made 2 messages ready\n"
    assert (await client.stats("sms"))["delayed"] == 3


async def test_a_delay_that_a_later_attempt_chose_is_no_retry(raftq: Raftq, client: AsyncClient) -> None:
    await client.nack("jobs", await leased(client, 2), delay_seconds=0, reason="no template")
    snoozed, failing = await client.lease("jobs", max=2)
    await client.release("jobs", [snoozed.receipt], delay_seconds=3600)
    await client.release("jobs", [failing.receipt])
    [failing] = await client.lease("jobs")
    await client.nack("jobs", [failing.receipt], delay_seconds=3600, reason="no template")
    assert [reason.retries for reason in (await client.reasons("jobs")).reasons] == [1]
    await raftq("messages", "ready", "jobs", "--reason=no template")
    assert [message.id for message in await client.lease("jobs", max=2)] == [failing.id]
    assert (await raftq("messages", "show", "jobs", snoozed.id)).code == 0


async def test_a_filter_finds_the_newest_dead_job_behind_other_dead_letters(raftq: Raftq, client: AsyncClient) -> None:
    await client.define_queue("zip", {"dead_letter_queue": "zip.dead"})
    for queue, reason in ("jobs", "old"), ("zip", "new"):
        await client.enqueue(queue, [NewMessage(body=0, attributes={"kind": "Mail"})])
        await client.reject(queue, [(await client.lease(queue))[0].receipt], reason=reason)
    await client.reject("zip", await leased(client, 120, "zip"))
    listed = (await raftq("jobs", "dead", "--handler=Mail", "--limit=1", "--json")).json
    assert [job["error"] for job in listed["jobs"]] == ["new"]


async def test_each_earlier_id_of_a_redriven_job_leads_to_its_own_end(raftq: Raftq, client: AsyncClient) -> None:
    await client.reject("jobs", await leased(client, 3), reason="no template")
    letters = (await client.peek("dead")).messages
    done, moved, dropped = [letter.dead_letter.id for letter in letters if letter.dead_letter]
    for letter, queue in zip(letters, ("jobs", "other", "dead"), strict=True):
        if queue != "dead":
            await client.redrive_messages("dead", [letter.id], to=queue)
        await client.ack(queue, [(await client.lease(queue))[0].receipt])
    for queue, message_id in ("jobs", done), ("dead", letters[0].id):
        assert "after it was redriven" in (await raftq("messages", "show", queue, message_id)).out
    assert "may have been redriven" in (await raftq("messages", "show", "jobs", moved)).out
    assert "did not succeed" in (await raftq("messages", "show", "jobs", dropped)).out
    several = await raftq("messages", "show", "jobs", done, dropped, "--json")
    assert [job["state"] for job in several.json["jobs"]] == ["acked", "dead"]


async def finish_two_waits(raftq: Raftq, client: AsyncClient) -> str:
    """Ack a job that got its signal, and a job that timed out. Return the id of the second."""
    sent = await client.enqueue("jobs", [NewMessage(body=0, delay_seconds=1, wait_for=f"pay-{at}") for at in "ab"])
    await client.signal("jobs", "pay-a", "paid")
    raftq.node.replica.clock_ms += 2000
    raftq.node.replica.apply(Expire(100))
    await client.ack("jobs", [message.receipt for message in await client.lease("jobs", max=2)])
    return sent.messages[1].id


@pytest.mark.parametrize("settings", [{}, {"result_seconds": 60}])
async def test_every_view_of_a_finished_job_shows_its_signal_or_timeout(raftq, client, settings: Any) -> None:
    await client.define_queue("jobs", settings)
    late = await finish_two_waits(raftq, client)
    for command in "jobs finished", "archive list jobs":
        text = (await raftq(*command.split())).out
        assert ('pay-a: "paid"' in text, "pay-b: timed out" in text) == (True, True)
    assert "pay-b: timed out" in (await raftq("messages", "show", "jobs", late)).out
    assert "had timed out" in (await client.story(late)).text
    assert "acked, timed out" in (await raftq("messages", "find", "pay-b")).out
    assert (await raftq("jobs", "finished", "--timed-out")).error == "timed out: 1\n"
    assert "time out again" in (await raftq("archive", "replay", "jobs", "--dry-run")).error
    assert "time out again" not in (await raftq("archive", "replay", "jobs", "--dry-run", "--text=paid")).error


async def test_an_archive_without_bodies_calls_no_wait_timed_out(raftq: Raftq, client: AsyncClient) -> None:
    await raftq("queues", "set", "jobs", "--archive=no-bodies")
    await finish_two_waits(raftq, client)
    for command in "jobs finished", "archive list jobs":
        assert "pay-a: (not kept)" in (await raftq(*command.split())).out
    assert "does not know" in (await raftq("jobs", "finished", "--timed-out")).error


async def test_only_workers_that_request_or_hold_messages_are_live(raftq: Raftq, client: AsyncClient) -> None:
    await client.queue("jobs").enqueue(1)
    await client.lease("jobs", lease_seconds=600)
    replica, consumers = raftq.node.replica, raftq.node.api.shared.consumers
    consumers.record_request("default/jobs", "old", replica.clock_ms, application="version=1")
    replica.clock_ms += 31_000
    consumers.record_request("default/jobs", "new", replica.clock_ms, application="version=2")
    for queue in [], ["jobs"]:
        summary = (await raftq("queues", "consumers", *queue)).error
        assert summary == "live workers: 2 (1 of version 2), no longer seen: 1\n"


async def test_an_error_in_a_file_is_a_sentence_before_its_advice(raftq: Raftq) -> None:
    (raftq.folder / "jobs.jsonl").write_text('{"body": 1, "priority": "high"}\n')
    assert ". Correct the file" in (await raftq("write", "jobs", "jobs.jsonl", "--json-lines")).error
