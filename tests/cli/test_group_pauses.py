"""`raftq queues pause|resume --group`, and the way to the limit that they need."""

import re
import shlex
from typing import Any

import pytest

from raftq.node.exit_codes import Exit
from tests.cli.conftest import Raftq


async def test_a_group_is_paused_listed_and_resumed(raftq: Raftq) -> None:
    await raftq("queues", "create", "crm", "--max-leased-per-group", "4")
    ended = await raftq("queues", "pause", "crm", "--group", "acme", "--for", "30m")
    assert ended.out == "the group acme of crm is paused for 1,800 s\n"
    assert "by operator 127.0.0.1 until 2" in (await raftq("queues", "groups", "crm")).out
    await raftq("queues", "pause", "crm")
    assert (
        "but the whole queue is: raftq queues resume" in (await raftq("queues", "resume", "crm", "--group", "acme")).out
    )
    assert (await raftq("queues", "groups", "crm", "--json")).json == {"groups": []}


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("name", "settings"),
    [
        ("crm", "--fair yes --dead-letter-queue dead --backoff 1.5:2:60 --rate-limit 5 --max-bytes 9MB"),
        ("-crm", "--partitions 2 --retention-seconds 100d --dedup-window-seconds 0"),
        ("crm", ""),
    ],
)
async def test_the_refusal_to_remove_the_limit_prints_commands_that_move_the_messages(
    raftq: Raftq, name: str, settings: str
) -> None:
    async def show(queue: str) -> Any:
        return (await raftq("queues", "show", "--json", "--", queue)).json

    await raftq("queues", "create", *settings.split(), "--max-leased-per-group", "4", "--", name)
    await raftq("enqueue", "--group", "acme", "--", name, "1", "2")
    new, before = f"{name}-unlimited", await show(name)
    refused = await raftq("queues", "set", "--max-leased-per-group", "default", "--", name)
    assert refused.code == Exit.REFUSED
    for command in re.findall("`raftq ([^`]*)`", refused.error):
        assert (ended := await raftq(*shlex.split(command))).code == 0, (command, ended)
    changed = {"name": new, "max_leased_per_group": None}
    assert await show(new) == before | changed | {"dead_letters_to": before["dead_letter_queue"] or f"{new}.dead"}
    assert (await raftq("stats", "--json", "--", new)).json["ready"] == 2


@pytest.mark.sweep
@pytest.mark.parametrize("options", [[], ["--partitions", "2"]])
async def test_the_printed_commands_keep_the_archive_off(raftq: Raftq, options: list[str]) -> None:
    await raftq("queues", "create", "crm", "--archive", "off", "--max-leased-per-group", "1", *options)
    await raftq("enqueue", "crm", "private")
    assert "--archive off`" in (await raftq("queues", "set", "crm", "--max-leased-per-group", "default")).error
