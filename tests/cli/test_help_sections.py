"""The sections of `raftq --help` and the examples of command groups are correct."""

import shlex

import click
import pytest

from raftq.cli.commands import COMMANDS, SECTIONS, raftq, sections
from raftq.cli.common.command_group import CommandGroup

ROOT = click.Context(raftq, info_name="raftq")
GROUPS = [found for name in COMMANDS if isinstance(found := raftq.get_command(ROOT, name), CommandGroup)]


def test_each_command_is_in_one_section() -> None:
    assert sorted(name for names in sections().values() for name in names) == sorted(COMMANDS)
    assert not {name for names in SECTIONS.values() for name in names} - COMMANDS.keys()


@pytest.mark.parametrize("group", GROUPS, ids=lambda group: group.name)
def test_the_examples_of_a_group_are_commands_of_it(group: CommandGroup) -> None:
    assert group.examples
    for example in group.examples:
        program, name, *words = shlex.split(example)
        assert (program, name) == ("raftq", group.name)
        if words:
            group.commands[words[0]].make_context(words[0], words[1:])  # raises what is wrong
