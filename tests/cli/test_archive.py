"""`raftq archive`, and the archived messages in `raftq messages` and `raftq queues`."""

# ruff: noqa: F811 - imported fixtures

from datetime import UTC, datetime
from typing import Any

import pytest

from raftq import AsyncClient, NewMessage
from raftq.api.archive import routes
from raftq.client.connection.api_request import ApiRequest
from raftq.node.exit_codes import Exit
from raftq.queues.commands import Expire
from raftq.queues.views.view import View
from tests.cli.archive_helpers import archived  # noqa: F401 - fixtures
from tests.cli.conftest import Raftq


@pytest.mark.sweep
async def test_finished_messages_are_listed_shown_and_found(raftq: Raftq, archived: list[str]) -> None:
    assert "mails uses most of it" in (await raftq("archive")).out
    listed = await raftq(
        "archive", "list", "mails", "--since", "2020-01-01 14:00", "--text", "ADA", "--outcome", "acked"
    )
    assert listed.out.splitlines()[1].split()[::3][:2] == [archived[0], "acked"]
    assert ("bob" in listed.out, listed.error) == (False, "the archive is complete since the cluster was created\n")
    assert "add --all" in (await raftq("archive", "list", "mails", "--limit", "1")).error
    assert (await raftq("messages", "show", "mails", archived[1])).out.endswith("\nbob@example.org\n")
    several = await raftq("messages", "show", "mails", *archived, "9-0-9", "--json")
    assert [job["state"] for job in several.json["jobs"]] == ["acked", "acked", "unknown"]
    for text in ("bob@", archived[1]):
        [hit] = (await raftq("messages", "find", text, "--json")).json["messages"]
        assert (hit["queue"], hit["id"], hit["state"]) == ("mails", archived[1], "acked")


@pytest.mark.sweep
@pytest.mark.usefixtures("archived")
@pytest.mark.parametrize("settings", [(), ("--result-seconds", "1h"), ("--partitions", "2", "--result-seconds", "1h")])
@pytest.mark.parametrize("end", ["ack", "reject"])
async def test_an_id_alone_shows_the_call_logs_and_tracebacks_in_every_state(
    raftq: Raftq, settings: tuple[str, ...], end: str
) -> None:
    await raftq("queues", "create", "exports", "--dead-letter-queue", "dead", *settings)
    async with AsyncClient(raftq.node.url) as client:
        job = await client.queue("exports").enqueue({"customer": "ada"}, attributes={"kind": "shop.export"})
        for _ in range(2):
            [leased] = await client.lease("exports")
            await client.nack("exports", [leased.receipt], delay_seconds=0, traceback="in parse_address")
        log = {"id": job.id, "delivery": 1, "log": "found \x1b[2J3\nstate  acked\n", "age_seconds": 0}
        await client._exchange(ApiRequest("POST", "/v1/queues/exports/logs"), dict[str, Any], {"logs": [log]})
        retrying = (await raftq("messages", "show", job.id)).out
        [leased] = await client.lease("exports")
        await getattr(client, end)("exports", [leased.receipt])

    for shown in (retrying, (await raftq("messages", "show", job.id)).out):
        assert ("shop.export" in shown, '{"customer":"ada"}' in shown) == (True, True)
        assert "\nlog of attempt 1:\n  found \\x1b[2J3\n  state  acked\n" in shown
        assert "traceback of attempt 1:\n  in parse_address\n\ntraceback of attempt 2: as above\n" in shown
    as_json = (await raftq("messages", "show", job.id, "--json")).json
    assert (as_json["body"], len(as_json["story"]["logs"])) == ({"customer": "ada"}, 2)
    assert "give the id of a message" in (await raftq("messages", "show", "exports")).error


@pytest.mark.sweep
async def test_a_queue_keeps_less_and_is_forgotten_after_a_confirmation(raftq: Raftq, archived: list[str]) -> None:
    assert (await raftq("queues", "set", "mails", "--archive", "off")).code == 0
    assert (await raftq("queues", "show", "mails", "--json")).json["archive"] == "off"
    assert "add --yes" in (await raftq("archive", "forget", "mails")).error
    assert "after the command" in (await raftq("archive", "--namespace", "a", "forget", "mails", "--yes")).error
    assert (await raftq("messages", "show", "mails", archived[0])).code == 0
    assert (await raftq("archive", "forget", "mails", "--yes")).code == 0
    assert (await raftq("messages", "show", "mails", archived[0])).code != 0
    assert "mails is not archived" in (await raftq("archive", "list", "mails")).error


