"""`raftq queues`, `topics` and `schedules` with a node."""

import asyncio
import re
from datetime import UTC, datetime, timedelta
from typing import Any, NoReturn

import pytest

from raftq import __version__
from raftq.client.client import AsyncClient
from raftq.client.errors import Unavailable
from raftq.node.exit_codes import Exit
from raftq.queues.commands import (
    DeleteQueue,
    PurgeQueue,
    Redrive,
)
from tests.cli.conftest import Raftq


async def test_a_queue_is_created_and_changed(raftq: Raftq) -> None:
    made = await raftq("queues", "create", "jobs", "--max-failures", "5", "--backoff", "1:3", "--json")
    assert (made.json["max_failures"], made.json["backoff"]["factor"]) == (5, 3.0)
    more = ("--max-bytes", "1MB", "--retention-seconds", "7d", "--backoff", "500ms:2:5m", "--json")
    other = (await raftq("queues", "create", "other", *more)).json
    assert (other["max_bytes"], other["retention_seconds"]) == (1_000_000, 604_800.0)
    assert other["backoff"] == {"initial_seconds": 0.5, "factor": 2.0, "max_seconds": 300.0}
    again = await raftq("queues", "create", "jobs")
    assert (again.code, "raftq queues set" in again.error) == (Exit.REFUSED, True)
    existing = await raftq("queues", "create", "jobs", "--if-missing", "--json")
    assert existing.json == made.json | {"dead_letters_to": "jobs.dead"}
    changed = await raftq("queues", "set", "jobs", "--lease-seconds", "9s", "--backoff", "default", "--json")
    assert changed.json == made.json | {"lease_seconds": 9.0, "backoff": None}
    assert "lease_seconds         9.0\n" in (await raftq("queues", "show", "jobs")).out


@pytest.mark.sweep
async def test_queues_are_listed_with_their_counts(raftq: Raftq) -> None:
    assert (await raftq("queues", "list")).error == "there are no queues: to create one, raftq enqueue jobs hello\n"
    await raftq("enqueue", "jobs", "a", "b")
    await raftq("enqueue", "other", "a")
    assert (await raftq("queues", "pause", "jobs")).out == "jobs is paused\n"
    head, row = (await raftq("queues", "list", "--prefix", "j")).out.splitlines()
    assert head.split()[:2] == ["queue", "ready"]
    assert re.match(r"jobs \(paused by [^)]+\) +2 ", row), row
    assert [queue["name"] for queue in (await raftq("queues", "list", "--json")).json["queues"]] == ["jobs", "other"]
    assert (await raftq("lease", "jobs")).code == Exit.NOT_ALL
    await raftq("queues", "resume", "jobs")
    assert (await raftq("lease", "jobs")).code == 0


async def test_activity_shows_who_did_what(raftq: Raftq) -> None:
    assert (await raftq("activity")).error == "no actions are known\n"
    await raftq("queues", "create", "jobs", "--lease-seconds", "60")
    await raftq("queues", "pause", "jobs")
    await raftq("queues", "create", "other", "--namespace", "team")
    head, *rows = (await raftq("activity")).out.splitlines()
    assert head.split() == ["when", "who", "did", "what", "changes"]
    assert [re.split("  +", row)[1:] for row in rows] == [
        ["127.0.0.1", "created", "queue team/other"],
        ["127.0.0.1", "paused", "queue jobs"],
        ["127.0.0.1", "created", "queue jobs", "lease_seconds=60.0"],
    ]
    assert (
        await raftq("activity", "--until", "2001-01-01")
    ).error == "no actions are known until 2001-01-01 00:00:00Z\n"
    assert (await raftq("activity", "--since", "2001-01-01 9:00")).out.splitlines() == [head, *rows]
    found = (await raftq("activity", "--queue", "jobs", "--limit", "1", "--json")).json
    assert [action["did"] for action in found["actions"]] == ["paused"]


