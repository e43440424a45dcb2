"""A click group that lists its commands in the order of their definition, and shows examples at the end of its help."""

from collections.abc import Sequence
from typing import Any

import click


class CommandGroup(click.Group):
    def __init__(self, *arguments: Any, examples: Sequence[str] = (), **kwargs: Any) -> None:
        super().__init__(*arguments, **kwargs)
        #: Example command lines for the help. A test checks that each of them parses.
        self.examples = examples

    def list_commands(self, ctx: click.Context) -> list[str]:  # noqa: ARG002
        return list(self.commands)

    def format_epilog(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:  # noqa: ARG002
        with formatter.section("Examples"):
            for example in self.examples:
                formatter.write(f"{'':{formatter.current_indent}}{example}\n")
