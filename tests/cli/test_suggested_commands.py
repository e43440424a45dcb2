"""The commands that causes name."""

from __future__ import annotations

import re

import click
import pytest

from raftq.api.monitoring.causes.cause_types import TEMPLATES, make_finding
from raftq.cli.commands import raftq

FACTS = {"queue": "jobs", "schedule": "nightly", "node": "n2", "worker": "a b", "message": "1-0-1", "group": "x'; y"}


@pytest.mark.parametrize("kind", TEMPLATES)
def test_each_command_that_a_cause_names_exists(kind: str) -> None:
    for command in re.findall("`raftq ([^`]+)`", TEMPLATES[kind].help):
        found: click.Command = raftq
        context = click.Context(raftq)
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
