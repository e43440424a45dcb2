"""The dashboard adds to each advised command the options that the command takes."""

import re
from collections.abc import Iterator
from pathlib import Path

import click

from raftq.api.dashboard import dashboard_page
from raftq.cli import commands


def options_by_command(group: click.Group, prefix: str = "") -> Iterator[tuple[str, set[str]]]:
    context = click.Context(group)
    for name in group.list_commands(context):
        command = group.get_command(context, name)
        assert command is not None
        yield prefix + name, {flag for option in command.params if not option.expose_value for flag in option.opts}
        if isinstance(command, click.Group):
            yield from options_by_command(command, f"{prefix}{name} ")


def test_the_page_knows_every_command_that_takes_a_url() -> None:
    script = (Path(dashboard_page.__file__).parent / "page" / "http.js").read_text()
    patterns = dict(re.findall(r'const IN_(\w+) =\s+"(.*)";', script))
    [root] = [value for value in vars(commands).values() if isinstance(value, click.Group)]
    for name, options in options_by_command(root):
        expected = ["NAMESPACE" if "--namespace" in options else "CLUSTER"] if "--url" in options else []
        assert [kind for kind, pattern in patterns.items() if re.fullmatch(pattern, name)] == expected, name
