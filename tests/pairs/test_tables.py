"""Every message option, queue setting and sending method has a row, and the manual lists what is unsupported."""

import inspect
import re
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import MagicMock

import click
import pytest

from raftq import AsyncClient, Delivery, NewMessage, outbox
from raftq.api.http.request_schemas import QueueRequest
from raftq.api.sqs import sending
from raftq.api.sqs.sns import publishing
from raftq.cli.commands import raftq
from raftq.client.client import Queue
from raftq.client.operations.stream import Stream
from raftq.client.producing.batches import Batch
from raftq.worker.handler_function import HandlerFunction, Options
from tests.pairs import plan
from tests.pairs.exclusions import DOCUMENTED_LOSSES, UNSUPPORTED
from tests.pairs.sending import SEND
from tests.pairs.tables import GROUP, OPTION, QUEUE

#: The types of the parameters that carry a new message.
MESSAGE_TYPES = re.compile(r"\b(NewMessage|NextMessage|Then|Operation|Schedule|Options)\b")
#: Command -> the method that it calls. These commands share their flags with `raftq enqueue`, which has a row.
WRAPPERS = {"raftq topics publish": "AsyncClient.publish", "raftq schedules set": "AsyncClient.define_schedule"}


def test_every_message_option_has_a_row() -> None:
    tested = {name for row in OPTION.values() for name in row(MagicMock(), 0)}
    tested |= {name for row in GROUP.values() for name in row(0)}
    missing = {*NewMessage.__struct_fields__, *Options.__annotations__} - tested - {"body"}
    assert not missing, "add a row to OPTION in tests/pairs/tables.py"


def test_every_queue_setting_has_a_row() -> None:
    tested = {name for settings in QUEUE.values() for name in settings} | {"dead_letter_queue"}
    missing = (
        set(QueueRequest.__struct_fields__) - tested - {"pause", "dead_letters_to", "inherited_retention_seconds"}
    )  # these have no effect
    assert not missing, "add a row to QUEUE in tests/pairs/tables.py"


def python_methods() -> Iterator[str]:
    for owner in AsyncClient, Queue, Stream, Delivery, Batch, outbox:
        for name, function in inspect.getmembers(owner, inspect.isfunction):
            if not name.startswith("_") and ("enqueue" in name or MESSAGE_TYPES.search(_parameter_types(function))):
                yield f"{owner.__name__.removeprefix('raftq.')}.{name}"
    for name in vars(HandlerFunction).keys() - {"result", "results", "aresult", "aresults"}:
        if not name.startswith("_"):
            yield f"HandlerFunction.{name}"
    yield "RaftqBackend.enqueue"  # the only method that Django lets a backend send with


def _parameter_types(function: object) -> str:
    return " ".join(str(parameter.annotation) for parameter in inspect.signature(function).parameters.values())


def aws_operations() -> Iterator[str]:
    for service, module in ("SQS", sending), ("SNS", publishing):
        for name, function in inspect.getmembers(module, inspect.iscoroutinefunction):
            if function.__module__ == module.__name__ and not name.startswith("_"):
                yield f"{service} {name}"


def commands(group: click.Group = raftq, path: str = "raftq") -> Iterator[tuple[click.Command, str]]:
    context = click.Context(group)
    for name in group.list_commands(context):
        command = group.get_command(context, name)
        if isinstance(command, click.Group):
            yield from commands(command, f"{path} {name}")
        elif any("--dedup-id" in parameter.opts for parameter in command.params):
            yield command, f"{path} {name}"


@pytest.mark.slow  # imports all commands
def test_every_sending_method_has_a_row() -> None:
    shortest_names = dict(sorted(commands(), key=lambda each: -len(each[1])))  # some commands have two names
    found = {*python_methods(), *aws_operations(), *(WRAPPERS.get(name, name) for name in shortest_names.values())}
    tested = {method for row in SEND.values() for method in row.methods}
    tested.add("AsyncClient.enqueue_copies")  # by the rows of EVENT that restore a backup
    tested |= {f"HandlerFunction.{name}" for name in ("watch", "cancel", "acancel")}  # by a row of MEANWHILE
    found -= {"HandlerFunction.signal", "HandlerFunction.asignal"}  # they send no message: see the option `signal`
    found.remove("raftq messages lookup")  # its --dedup-id sends no message
    assert found == tested, "add a row to SEND in tests/pairs/sending.py"


def test_the_manual_lists_the_unsupported_combinations() -> None:
    manual = (Path(__file__).parents[2] / "docs/reference/semantics.md").read_text()
    section = manual.partition("\n## Features in combination\n")[2].partition("\n## ")[0]
    assert re.findall(r"^\| (.*?) \|", section, re.MULTILINE)[1:] == list(UNSUPPORTED)


def test_a_documented_loss_hides_no_pair() -> None:
    assert min(map(len, plan.matching(*DOCUMENTED_LOSSES))) >= 3
