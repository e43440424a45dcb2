"""Each command that raftq advises touches only its subject, beside another queue and a shared dead-letter queue."""

import re
import shlex
from typing import Any

import pytest

from raftq.node.exit_codes import Exit
from raftq.replication.commands import Void
from tests.api.archive.conftest import cluster  # noqa: F401 - a fixture
from tests.api.conftest import serve  # noqa: F401 - a fixture
from tests.cli.helpers import FACTS, _finding_of_each_cause
from tests.cli.repairs_helpers import Site, site  # noqa: F401 - fixtures

pytestmark = pytest.mark.sweep

# ruff: noqa: F811

#: A command that can change queues or messages, up to the end of its clause.
COMMAND = re.compile(
    r"raftq ((?:queues|messages|move|leases|quarantine|archive|batches) .*?)(?=`|[.,] | && | can |$)", re.MULTILINE
)
CONFIRMED = ("delete", "undelete", "purge", "replay", "end")


async def fill(site: Site, **settings: Any) -> None:
    for queue in "mails", "jobs":
        await site.client.define_queue(queue, {"dead_letter_queue": "dead"} | (settings if queue == "jobs" else {}))
        await site.send(queue)
        await site.client.reject(queue, [message.receipt for message in await site.client.lease(queue)])
        await site.send(queue)
        await site.client.signal(queue, "paid")


async def state_of_mails(site: Site) -> list[Any]:
    client = site.client
    letters = (await client.peek("dead", origin="mails")).messages
    return [letters, await client.peek("mails"), await client.queue_settings("mails"), await client.signals("mails")]


async def follow(site: Site, advice: str, placeholders: dict[str, str] | None = None) -> list[str]:
    """Run the commands in the advice, and return the errors."""
    before, errors = await state_of_mails(site), []
    commands = COMMAND.findall(advice)
    assert commands, advice
    for command in commands:
        words = [(placeholders or {}).get(word, word) for word in shlex.split(command)]
        if words[:2] == ["queues", "redrive"] and "--origin" not in words:
            words.append("--no-wait")
        ended = await site.raftq(*words, *["--yes"] * (words[1] in CONFIRMED))
        site.cluster.expire()
        assert await state_of_mails(site) == before, command
        if ended.code and not (ended.code == Exit.USAGE and command == "queues set jobs"):  # the user adds a setting
            errors.append(f"{command}: {ended.error}")
    return errors


@pytest.mark.parametrize("settings", [{"paused": False}, {"partitions": 1}, {"partitions": 2}])
async def test_the_next_steps_of_a_move(site, settings) -> None:
    await fill(site, **settings)
    await site.client.pause("jobs")
    await site.client.define_queue("earlier", {"dead_letter_queue": "jobs"})
    assert await follow(site, (await site.repair("move")).out) == []
    assert (await site.client.peek("dead", origin="jobs")).messages == []


@pytest.mark.parametrize("skipped", ["Or keep the old name", "Then run this command again"])
async def test_both_ways_out_of_a_quarantine(site, skipped) -> None:
    await fill(site)
    site.cluster.apply(Void(1, "queue default/jobs", "KeyError", "leases.py:1"))
    lines = (await site.repair("move")).out.splitlines()
    assert await follow(site, "\n".join(line for line in lines if skipped not in line)) == []


async def test_the_steps_that_remove_a_group_limit(site) -> None:
    await fill(site, max_leased_per_group=4)
    refusal = await site.raftq("queues", "set", "jobs", "--max-leased-per-group", "default")
    assert await follow(site, refusal.error) == []


async def test_the_advice_of_a_deletion_and_of_its_undo(site) -> None:
    await fill(site, max_leased_per_group=1)
    await site.cause_need_for("undo of a deletion")
    await site.send()
    assert await follow(site, (await site.repair("undo of a deletion")).error) == []
    assert await follow(site, (await site.repair("undo of a deletion", "--again", "--to", "restored-jobs")).out) == []
    assert [item.name for item in await site.client.signals("jobs")] == ["paid"]


async def test_the_advice_for_expired_messages(site) -> None:
    await fill(site, retention_seconds=60)
    site.replica.clock_ms += 2 * 86_400_000
    site.cluster.expire()
    causes = (await site.raftq("why", "jobs", "--json")).json["causes"]
    [advice] = [cause["help"] for cause in causes if cause["type"] == "discarded-messages"]
    assert await follow(site, advice) == []


async def test_the_advice_of_every_cause(site) -> None:
    await fill(site, max_leased_per_group=1)
    [letter] = (await site.client.peek("dead", origin="jobs")).messages
    facts = FACTS | {"dead_letter_queue": "dead", "target": "new", "batch": "import"}
    for finding in _finding_of_each_cause(facts):
        if COMMAND.search(finding.cause.help):  # a command may fail here, since only the advice of its cause is real
            await follow(site, finding.cause.help, {"ID...": letter.id, "NUMBER": "5"})