async def test_without_an_archive_the_commands_say_how_to_turn_it_on(raftq: Raftq) -> None:
    assert "RAFTQ_ARCHIVE_SECONDS" in (await raftq("archive")).out
    assert "RAFTQ_ARCHIVE_SECONDS" in (await raftq("archive", "list", "mails")).error
    await raftq("queues", "create", "mails")
    assert "cannot be undone, because the archive is off" in (await raftq("queues", "purge", "mails")).error
    assert "archive is off" in (await raftq("queues", "undelete", "mails")).error


@pytest.mark.sweep
@pytest.mark.usefixtures("archived")
async def test_a_replay_asks_first_and_a_relative_time_is_the_same_replay(raftq: Raftq) -> None:
    command = ("archive", "replay", "mails", "--since", "2h ago")
    assert "Enqueue 2 acked messages that left mails from" in (await raftq(*command)).error
    assert (await raftq(*command, "--yes")).out.startswith("replayed 2 messages of mails\nrange: from ")
    assert "add --again" in (await raftq(*command, "--yes")).out
    assert (await raftq("stats", "mails", "--json")).json["ready"] == 2
    assert "undelete mails can undo this" in (await raftq("queues", "purge", "mails")).error
    await raftq("queues", "set", "mails", "--archive", "no-bodies")
    assert "cannot be undone" in (await raftq("queues", "delete", "mails")).error


@pytest.mark.sweep
@pytest.mark.usefixtures("archived")
@pytest.mark.parametrize(("choice", "count"), [("skip", 0), ("send", 2)])
async def test_a_second_replay_of_the_same_jobs_needs_a_choice(raftq: Raftq, choice: str, count: int) -> None:
    await raftq("archive", "replay", "mails", "--since", "2h ago", "--yes")
    command = ("archive", "replay", "mails", "--yes")
    refused = await raftq(*command)
    assert (refused.code, "2 jobs could run twice" in refused.error) == (Exit.REFUSED, True)
    assert "--repeated skip" in (await raftq(*command, "--dry-run")).out
    counted = (await raftq(*command, "--dry-run", "--json")).json
    assert (counted["repeated"], counted["left"]) == (2, 0)

    for _ in range(2):
        assert (await raftq(*command, "--repeated", choice)).code == 0
    assert (await raftq("stats", "mails", "--json")).json["ready"] == 2 + count


@pytest.mark.usefixtures("archived")
async def test_a_replay_refuses_a_selection_that_is_probably_a_mistake(raftq: Raftq) -> None:
    for option, value, error in (
        ("--text", "", "would match every message"),
        ("--worker", "", "would match every message"),
        ("--since", "1400", "add a unit"),
        ("--until", "15.30", "write 15:30"),
        ("--since", "tomorrow 23:00", "in the future"),
    ):
        assert error in (await raftq("archive", "replay", "mails", option, value, "--yes")).error
    assert (await raftq("stats", "mails", "--json")).json["ready"] == 0