async def test_a_timed_pause_shows_its_operator_and_its_end(raftq: Raftq) -> None:
    await raftq("queues", "create", "jobs")
    out = (await raftq("queues", "pause", "jobs", "--for", "30m")).out
    assert out.startswith("jobs is paused until 2")
    for command in (["list"], ["show", "jobs"]):
        assert (
            f"by operator 127.0.0.1 {out.removeprefix('jobs is paused ').strip()}"
            in (await raftq("queues", *command)).out
        )
    raftq.node.replica.later(1_800)
    assert not (await raftq("queues", "show", "jobs", "--json")).json["paused"]


async def test_stats_say_that_a_queue_is_paused(raftq: Raftq) -> None:
    await raftq("queues", "create", "jobs")
    assert (await raftq("stats", "jobs", "--json")).json["paused"] is False
    await raftq("queues", "pause", "jobs")
    assert ["paused", "yes"] in [line.split() for line in (await raftq("stats", "jobs")).out.splitlines()]


@pytest.mark.sweep
@pytest.mark.parametrize(
    "command",
    [
        "queues purge jobs",
        "queues delete jobs",
        "messages delete jobs 1-0-1",
        "messages cancel jobs 1-0-1",
        "topics delete t",
        "schedules delete s",
    ],
)
async def test_a_script_must_confirm_with_yes(raftq: Raftq, command: str) -> None:
    """Nothing is deleted without --yes."""
    await raftq("enqueue", "jobs", "a")
    await raftq("topics", "create", "t")
    await raftq("schedules", "set", "s", "hi", "--every", "5", "--queue", "jobs")
    before = raftq.node.replica.index
    refused = await raftq(*command.split())
    assert (refused.code, refused.error.count("\n"), raftq.node.replica.index) == (Exit.USAGE, 1, before)
    assert refused.error.endswith("add --yes\n")
    assert (await raftq(*command.split(), "--yes")).code == 0
    assert raftq.node.replica.index == before + 1


async def test_leases_of_a_worker_that_hangs_are_ended(raftq: Raftq) -> None:
    await raftq("enqueue", "jobs", "a", "b", "c")
    await raftq("lease", "jobs", "--max", "3")
    head, row = (await raftq("queues", "consumers", "jobs")).out.splitlines()
    assert (re.split("  +", head)[5:7], re.split("  +", row)[5]) == (["holds now", "since"], "3")
    assert re.split("  +", row)[1] == __version__
    worker = re.split("  +", row)[0]
    assert ["leased by", worker] in [
        re.split("  +", line) for line in (await raftq("messages", "show", "jobs", "1-0-1")).out.splitlines()
    ]
    refused = await raftq("leases", "end", "jobs", "--worker", worker)
    assert (refused.code, "may still be running, so the work may be done twice" in refused.error) == (Exit.USAGE, True)
    chosen = "leases", "end", "jobs", "--message", "1-0-1", "--message", "1-0-2", "--yes"
    assert (await raftq(*chosen)).out == "ended the leases of 2 messages of jobs\n"
    assert (await raftq(*chosen)).error == "nothing was changed: no such message of jobs is leased\n"
    rest = await raftq("leases", "end", "jobs", "--worker", worker, "--yes", "--json")
    assert rest.json["messages"] == 1
    assert (await raftq("leases", "end", "jobs", "--yes")).code == Exit.USAGE


async def test_groups_show_which_worker_blocks_them(raftq: Raftq) -> None:
    await raftq("queues", "create", "jobs", "--max-leased-per-group", "1")
    assert (await raftq("queues", "groups", "jobs")).error == "no message of jobs has a group key\n"
    for group in ("stuck", "stuck", "free"):
        await raftq("enqueue", "jobs", "a", "--group", group)
    [leased] = (await raftq("lease", "jobs", "--json")).json["messages"]
    [worker] = [one["worker"] for one in (await raftq("queues", "consumers", "jobs", "--json")).json["consumers"]]
    _, *rows = (await raftq("queues", "groups", "jobs")).out.splitlines()
    assert [[*row.split()[:5], *row.split()[7:9]] for row in rows] == [  # without since when the next one waits
        ["stuck", "1", "1", "1", "0", leased["id"], worker],
        ["free", "1", "0", "0", "0"],
    ]
    listed = (await raftq("queues", "groups", "jobs", "--json")).json["groups"]
    assert [one["group"] for one in listed] == ["stuck", "free"]


