"""The base class of management commands that run a command of `raftq` for the tasks of the project."""

from argparse import ArgumentParser
from typing import TYPE_CHECKING, Any

import click
from django.core.management.base import CommandError

from raftq.cli.main import run
from raftq.node.exit_codes import Fatal, meaning

if TYPE_CHECKING:

    class BaseCommand:
        """Django has no types, and mypy accepts any attribute of a class with an untyped base."""

        def get_check_kwargs(self, options: dict[str, Any]) -> dict[str, Any]: ...

else:
    from django.core.management.base import BaseCommand


class CliCommand(BaseCommand):
    #: The command of `raftq`. It takes a worker as its argument, and this command takes all its options.
    command: click.Command

    @property
    def _options(self) -> list[click.Option]:
        return [each for each in self.command.params if isinstance(each, click.Option)]

    def add_arguments(self, parser: ArgumentParser) -> None:
        text = "Only the tasks of this backend of TASKS. Repeat it for more.  [all, and RAFTQ_WORKER]"
        parser.add_argument("--backend", metavar="ALIAS", action="append", help=text)
        for option in self._options:
            value_action = "append" if option.multiple else "store"
            action = "store_true" if option.is_flag else value_action
            parser.add_argument(*option.opts, dest=option.name, action=action, help=option.help)

    def get_check_kwargs(self, options: dict[str, Any]) -> dict[str, Any]:
        """A worker must start while a database is down or locked. By default, Django's checks query all databases."""
        return super().get_check_kwargs(options) | {"databases": []}

    def handle(self, *_: Any, backend: str | list[str] | None, **given: Any) -> None:
        aliases = [backend] if isinstance(backend, str) else backend or []
        name = "_".join(filter(None, ["worker", ",".join(aliases)]))
        flags = []
        for option in self._options:
            value = given[str(option.name)]
            if value is True:
                flags.append(option.opts[0])
            elif value:
                flags += [f"{option.opts[0]}={each}" for each in (value if option.multiple else [value])]
        try:
            code = run([str(self.command.name), f"raftq.django:{name}", *flags])
        except Fatal as error:
            raise CommandError(str(error), returncode=error.code) from error
        if code:
            raise CommandError(meaning(code), returncode=code)
