"""`raftq why`: why work is stuck, for people and scripts."""

import re
from typing import Any, cast
from unittest import mock

import click
import pytest

from raftq import AsyncClient, Grant
from raftq.api.diagnosis.cause_types import TEMPLATES, CauseType
from raftq.cli import commands
from raftq.cli.monitoring import unserved_queues, why_stuck
from raftq.node.exit_codes import Exit
from tests.api.observed_machine import restart
from tests.cli.conftest import Raftq


async def test_all_is_well_takes_one_line(raftq: Raftq) -> None:
    assert await raftq("why") == (0, "nothing is stuck\n", "")
    await raftq("enqueue", "jobs", "a", "b")
    await raftq("lease", "jobs")
    assert await raftq("why", "jobs") == (0, "jobs: nothing is stuck. Its messages: 1 ready, 1 leased, 0 delayed\n", "")


async def test_the_headline_admits_failures_that_are_no_cause_yet(raftq: Raftq) -> None:
    restart(cast("Any", raftq.node))
    await raftq("enqueue", "jobs", "a", "b")
    async with AsyncClient(raftq.node.url) as client:
        good, bad = await client.lease("jobs", max=2)
        await client.ack("jobs", [good.receipt])
        await client.nack("jobs", [bad.receipt])
    for arguments in (["why"], ["why", "jobs"]):
        ended = await raftq(*arguments)
        headline, counts, _ = ended.out.splitlines()
        assert ended.code == 0
        assert "nothing is stuck, but attempts have failed" in headline
        assert counts.startswith("  jobs: 1 of 2 since ")
    assert (await raftq("why", "--json")).json["recent_failures"][0]["failed"] == 1


async def test_stuck_work_has_an_exit_code_of_its_own(raftq: Raftq) -> None:
    await raftq("enqueue", "jobs", "a", "b")
    raftq.node.replica.later(300)
    for arguments in (["why"], ["why", "jobs"]):
        ended = await raftq(*arguments)
        assert (ended.code, ended.error) == (Exit.STUCK, "")
        head, text, help_text = ended.out.splitlines()
        assert head == "stuck  jobs  (no-consumer)"
        assert text.strip().startswith("No consumer has asked for messages of `jobs` since ")
        assert "Start a worker." in help_text


async def test_what_deserves_only_a_look_is_no_failure(raftq: Raftq) -> None:
    await raftq("enqueue", "jobs", "a")
    await raftq("queues", "pause", "jobs")
    ended = await raftq("why")
    assert (ended.code, ended.out.splitlines()[0]) == (0, "look   jobs  (paused)")
    ended = await raftq("why", "jobs", "--json")
    assert ([cause["type"] for cause in ended.json["causes"]], ended.json["muted"]) == (["paused"], [])