async def test_a_purge_prints_the_number_of_messages(raftq: Raftq) -> None:
    await raftq("enqueue", "jobs", "a", "b")
    assert (await raftq("queues", "purge", "jobs", "--yes")).out == "deleted 2 messages of jobs\n"
    assert isinstance(raftq.node.replica.applied[-1], PurgeQueue)


async def test_a_redrive_is_started_shown_and_cancelled(raftq: Raftq) -> None:
    await raftq("enqueue", "dead", "a", "b")
    await raftq("queues", "create", "jobs")
    begun = await raftq("queues", "redrive", "dead", "--to", "jobs", "--limit", "1", "--no-wait")
    assert begun.out == "running: 0 moved, 0 skipped, about 2 left\n"
    raftq.node.replica.later(1)
    assert (await raftq("queues", "redrive", "dead", "--status")).out == "done: 1 moved, 0 skipped\n"
    begun = await raftq("queues", "redrive", "dead", "--to", "jobs", "--rate", "1", "--no-wait", "--json")
    assert begun.json["messages_per_second"] == 1
    assert (await raftq("queues", "redrive", "dead", "--cancel")).out.startswith("cancelled: ")


async def test_a_redrive_that_is_followed_until_the_cluster_is_lost_may_have_had_an_effect(
    raftq: Raftq, monkeypatch: pytest.MonkeyPatch
) -> None:
    await raftq("queues", "create", "jobs", "--dead-letter-queue", "dead")
    await raftq("enqueue", "dead", "1")

    async def lose(*_: Any) -> NoReturn:
        raise Unavailable("no node accepted the request in time")

    monkeypatch.setattr(AsyncClient, "redrive_state", lose)
    ended = await raftq("queues", "redrive", "dead", "--to", "jobs", "--rate", "1")
    assert ended.code == Exit.OUTCOME_UNKNOWN
    assert "check with raftq queues redrive dead --status" in ended.error


async def test_a_redrive_fails_when_its_target_is_deleted(raftq: Raftq) -> None:
    await raftq("enqueue", "dead", "a", "b")
    await raftq("queues", "create", "jobs")
    following = asyncio.create_task(raftq("queues", "redrive", "dead", "--to", "jobs", "--rate", "1"))
    while not isinstance(raftq.node.replica.applied[-1], Redrive):
        await asyncio.sleep(0.01)
    raftq.node.replica.apply(DeleteQueue("default/jobs"))
    raftq.node.replica.later(1)
    ended = await following
    assert (ended.code, ended.out) == (Exit.REFUSED, "failed: 0 moved, 0 skipped\n")
    assert "the queue jobs was deleted" in ended.error
    assert (await raftq("queues", "redrive", "dead", "--status")).code == 0


@pytest.mark.sweep
async def test_a_topic_is_shown_with_its_subscriptions(raftq: Raftq) -> None:
    for command in ("create t", "subscribe t all", 'subscribe t red --filter {"color":["red"]}'):
        assert (await raftq("topics", *command.split())).code == 0
    assert (await raftq("topics", "publish", "t", "a", "-a", "color=red")).out == "queues: 2\n"
    assert (await raftq("topics", "publish", "t", "b")).out == "queues: 1\n"
    assert (await raftq("topics", "show", "t")).out.splitlines() == [
        "t: 2 messages published",
        "queue  filter",
        "all    none",
        'red    {"color":["red"]}',
    ]
    await raftq("topics", "unsubscribe", "t", "all")
    assert [one["queue"] for one in (await raftq("topics", "show", "t", "--json")).json["subscriptions"]] == ["red"]
    assert (await raftq("topics", "list")).out.splitlines()[1].split() == ["t", "2"]