async def _finish_time(raftq: Raftq) -> datetime:
    """Ack a message of `late` in the middle of a second, and return the start of that second."""
    replica = raftq.node.replica
    replica.later((1500 - replica.wall_ms() % 1000) / 1000)
    await raftq("enqueue", "late", "x")
    await raftq("ack", "late", (await raftq("lease", "late")).out.split()[0])
    [message] = (await raftq("archive", "list", "late", "--json")).json["messages"]
    assert message["finished_at_ms"] % 1000
    replica.later(2)
    return datetime.fromtimestamp(message["finished_at_ms"] // 1000, UTC)


@pytest.mark.sweep
@pytest.mark.usefixtures("archived")
async def test_an_end_includes_the_whole_second_that_it_names(raftq: Raftq) -> None:
    listed = f"{await _finish_time(raftq):%Y-%m-%d %H:%M:%SZ}"
    assert listed in (await raftq("archive", "list", "late", "--since", listed, "--until", listed)).out
    ended = await raftq("archive", "replay", "late", "--until", listed, "--yes")
    assert f"replaying 1 acked message that left late until {listed}\n" in ended.error
    assert "add --again" in (await raftq("archive", "replay", "late", "--until", listed, "--yes")).out
    assert (await raftq("stats", "late", "--json")).json["ready"] == 1


@pytest.mark.usefixtures("archived")
async def test_a_replay_until_now_shows_its_length_and_runs_once(raftq: Raftq) -> None:
    command = ("archive", "replay", "mails", "--since", "23h ago", "--until", "now", "--yes")
    assert (await raftq(*command)).out.endswith(" (23 h)\n")
    assert "add --again" in (await raftq(*command)).out


@pytest.mark.usefixtures("archived")
async def test_the_undo_of_an_empty_deletion_names_the_purge_before_it(raftq: Raftq) -> None:
    await raftq("enqueue", "mails", "a", "b")
    await raftq("queues", "purge", "mails", "--yes")
    await raftq("queues", "delete", "mails", "--yes")
    undo = await raftq("queues", "undelete", "mails", "--dry-run")
    assert "An earlier purge removed 2 messages of mails" in undo.error


@pytest.mark.sweep
@pytest.mark.usefixtures("archived")
async def test_one_message_is_counted_in_the_singular(raftq: Raftq) -> None:
    replay, undo = ("archive", "replay", "other"), ("queues", "undelete", "other")
    assert "would enqueue 1 acked message that" in (await raftq(*replay, "--dry-run")).out
    assert "replayed 1 message of" in (await raftq(*replay, "--yes")).out
    assert "with 1 message until" in (await raftq(*replay, "--yes")).out
    await raftq("queues", "purge", "other", "--yes")
    assert "removed 1 message, and" in (await raftq(*undo, "--dry-run")).out
    assert "removed 1 message?" in (await raftq(*undo)).error
    assert "UTC, 1 message)" in (await raftq(*undo, "--purge", "999")).error


@pytest.mark.usefixtures("archived")
async def test_a_replay_says_that_a_purge_was_too_large_for_the_archive(raftq: Raftq) -> None:
    await raftq("enqueue", "mails", "x" * 90_000)
    await raftq("queues", "purge", "mails", "--yes")
    raftq.node.replica.apply(Expire(1000))
    ended = await raftq("archive", "replay", "mails", "--outcome", "purged", "--yes")
    assert ("would enqueue 0" in ended.out, "too large for the archive" in ended.error) == (True, True), ended
    assert "ready at once" not in ended.error


@pytest.mark.sweep
@pytest.mark.usefixtures("archived")
async def test_forget_waits_for_a_sweep_that_outlasts_a_request(raftq: Raftq, monkeypatch: pytest.MonkeyPatch) -> None:
    def take_a_step(view, real=View.is_erasing):
        states.append(real(view))
        raftq.node.replica.apply(Expire(1))
        return states[-1]

    states = []
    async with AsyncClient(raftq.node.url) as client:
        await client.enqueue("mails", [NewMessage(body="secret"), NewMessage(body="kept")])
        await client.ack("mails", [message.receipt for message in await client.lease("mails", max=1)])
    monkeypatch.setattr(routes, "_SHORT_SWEEP_SECONDS", 0)
    monkeypatch.setattr(routes, "_SWEEP_SECONDS_MAX", 0)
    monkeypatch.setattr(View, "is_erasing", take_a_step)
    monkeypatch.setattr("raftq.client.operations.archive._ERASURE_POLL_SECONDS", 0)
    assert (await raftq("archive", "forget", "mails", "--yes")).code == 0
    assert (states[:2], states[-1]) == ([True, True], False)


@pytest.mark.sweep
@pytest.mark.usefixtures("archived")
async def test_a_search_says_if_the_archive_keeps_no_bodies(raftq: Raftq) -> None:
    await raftq("queues", "set", "mails", "--archive", "no-bodies")
    assert "keeps no bodies of mails" in (await raftq("archive", "list", "mails", "--text", "zoe")).error


@pytest.mark.sweep
@pytest.mark.usefixtures("archived")
async def test_a_job_that_has_succeeded_after_a_redrive_still_shows_its_errors(raftq: Raftq) -> None:
    await raftq("queues", "create", "exports", "--dead-letter-queue", "dead", "--max-failures", "1")
    async with AsyncClient(raftq.node.url) as client:
        job = await client.queue("exports").enqueue("ada")
        [leased] = await client.lease("exports")
        await client.nack("exports", [leased.receipt], reason="no zip code")
        [letter] = (await client.peek("dead")).messages
        await raftq("messages", "redrive", "dead", letter.id)
        [leased] = await client.lease("exports")
        await client.ack("exports", [leased.receipt])

    shown = (await raftq("messages", "show", job.id)).out
    assert shown.startswith("It has left exports, and is in the archive.")
    assert "no zip code" in shown
