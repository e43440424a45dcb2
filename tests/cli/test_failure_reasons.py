"""Why messages failed, and what the command line does with all that failed for one reason."""

import asyncio
from collections import Counter
from itertools import count
from typing import Any

import pytest

from raftq import Worker
from raftq.cli.messages import commands, failure_reasons
from raftq.client.client import AsyncClient
from raftq.client.errors import Unavailable
from raftq.node.exit_codes import Exit
from tests.cli.conftest import Raftq

pytestmark = pytest.mark.sweep


@pytest.fixture
async def raftq(raftq: Raftq) -> Raftq:
    """The queue `dead` has three letters without a mailbox, and one without a template."""
    await raftq("queues", "create", "jobs", "--dead-letter-queue=dead", "--max-failures=1")
    for body, reason in (("a", "no mailbox 1"), ("b", "no template"), ("c", "no mailbox 2"), ("d", "no mailbox 3")):
        await raftq("enqueue", "jobs", body)
        [leased] = (await raftq("lease", "jobs", "--json")).json["messages"]
        assert (await raftq("nack", "jobs", leased["receipt"], f"--reason={reason}")).code == 0
    return raftq


async def ready(raftq: Raftq, queue: str) -> list[str]:
    return [one["body"] for one in (await raftq("messages", "peek", queue, "--json")).json["messages"]]


async def test_reasons_are_listed_with_their_counts(raftq: Raftq) -> None:
    code, out, error = await raftq("reasons", "dead")
    head, *rows = [line.split() for line in out.splitlines()]
    assert (code, error, head) == (0, "", ["messages", "first", "last", "from", "reason"])
    assert [(row[0], " ".join(row[6:])) for row in rows] == [("3", 'like "no mailbox 1"'), ("1", "no template")]
    assert (await raftq("reasons", "dead", "--json")).json["reasons"][0]["count"] == 3


async def test_a_message_is_shown_with_its_reason(raftq: Raftq) -> None:
    assert "\nfailed with     no template\n" in (await raftq("messages", "show", "dead", "2-0-2")).out
    [row] = (await raftq("messages", "peek", "dead", "--reason", "no mailbox 7", "--limit=1")).out.splitlines()[1:]
    assert row.endswith("  no mailbox 1  a")


async def test_messages_are_redriven_by_reason(raftq: Raftq) -> None:
    ended = await raftq("queues", "redrive", "dead", "--reason", "no mailbox 7", "--limit=2")
    assert (ended.code, ended.out) == (0, "done: 2 moved, 0 skipped\n")
    assert (await ready(raftq, "jobs"), await ready(raftq, "dead")) == (["a", "c"], ["b", "d"])


async def test_a_redrive_says_that_no_message_has_the_reason(raftq: Raftq) -> None:
    ended = await raftq("queues", "redrive", "dead", "--reason", "typo")
    assert (ended.code, ended.out) == (0, "done: 0 moved, 0 skipped\n")
    assert ended.error == "no message of dead matches --reason. To list the reasons: raftq reasons dead\n"


async def test_messages_are_deleted_by_reason(raftq: Raftq) -> None:
    refused = await raftq("messages", "delete", "dead", "--reason", "no mailbox 7")
    assert refused.code == Exit.USAGE
    assert "Delete 3 messages of dead that failed with no mailbox 7?" in refused.error
    assert (await raftq("messages", "delete", "dead", "--reason", "no mailbox 7", "--yes")).out == "deleted 3\n"
    assert await ready(raftq, "dead") == ["b"]


async def test_a_deletion_first_shows_the_different_texts_and_can_be_narrowed(raftq: Raftq) -> None:
    refused = await raftq("messages", "delete", "dead", "--reason", "no mailbox 7")
    assert [line.split(None, 1) for line in refused.error.splitlines()[:3]] == [["1", f"no mailbox {n}"] for n in "123"]
    await raftq("messages", "delete", "dead", "--reason", "no mailbox 7", "--text", "mailbox 2", "--yes")
    assert await ready(raftq, "dead") == ["a", "b", "d"]


async def test_a_deletion_by_reason_first_counts_the_jobs_that_have_not_failed_for_good(raftq: Raftq) -> None:
    assert "for good" not in (await raftq("messages", "delete", "dead", "--reason=no mailbox 7")).error
    await raftq("queues", "redrive", "dead", "--reason=no mailbox 7")
    await raftq("lease", "jobs")
    refused = await raftq("messages", "delete", "jobs", "--reason=no mailbox 7")
    assert "2  not run since a redrive" in refused.error
    assert "1  running" in refused.error


