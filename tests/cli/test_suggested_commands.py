"""The commands that raftq prints for copying."""

import re
import shlex
import subprocess
from typing import Any

import click
import pytest

from raftq import AsyncClient, NewMessage
from raftq.api.diagnosis import quarantine_rules
from raftq.api.diagnosis.cause_finder import CauseFinder
from raftq.api.diagnosis.cause_types import TEMPLATES, Finding, make_finding
from raftq.cli import commands
from raftq.cli.common.suggested_commands import complete_commands, suggest
from raftq.cli.monitoring import why_stuck
from raftq.replication.commands import Void
from tests.cli.conftest import Raftq
from tests.cli.helpers import FACTS, _finding_of_each_cause
from tests.client.fake_nodes import running


@pytest.mark.sweep
@pytest.mark.parametrize("kind", TEMPLATES)
def test_each_command_that_a_cause_names_exists(kind: str) -> None:
    for command in re.findall("`raftq ([^`]+)`", TEMPLATES[kind].help):
        found: click.Command = commands.raftq
        context = click.Context(commands.raftq)
        words = command.split()
        while isinstance(found, click.Group):
            name = words.pop(0)
            found = found.get_command(context, name) or pytest.fail(f"there is no command {name} in {command}")
        options = {option for one in found.params for option in one.opts}
        assert {word for word in words if word.startswith("--")} <= options


def test_names_that_users_chose_are_quoted_in_commands() -> None:
    facts = FACTS | {"since": "00:30 UTC", "until": "01:30 UTC", "wait": "1 message waits", "advice": ""}
    found = make_finding("blocked-group", "default/jobs", 1, **facts)
    assert """--group 'x'"'"'; y'`""" in found.cause.help
    assert "--group GROUP`" in found.redacted.help
    assert "x'; y" not in found.redacted.text


async def _fill(url: str, namespace: str) -> dict[str, str]:
    """Create something for each command to change, and return the facts that name it."""
    async with AsyncClient(url, namespace=namespace) as client:
        await client.define_queue("dead")
        await client.define_queue("empty")
        await client.define_queue("jobs", {"dead_letter_queue": "dead", "max_leased_per_group": 1})
        await client.enqueue("jobs", [NewMessage(body="x", group="x'; y"), NewMessage(body="y"), NewMessage(body="z")])
        _, second = await client.lease("jobs", max=2)
        await client.reject("jobs", [second.receipt])
        delayed = await client.queue("jobs").enqueue("later", delay_seconds=600)
        [letter] = (await client.peek("dead")).messages

        await client.define_queue("ledger", {"strict_order": True})
        await client.queue("ledger").enqueue("x", group=FACTS["group"])
        [failed] = await client.lease("ledger")
        await client.reject("ledger", [failed.receipt])
    return FACTS | {
        "message": delayed.id,
        "dead_letter": letter.id,
        "dead_letter_queue": "dead",
        "dead": "dead",
        "dead_letters": "empty",  # a redrive of it takes nothing that the other commands need
        "failed_message": failed.id,
        "target": "other",
        "batch": "import",
    }


async def _new_dead_letter(url: str) -> str:
    async with AsyncClient(url, namespace="shop") as client:
        await client.queue("failing").enqueue("x")
        await client.reject("failing", [message.receipt for message in await client.lease("failing")])
        return (await client.peek("failing.dead")).messages[0].id


async def _state(url: str, namespace: str) -> list[Any]:
    async with AsyncClient(url, namespace=namespace) as client:
        queues = await client.queues()
        messages = [(await client.peek(queue, state="any")).messages for queue in ("jobs", "dead")]
        batch = await client.read("/v1/batches/import", dict[str, Any])
        return [queues, messages, await client.schedules(), batch, await client.quarantines()]