async def test_a_subscription_keeps_its_filter_unless_one_is_given(raftq: Raftq) -> None:
    await raftq("topics", "create", "t")
    red = {"color": ["red"]}
    for given, filter_ in (
        (("--filter", '{"color": ["red"]}'), red),
        ((), red),
        (("--filter", "{}"), {}),
        ((), {}),
    ):
        answer = await raftq("topics", "subscribe", "t", "q", *given, "--json")
        assert answer.json["filter"] == filter_
        assert (await raftq("topics", "show", "t", "--json")).json["subscriptions"][0]["filter"] == filter_


async def test_a_filter_on_numbers_matches_an_attribute_that_is_a_number(raftq: Raftq) -> None:
    await raftq("topics", "create", "t")
    await raftq("topics", "subscribe", "t", "big", "--filter", '{"total": [{"numeric": [">=", 1000]}]}')
    as_text = await raftq("topics", "publish", "t", "a", "-a", "total=1500")
    assert (as_text.code, as_text.out) == (0, "queues: 0\n")
    assert as_text.error.endswith("send a number with --attribute-json total=1500\n")
    assert (await raftq("topics", "publish", "t", "a", "--attribute-json", "total=1500")) == (0, "queues: 1\n", "")


@pytest.mark.sweep
async def test_a_schedule(raftq: Raftq) -> None:
    times = ("--cron", "30 2 * * *", "--time-zone", "Europe/Berlin")
    made = await raftq(
        "schedules", "set", "nightly", "daily", "--queue", "reports", "--priority", "3", *times, "--json"
    )
    assert (made.json["cron"], made.json["message"]["body"], made.json["message"]["priority"]) == (times[1], "daily", 3)
    number = "1234567890.12345678901"
    exact = await raftq("schedules", "set", "exact", number, "--body-json", "--every", "1d", "--queue", "reports")
    assert exact.out.endswith(f"  {number}\n")
    assert (await raftq("schedules", "delete", "exact", "--yes")).code == 0
    await raftq("schedules", "set", "pulse", "ping", "--every", "5", "--queue", "reports")
    ran = await raftq("schedules", "run", "pulse", "--json")
    assert (await raftq("messages", "delete", "reports", ran.json["id"], "--yes")).code == 0
    raftq.node.replica.later(6)
    rows = [line.split("  ") for line in (await raftq("schedules", "list")).out.splitlines()]
    assert [row[0].strip() for row in rows] == ["schedule", "nightly", "pulse"]
    assert "ticks     1\n" in (await raftq("schedules", "show", "pulse")).out
    assert (await raftq("messages", "peek", "reports", "--json")).json["messages"][0]["body"] == "ping"


async def test_a_schedule_that_ends_shows_how_many_ticks_are_left(raftq: Raftq) -> None:
    made = await raftq("schedules", "set", "some", "hi", "--every", "60", "--queue", "reports", "--repeat", "2")
    assert re.search(r"^next +\S+ \S+, 2 left$", made.out, re.MULTILINE), made
    raftq.node.replica.later(61)
    assert ", 1 left " in (await raftq("schedules", "list")).out
    raftq.node.replica.later(61)
    assert "every 60 s  reports  ended " in (await raftq("schedules", "list")).out


async def test_a_paused_schedule_stays_paused_when_it_is_set_again(raftq: Raftq) -> None:
    definition = ("schedules", "set", "pulse", "ping", "--every", "60", "--queue", "reports", "--json")
    await raftq(*definition)
    assert await raftq("schedules", "pause", "pulse") == (0, "pulse is paused\n", "")
    assert (await raftq(*definition)).json["paused"]
    assert (await raftq("schedules", "resume", "pulse")).out.startswith("pulse is not paused; next tick: 2")
    assert not (await raftq(*definition)).json["paused"]