def test_many_similar_texts_hide_no_other_text(capsys: pytest.CaptureFixture[str]) -> None:
    failure_reasons.print_texts(Counter([*(f"upstream 410, order {n}" for n in range(99)), "upstream 503, order 1"]))
    lines = capsys.readouterr().err.splitlines()
    assert (lines[1].strip(), lines[-1].strip()) == ("1  upstream 503, order 1", "80  with 80 other texts")


async def test_dead_letters_are_counted_listed_redriven_and_deleted_by_origin(raftq: Raftq) -> None:
    await raftq("queues", "create", "mails", "--dead-letter-queue=dead")
    await raftq("enqueue", "mails", "e")
    [leased] = (await raftq("lease", "mails", "--json")).json["messages"]
    await raftq("messages", "reject", "mails", leased["receipt"], "--reason=no mailbox 4")
    listed = [line.split() for line in (await raftq("queues", "list")).out.splitlines()]
    assert [(row[0], row[-1]) for row in listed] == [("queue", "dead"), ("dead", "-"), ("jobs", "4"), ("mails", "1")]
    assert "jobs (3), mails (1)" in (await raftq("reasons", "dead")).out
    assert "jobs" not in (await raftq("reasons", "dead", "--origin=mails")).out
    assert len((await raftq("messages", "peek", "dead", "--origin=mails")).out.splitlines()) == 2
    assert (await raftq("messages", "delete", "dead", "--origin=jobs", "--reason=no mailbox 7", "-y")).code == 0
    assert (await raftq("queues", "redrive", "dead", "--origin=mails")).out == "done: 1 moved, 0 skipped\n"
    assert (await ready(raftq, "mails"), await ready(raftq, "dead")) == (["e"], ["b"])