@pytest.mark.slow
async def test_the_commands_of_every_cause_change_only_the_users_namespace_and_cluster(
    raftq: Raftq, monkeypatch: pytest.MonkeyPatch
) -> None:
    url = raftq.node.url
    for namespace in ("default", "shop"):
        facts = await _fill(url, namespace)
        for line in (
            "batches create import --then done x",
            "schedules set nightly x --queue jobs --every 1d",
            "enqueue broken x",
        ):
            assert (await raftq(*line.split(), "--namespace", namespace)).error == ""
        raftq.node.replica.apply(Void(48, f"queue {namespace}/broken", "KeyError", "a.py:7", "0.5.0"))
    findings = _finding_of_each_cause(facts) + quarantine_rules.find_all(raftq.node.replica.stale())

    async def find_all(_finder: CauseFinder) -> list[Finding]:
        return findings

    monkeypatch.setattr(CauseFinder, "find_all", find_all)
    monkeypatch.setattr(why_stuck, "CAUSES_MAX", 1000)
    monkeypatch.setattr(why_stuck, "SIMILAR_MAX", 1000)
    monkeypatch.setattr(why_stuck, "terminal_width", lambda: 40)
    before = await _state(url, "default"), await _state(url, "shop")
    async with running() as other_cluster:
        raftq.environment["RAFTQ_URL"] = other_cluster.url
        applied = other_cluster.replica.status().applied_index
        out = (await raftq("why", "--namespace", "shop", "--url", url)).out
        assert all(f"({kind})" in out for kind in TEMPLATES)
        placeholders = {"ID...": facts["message"], "NUMBER": "5", "NEW": "new", "QUEUE": "jobs", "SIZE": "1GB"}
        unattended = {
            ("leases", "end"): ["--yes"],
            ("queues", "redrive"): ["--no-wait"],
            ("messages", "cancel"): ["--yes"],
        }
        printed = dict.fromkeys(re.findall("`raftq ([^`]+)`", out))
        # A cancellation removes the message, and a move empties the queue.
        for command in sorted(printed, key=lambda line: (line.startswith("move"), line.startswith("messages cancel"))):
            words = [placeholders.get(word, word) for word in shlex.split(command)]
            if words[:2] == ["messages", "redrive"]:
                words[-2:] = "failing.dead", await _new_dead_letter(url)
            if "--failed-message" in words:
                words[words.index("jobs")] = "ledger"
                words[-1] = facts["failed_message"]
            assert "\n" not in command
            if words[0] in ("cluster", "tokens"):  # they have no namespace, and this node has no peers or tokens
                assert words[2:4] == ["--url", url]
            elif words[0] not in ("setup", "recover"):  # these take a folder
                assert f"--namespace shop --url {url}" in command
                ended = await raftq(*words, *unattended.get((words[0], words[1]), []))
                is_incomplete = words[:2] == ["queues", "set"] and words[-1] == "jobs"  # the user adds a setting
                assert ended.code == 0 or is_incomplete, (command, ended.error)
        assert other_cluster.replica.status().applied_index == applied
    assert await _state(url, "default") == before[0]
    assert await _state(url, "shop") != before[1]


async def test_errors_and_hints_keep_the_namespace_even_from_the_environment(raftq: Raftq) -> None:
    raftq.environment["RAFTQ_NAMESPACE"] = "shop"
    assert "raftq topics create --namespace shop news" in (await raftq("topics", "subscribe", "news", "jobs")).error
    assert "raftq enqueue --namespace shop jobs hello" in (await raftq("queues", "list")).error


@pytest.mark.parametrize(
    ("given", "printed"),
    [
        (["--url", "https://me:secret@a:1/raftq?token=secret,b:2"], "--url https://a:1/raftq,b:2"),
        (["--token-file", "my token", "--ca", "ca.pem"], "--ca ca.pem --token-file 'my token'"),
        (["--token-file", "rq_0123456789ab_secret"], "--token-file FILE"),
    ],
)
async def test_a_command_keeps_the_files_of_credentials_but_no_secret(
    raftq: Raftq, given: list[str], printed: str
) -> None:
    (raftq.folder / "my token").touch(0o600)
    raftq.environment["RAFTQ_TOKEN"] = "secret"
    assert f"raftq why {printed} QUEUE --mute TYPE" in (await raftq("why", "--mute", "paused", *given)).error


def test_only_commands_get_options_and_only_those_that_they_take() -> None:
    with click.Context(commands.raftq) as context:
        context.meta["raftq.namespace"] = "shop"
        assert complete_commands("`raftq leases end a --group 'raftq why'` && raftq why b") == (
            "`raftq leases end --namespace shop a --group 'raftq why'` && raftq why --namespace shop b"
        )
        for text in ("raftq cluster verify", "raftq tokens create", "raftq why --namespace a", "raftq uses itself"):
            assert complete_commands(text) == text
        assert suggest("move", "-a", to="b") == "raftq move --namespace shop --to b -- -a"


@pytest.mark.parametrize("word", ["a b", "x'; y", "$HOME `id`", "a\n\x1b\x9b'\\é1"])
def test_a_shell_reads_the_word_that_was_meant(word: str) -> None:
    for command in (suggest("why", word), complete_commands(f"raftq why {shlex.quote(word)}")):
        assert command.isprintable()
        script = f'raftq() {{ printf %s "$2"; }}; {command}'
        assert subprocess.run(["bash", "-c", script], capture_output=True, check=True).stdout.decode() == word