async def test_a_redrive_of_a_partitioned_queue_asks_for_a_partition(raftq: Raftq) -> None:
    assert (await raftq("queues", "create", "dead", "--partitions", "2")).code == 0
    ended = await raftq("queues", "redrive", "dead")
    assert (ended.code, "dead.0" in ended.error) == (Exit.REFUSED, True), ended


async def test_a_command_sees_one_namespace(raftq: Raftq) -> None:
    await raftq("enqueue", "jobs", "a", "--namespace", "billing")
    assert (await raftq("queues", "list", "--json")).json == {"queues": []}
    raftq.environment["RAFTQ_NAMESPACE"] = ""
    assert (await raftq("queues", "list", "--json")).json == {"queues": []}
    raftq.environment["RAFTQ_NAMESPACE"] = '"billing"\r'  # from an .env file
    assert [queue["name"] for queue in (await raftq("queues", "list", "--json")).json["queues"]] == ["jobs"]


async def test_a_command_without_a_namespace_ignores_the_variable(
    raftq: Raftq, caplog: pytest.LogCaptureFixture
) -> None:
    raftq.environment["RAFTQ_NAMESPACE"] = "billing"
    assert (await raftq("tokens", "list")).code == 0
    assert "RAFTQ_NAMESPACE" not in caplog.text


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("arguments", "code", "line"),
    [
        ("queues set jobs", Exit.USAGE, "add a setting to change"),
        ("queues set jobs --lease-seconds soon", Exit.USAGE, "'soon' is not a duration: write 30s, 5m"),
        ("queues set jobs --backoff 1s:2:never", Exit.USAGE, "'never' is not a duration"),
        (
            "queues set jobs --max-messages many",
            Exit.USAGE,
            "'many' is not a whole number: write digits only",
        ),
        ("queues set jobs --max-bytes 1.000", Exit.USAGE, "'1.000' is ambiguous: write 1000 or 1, or default"),
        ("queues set jobs --backoff 1:60", Exit.USAGE, "write 1:2:60 for a maximum, 1:60:1h for a factor of 60"),
        ("queues set jobs --backoff 1:05", Exit.USAGE, "'1:05' is ambiguous"),
        ("queues set jobs --max-bytes 99999999TB", Exit.USAGE, "is too large"),
        ("queues set jobs --dead-letter-queue none", Exit.USAGE, "'none' would be a queue"),
        ("queues create jobs --lease-seconds 0", Exit.REFUSED, "lease_seconds"),
        ("queues show nope", Exit.REFUSED, "There is no queue nope"),
        ("queues show ..", Exit.USAGE, "is not a valid name"),
        ("queues redrive jobs --filter {", Exit.USAGE, "is not a filter"),
        ("topics show nope", Exit.REFUSED, "There is no topic nope"),
        ("schedules set s hi --every 5", Exit.USAGE, "add either --cron or --every, and either --queue or --topic"),
        ("queues list --namespace a/b", Exit.REFUSED, "Raftq-Namespace"),
    ],
)
async def test_errors_are_one_line_and_an_exit_code(raftq: Raftq, arguments: str, code: Exit, line: str) -> None:
    ended = await raftq(*arguments.split())
    assert (ended.code, ended.out, ended.error.count("\n")) == (code, "", 1), ended
    assert line in ended.error


async def test_activity_until_a_time_that_is_ahead_shows_what_has_happened(raftq: Raftq) -> None:
    now = datetime.now(UTC)
    raftq.node.replica.clock_ms = int(now.timestamp() * 1000)
    await raftq("queues", "create", "jobs")
    period = f"--since={now - timedelta(hours=1):%H:%M}", f"--until={now + timedelta(hours=1):%H:%M}"
    assert "created" in (await raftq("activity", *period)).out
    swapped = await raftq("activity", "--since=1h", "--until=2h")
    assert (swapped.code, "is before --since" in swapped.error) == (Exit.USAGE, True)