async def test_the_list_of_queues_sends_no_request_for_an_empty_dead_letter_queue(
    raftq: Raftq, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def read_origins(_client: object, queue: str) -> None:
        requested.append(queue)

    requested: list[str] = []
    monkeypatch.setattr("raftq.cli.queues.queue_list._read_origins", read_origins)
    await raftq("queues", "create", "mails", "--dead-letter-queue=mails.dead")
    await raftq("queues", "create", "mails.dead")
    counts = {line.split()[0]: line.split()[-1] for line in (await raftq("queues", "list")).out.splitlines()}
    assert (counts["mails"], requested) == ("0", ["dead"])


async def test_messages_that_cannot_be_deleted_are_counted(raftq: Raftq) -> None:
    await raftq("lease", "dead")
    ended = await raftq("messages", "delete", "dead", "--reason", "no mailbox 7", "--yes")
    assert (ended.code, ended.out) == (Exit.NOT_ALL, "deleted 2\n")
    assert ended.error.endswith("\nraftq: 1 of 3 messages were not deleted: 1 leased\n")


@pytest.mark.parametrize(
    "arguments",
    [
        ("messages", "delete", "dead", "--yes"),
        ("messages", "delete", "dead", "2-0-1", "--reason=x", "--yes"),
        ("messages", "delete", "dead", "--reason=", "--yes"),
        ("messages", "delete", "dead", "--origin=", "--yes"),
        ("messages", "delete", "dead", "--origin=jobs", "--text=", "--yes"),
        ("queues", "redrive", "dead", "--origin="),
        ("queues", "redrive", "dead", "--reason="),
        ("queues", "redrive", "dead", "--reason=x", "--rate=5"),
    ],
)
async def test_an_empty_or_unclear_reason_changes_nothing(raftq: Raftq, arguments: tuple[str, ...]) -> None:
    """An empty one, perhaps of a missing variable in a script, must not stand for all messages."""
    assert (await raftq(*arguments)).code == Exit.USAGE
    assert await ready(raftq, "dead") == ["a", "b", "c", "d"]


async def test_a_redrive_by_reason_that_ends_early_may_have_had_an_effect(
    raftq: Raftq, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftq.client.operations.message_pages.PAGE_MESSAGES", 1)
    redrive, calls = AsyncClient.redrive_messages, count()

    async def lose_second(*given: Any, **options: Any) -> Any:
        if next(calls):
            raise Unavailable("no node accepted the request in time")
        return await redrive(*given, **options)

    monkeypatch.setattr(AsyncClient, "redrive_messages", lose_second)
    assert (await raftq("queues", "redrive", "dead", "--reason", "no mailbox 7")).code == Exit.OUTCOME_UNKNOWN
    assert await ready(raftq, "jobs") == ["a"]


@pytest.fixture
async def redrives_advance(raftq: Raftq, monkeypatch: pytest.MonkeyPatch) -> None:
    """The node of the tests does the steps of a redrive only when its clock is moved."""
    read = AsyncClient.redrive_state
    loop = asyncio.get_running_loop()

    async def advance_and_read(client: AsyncClient, queue: str) -> Any:
        loop.call_soon_threadsafe(raftq.node.replica.later, 1)
        return await read(client, queue)

    monkeypatch.setattr("raftq.cli.queues.redrive._POLL_SECONDS", 0)
    monkeypatch.setattr(AsyncClient, "redrive_state", advance_and_read)


@pytest.mark.usefixtures("redrives_advance")
async def test_a_redrive_says_why_it_skipped_messages(raftq: Raftq) -> None:
    await raftq("enqueue", "dead", "plain")
    await raftq("queues", "delete", "jobs", "--yes")
    ended = await raftq("queues", "redrive", "dead")
    assert (ended.code, ended.out) == (0, "done: 0 moved, 5 skipped\n")
    assert ended.error.splitlines() == [
        "skipped: 4 from jobs, which does not exist: create it, or name a queue with --to",
        "skipped: 1 not dead-lettered, so without a queue to return to: name one with --to",
    ]
    no_queue = "without a queue to return to (name one with --to)\n"
    stays = f"{no_queue.strip()}, or in a group with strict_order\n"
    assert (await raftq("queues", "redrive", "dead", "--status")).error == f"skipped: 5 {no_queue}"
    assert (await raftq("queues", "redrive", "dead", "--reason=no template")).error == f"skipped: 1 {stays}"
    ended = await raftq("messages", "redrive", "dead", "2-0-1", "2-0-99")
    assert ended.error == f"raftq: 2 of 2 messages were not changed: 1 gone from this queue, 1 {stays}"


@pytest.mark.usefixtures("redrives_advance")
async def test_a_redrive_says_why_the_jobs_of_strict_groups_stay(raftq: Raftq) -> None:
    for queue in "ledger", "other":
        await raftq("queues", "create", queue)
    await raftq("queues", "set", "ledger", "--strict-order", "yes")
    await raftq("enqueue", "ledger", "1", "--group", "ada")

    assert "1 in groups with strict_order" in (await raftq("queues", "redrive", "ledger", "--to", "other")).error


@pytest.mark.usefixtures("redrives_advance")
async def test_a_redrive_names_the_option_that_skipped_messages(raftq: Raftq) -> None:
    ended = await raftq("queues", "redrive", "dead", '--filter={"kind": ["mail"]}')
    assert ended.error == "skipped: 4 not matching --filter\n"
    await raftq("queues", "redrive", "dead", "--limit=1")
    [leased] = (await raftq("lease", "jobs", "--json")).json["messages"]
    await raftq("nack", "jobs", leased["receipt"])
    ended = await raftq("queues", "redrive", "dead", "--max-redrives=1")
    assert ended.out == "done: 3 moved, 1 skipped\n"
    assert ended.error == "skipped: 1 already redriven as often as --max-redrives 1 allows\n"


async def test_a_peek_that_finds_nothing_names_the_reason_it_looked_for(raftq: Raftq) -> None:
    ended = await raftq("messages", "peek", "dead", "--reason=timeout")
    assert ended.error == "no message of dead is ready and failed with timeout\n"


@pytest.mark.usefixtures("redrives_advance")
async def test_a_redrive_mentions_messages_that_are_not_ready(raftq: Raftq) -> None:
    await raftq("enqueue", "dead", "later", "--delay=1d")
    ended = await raftq("queues", "redrive", "dead")
    assert ended.out == "done: 4 moved, 0 skipped\n"
    assert ended.error == "1 leased or delayed messages stay in dead: a redrive moves ready ones\n"


async def test_a_failure_without_a_reason_is_not_denied(raftq: Raftq) -> None:
    await raftq("enqueue", "mails", "a")
    [leased] = (await raftq("lease", "mails", "--json")).json["messages"]
    await raftq("nack", "mails", leased["receipt"])
    assert (await raftq("reasons", "mails")).error == "no message of mails has failed with a reason\n"


@pytest.mark.parametrize("settings", [(), ("--partitions=2",)])
async def test_deleting_a_group_leaves_groups_with_similar_keys(raftq: Raftq, settings: tuple[str, ...]) -> None:
    await raftq("queues", "create", "crm", *settings)
    for group in ("customer-1", "customer-12", "customer-107"):
        await raftq("enqueue", "crm", "a", "about customer-1", "--group", group)
    assert (await raftq("messages", "delete", "crm", "--group=", "--yes")).code == Exit.USAGE
    refused = await raftq("messages", "delete", "crm", "--group=customer-1")
    assert "Delete 2 messages of crm in the group customer-1?" in refused.error
    assert (await raftq("messages", "delete", "crm", "--group=customer-1", "--yes")).out == "deleted 2\n"
    left = []
    for queue in ("crm.0", "crm.1") if settings else ("crm",):
        left += (await raftq("messages", "peek", queue, "--json")).json["messages"]
    assert sorted(message["group"] for message in left) == ["customer-107"] * 2 + ["customer-12"] * 2


async def test_the_groups_of_a_fair_queue_show_only_what_is_counted(raftq: Raftq) -> None:
    await raftq("queues", "create", "crm", "--fair=yes")
    await raftq("enqueue", "crm", "a", "b", "c", "--group=acme")
    await raftq("lease", "crm")
    code, out, error = await raftq("queues", "groups", "crm")
    assert (code, error) == (0, "")
    lines = out.splitlines()
    assert [line.split()[:3] for line in lines] == [["group", "ready", "leased"], ["acme", "2", "1"]]


async def test_the_reasons_beyond_the_limit_share_one_row(raftq: Raftq, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftq.api.routes.messages.failure_reasons.REASONS_MAX", 1)
    assert (await raftq("reasons", "dead")).out.splitlines()[-1].split() == ["1", "(other", "reasons)"]


@pytest.mark.usefixtures("redrives_advance")
async def test_a_redrive_of_the_source_queue_advises_a_command_that_works(raftq: Raftq) -> None:
    ended = await raftq("queues", "redrive", "jobs")
    assert (ended.code, ended.out) == (0, "done: 0 moved, 0 skipped\n")
    ended = await raftq(*ended.error.partition(": raftq ")[2].split())
    assert (ended.out, ended.error) == ("done: 4 moved, 0 skipped\n", "")


async def test_a_job_whose_retries_are_used_up_shows_all_its_failures_and_its_first_enqueue(
    raftq: Raftq, monkeypatch: pytest.MonkeyPatch
) -> None:
    worker = Worker(raftq.node.url, retries=2, backoff_seconds=0)

    @worker.task
    async def charge() -> None:
        raise KeyError("card")

    await charge.aenqueue()
    await worker.run(signals=False, until_empty=True)
    async with AsyncClient(raftq.node.url) as client:
        [letter] = (await client.peek("raftq.tasks.dead")).messages

    monkeypatch.setattr(commands, "format_utc", lambda at_ms: str(at_ms or "-"))
    call, headline, *lines = (await raftq("messages", "show", letter.id)).out.splitlines()
    rows = [line.split() for line in lines]

    assert call.endswith(".charge()")
    assert headline.endswith("its worker gave up at attempt 3: KeyError: 'card'.")
    assert ["deliveries", "3"] in rows
    assert ["failures", "3"] in rows
    assert ["enqueued", str(letter.dead_letter.enqueued_at_ms)] in rows


@pytest.mark.parametrize("result_seconds", [None, 60])
@pytest.mark.parametrize("retries", [0, 1])
async def test_a_dead_job_is_summed_up_with_its_last_error_only(raftq: Raftq, retries, result_seconds) -> None:
    worker = Worker(raftq.node.url, retries=retries, backoff_seconds=0)
    errors = [OSError("last"), KeyError("earlier")][: retries + 1]

    @worker.task(result_seconds=result_seconds)
    async def charge() -> None:
        raise errors.pop()

    job = await charge.aenqueue()
    await worker.run(signals=False, until_empty=True)

    headline, table, *_ = (await raftq("messages", "show", job.id)).out.split("\n\n")
    assert headline.endswith(f"its worker gave up at attempt {retries + 1}: OSError: last.")
    assert ("OSError: last" in table, "earlier" in table) == (True, False)


@pytest.mark.usefixtures("redrives_advance")
async def test_a_redrive_to_another_queue_moves_live_jobs_only_on_request(raftq: Raftq) -> None:
    await raftq("queues", "create", "spare")
    await raftq("enqueue", "jobs", "live")

    ended = await raftq("queues", "redrive", "jobs", "--to", "spare")
    assert (ended.code, await ready(raftq, "jobs")) == (Exit.USAGE, ["live"])
    assert (await raftq("queues", "redrive", "jobs", "--to", "spare", "--reason=x")).code == Exit.USAGE

    assert (await raftq("queues", "redrive", "jobs", "--to", "spare", "--live")).out == "done: 1 moved, 0 skipped\n"
    assert (await raftq(*ended.error.partition(": raftq ")[2].split())).out == "done: 4 moved, 0 skipped\n"
    assert await ready(raftq, "spare") == ["live", "a", "b", "c", "d"]


@pytest.mark.usefixtures("redrives_advance")
async def test_a_queue_without_dead_letters_of_its_own_is_redriven_to_another_without_an_option(raftq: Raftq) -> None:
    await raftq("queues", "create", "mails", "--dead-letter-queue=dead")
    await raftq("enqueue", "mails", "live")
    assert (await raftq("queues", "redrive", "mails", "--to", "jobs")).out == "done: 1 moved, 0 skipped\n"
    assert (await raftq("queues", "redrive", "dead", "--to", "mails")).out == "done: 4 moved, 0 skipped\n"
