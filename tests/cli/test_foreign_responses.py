"""A proxy's response is not the cluster's: each command ends with the right result, or fails without harm."""

# ruff: noqa: F811 - imported fixtures

import random

import click
import pytest
from structlog.testing import capture_logs

from raftq import AsyncClient, Refused
from raftq.cli.apply import changes
from raftq.cli.commands import raftq
from tests.api.conftest import serve  # noqa: F401 - a fixture
from tests.cli.foreign_responses_helpers import COMMANDS, Fault, Stage, check
from tests.cli.restore_queue_helpers import BACKUP

#: These commands only report, so their output is their result.
REPORTS = ("messages find", "messages show", "export", "apply renamed.toml --dry-run")
#: Without a proxy, these commands fail or report a problem. No response of a proxy may make them succeed.
FAILING = ("apply discarding", "apply renamed.toml --dry-run", "check", "cluster can-restart", "queues create jobs")


@pytest.mark.slow
@pytest.mark.parametrize("is_sample", [True, pytest.param(False, marks=pytest.mark.extended)], ids=["sample", "all"])
@pytest.mark.parametrize("command", COMMANDS, ids=lambda command: command.replace(str(BACKUP), "FILE"))
async def test_a_command_ends_rightly_or_fails_without_harm(serve, tmp_path, monkeypatch, command, is_sample):
    with capture_logs():
        stage = Stage(serve, tmp_path, monkeypatch)
        before, right = await stage.run(command)
        assert bool(right.code) == command.startswith(FAILING), right
        positions = range(right.requests)
        faults = [Fault(at, status, it) for at in positions for status in (200, 400, 404, 502) for it in (False, True)]
        if is_sample:  # a plan rests on what is missing, so it gets every 404
            missing = [Fault(at, 404, False) for at in positions if command.startswith("apply disc")]
            faults = random.Random(command).sample(faults, 1) + missing
        for fault in faults:
            got = (await stage.run(command, fault))[1]
            try:
                check(before, right, got)
                if got.code == right.code and command.startswith(REPORTS):
                    assert got.output == right.output
            except AssertionError as error:
                error.add_note(f"{fault}: {got}")
                raise


def test_each_command_that_changes_or_checks_something_is_tried():
    def names(command, path):
        if isinstance(command, click.Group):
            for name in command.list_commands(None):
                yield from names(command.get_command(click.Context(command), name), [*path, name])
        elif any("--url" in each.opts for each in command.params):
            yield path

    only_show = {"list", "show", "consumers", "producers", "groups", "peek", "results", "status", "aws", "stats"}
    only_show |= {"jobs", "reasons", "top", "tail", "activity"}
    tried = {word for command in COMMANDS for word in (command.split()[0], " ".join(command.split()[:2]))}
    tried |= {f"messages {name}" for name in ("enqueue", "lease", "ack", "nack", "publish")}  # the same functions
    left = {" ".join(path) for path in names(raftq, []) if path[-1] not in only_show} - tried
    # These need real nodes, or their files. They use the same client.
    assert left == {
        "backup", "stress", "quarantine lift", "secret add", "secret switch", "secret retire",
        "cluster transfer", "cluster verify", "cluster accept-clocks", "cluster void",
    }  # fmt: skip


async def test_apply_discards_no_messages_of_a_queue_that_was_created_after_its_plan(node):
    async with AsyncClient(node.url) as client:
        await client.queue("jobs").enqueue(1)
        node.replica.later(120)
        with pytest.raises(Refused, match="may discard messages"):
            await changes.create_queue("jobs", {"retention_seconds": 60}, client)
        await changes.create_queue("jobs", {"retention_seconds": 86_400}, client)
        assert (await client.queue_settings("jobs"))["retention_seconds"] == 86_400
