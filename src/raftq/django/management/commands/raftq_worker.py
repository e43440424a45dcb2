"""`manage.py raftq_worker`: runs `raftq worker`, with its options, for the tasks of the project."""

from __future__ import annotations

from argparse import ArgumentParser
from typing import Any

import click
from django.core.management.base import BaseCommand, CommandError

from raftq.cli.main import run
from raftq.cli.workers.worker import worker
from raftq.node.exit_codes import Fatal

OPTIONS = [each for each in worker.params if isinstance(each, click.Option)]


class Command(BaseCommand):
    help = "Run the tasks of this project until SIGTERM or Ctrl-C."

    def add_arguments(self, parser: ArgumentParser) -> None:
        text = "Run only the tasks of this backend of TASKS. Repeat it for more.  [all of raftq]"
        parser.add_argument("--backend", metavar="ALIAS", action="append", help=text)
        for option in OPTIONS:
            action = "store_true" if option.is_flag else "append" if option.multiple else "store"
            parser.add_argument(*option.opts, dest=option.name, action=action, help=option.help)

    def handle(self, *_: Any, backend: str | list[str] | None, **given: Any) -> None:
        aliases = [backend] if isinstance(backend, str) else backend or []
        name = "_".join(filter(None, ["worker", ",".join(aliases)]))
        flags = []
        for option in OPTIONS:
            value = given[option.name]
            if value is True:
                flags.append(option.opts[0])
            elif value:
                flags += [f"{option.opts[0]}={each}" for each in (value if option.multiple else [value])]
        try:
            run(["worker", f"raftq.django:{name}", *flags])
        except Fatal as error:
            raise CommandError(str(error), returncode=error.code) from error