async def test_the_worst_causes_come_first_and_the_rest_is_counted(
    raftq: Raftq, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(why_stuck, "CAUSES_MAX", 2)
    for queue in ("a", "b", "c"):
        await raftq("enqueue", queue, "x")
    await raftq("queues", "pause", "a")
    raftq.node.replica.later(300)
    ended = await raftq("why")
    heads = [line for line in ended.out.splitlines() if not line.startswith(" ")]
    assert heads == ["stuck  b  (no-consumer)", "stuck  c  (no-consumer)", "and 1 more: name a QUEUE, or add --json"]


async def test_a_large_backlog_comes_before_a_small_one_that_is_older(raftq: Raftq) -> None:
    await raftq("enqueue", "few", "x")
    raftq.node.replica.later(600)
    for _ in range(4):
        await raftq("enqueue", "many", "x")
    raftq.node.replica.later(300)
    assert [cause["queue"] for cause in (await raftq("why", "--json")).json["causes"]] == ["many", "few"]


@pytest.mark.sweep
async def test_many_queues_with_the_same_cause_are_one(raftq: Raftq) -> None:
    for at in range(8):
        await raftq("enqueue", f"jobs-{at}", "x")
    await raftq("queues", "pause", "jobs-7")
    raftq.node.replica.later(300)
    head, text, _, *others = (await raftq("why")).out.splitlines()
    assert head == "stuck  7 queues  (no-consumer)"
    assert text.strip().startswith("`jobs-0`, `jobs-1`, `jobs-2` and 4 more. The first: No consumer has asked")
    assert others[0] == "look   jobs-7  (paused)"


@pytest.mark.sweep
async def test_a_type_is_muted_for_one_queue(raftq: Raftq) -> None:
    for queue in ("jobs", "other"):
        await raftq("enqueue", queue, "a")
        await raftq("queues", "pause", queue)
    assert (await raftq("why", "jobs", "--mute", "paused", "--mute", "full")).out == "muted for jobs: full, paused\n"
    raftq.node.forget_causes()
    assert [cause["queue"] for cause in (await raftq("why", "--json")).json["causes"]] == ["other"]
    assert "muted: paused, full. To list one again: raftq why jobs --unmute TYPE\n" in (await raftq("why", "jobs")).out
    assert (await raftq("why", "jobs", "--unmute", "full", "--json")).json == {"muted": ["paused"]}


async def test_a_wrong_mute_says_what_to_write(raftq: Raftq) -> None:
    await raftq("enqueue", "jobs", "a")
    ended = await raftq("why", "--mute", "paused")
    assert (ended.code, "raftq why QUEUE --mute TYPE" in ended.error) == (Exit.USAGE, True)
    ended = await raftq("why", "jobs", "--mute", "pause")
    print(ended)
    assert ended.code == Exit.REFUSED
    assert (await raftq("why", "none")).code == Exit.REFUSED


@pytest.mark.sweep
@pytest.mark.parametrize("kind", TEMPLATES)
def test_the_commands_that_help_exist(kind: CauseType) -> None:
    for words in re.findall(r"`raftq ([^`]+)`", TEMPLATES[kind].help):
        command: click.Command | None = commands.raftq
        for word in words.split():
            if isinstance(command, click.Group):
                command = command.get_command(click.Context(command), word)
                assert command is not None, words
            elif word.startswith("--"):
                assert command is not None
                assert word in {flag for option in command.params for flag in option.opts}, words


@pytest.mark.sweep
async def test_a_queue_shows_its_dropped_duplicates_and_skipped_ticks(raftq: Raftq) -> None:
    async with AsyncClient(raftq.node.url) as client:
        for queue in ("jobs", "other"):
            message = {"body": 1, "dedup_until": "done"}
            await client.define_schedule(f"sync-{queue}", {"interval_seconds": 60, "queue": queue, "message": message})
        for _ in range(4):
            raftq.node.replica.later(60)
            await client.queue("jobs").enqueue(1, dedup_id="same")
        duplicates = (await client.stats("jobs"))["totals"]["duplicates"]
    *_, dropped, skipped = (await raftq("why", "jobs")).out.splitlines()
    assert dropped.startswith(f"dropped duplicates: {duplicates} ")
    assert skipped.startswith("skipped ticks of sync-jobs: 3 ")
    assert (await raftq("why", "jobs", "--json")).json["skipped_ticks"] == {"sync-jobs": 3}


@pytest.mark.sweep
async def test_the_summary_names_a_queue_without_a_worker_before_it_is_stuck(raftq: Raftq) -> None:
    for queue in "forgotten", "served", "muted":
        await raftq("enqueue", queue, "a", "b")
    await raftq("lease", "served")
    await raftq("why", "muted", "--mute", "no-consumer")

    ended = await raftq("why")
    assert ended.code == 0
    assert ended.out.splitlines()[:2] == [
        "nothing is stuck yet",
        "messages wait, but no worker requests them, in forgotten",
    ]
    assert (await raftq("why", "--json")).json == {"causes": []}


async def test_the_summary_names_it_beside_the_cause_of_another_queue(raftq: Raftq) -> None:
    for queue in "forgotten", "resting":
        await raftq("enqueue", queue, "a")
    await raftq("queues", "pause", "resting")

    ended = await raftq("why")
    assert "(paused)" in ended.out
    assert "no worker requests them, in forgotten\n" in ended.out


async def test_the_summary_admits_an_unfinished_search_for_such_queues(raftq: Raftq, monkeypatch) -> None:
    monkeypatch.setattr(unserved_queues, "_candidates", mock.Mock(side_effect=TimeoutError))
    assert "not all queues were checked" in (await raftq("why")).out


async def test_a_narrow_token_gets_the_queues_without_a_worker_that_it_may_see(raftq: Raftq) -> None:
    for queue in "shop.mails", "exact", "foreign":
        await raftq("enqueue", queue, "a")
    grants = [Grant(scope="consume", names=names) for names in ("shop.*", "exact", "missing")]
    async with AsyncClient(raftq.node.url) as client:
        token = await client.create_token("shop", grants)
    raftq.node.tokens_required = True
    raftq.environment["RAFTQ_TOKEN"] = token.token

    out = (await raftq("why")).out
    assert "no worker requests them, in exact, shop.mails\n" in out
    assert "not all queues" not in out


async def test_the_id_of_a_job_leads_to_the_job_and_not_to_a_new_queue(raftq: Raftq) -> None:
    ended = await raftq("why", "19-0-4")
    missing = await raftq("why", "mails")

    assert "raftq messages show" in ended.error
    assert "create" not in ended.error
    assert ended.code == missing.code
