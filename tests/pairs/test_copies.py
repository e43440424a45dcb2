"""Each cell of the manual's table "What a copy keeps" is true: one property of a message meets one operation."""

import re
import time
from collections.abc import Callable
from operator import attrgetter
from typing import Any, NamedTuple

import pytest

from raftq import NewMessage
from raftq.api.repairs.queue_copy import content_fields
from raftq.cli.backups.restore_queue import open_backup
from raftq.queues.message_format import extension_of
from tests.docs.blocks import ROOT
from tests.pairs import events, services
from tests.pairs.program import NEVER_SECONDS
from tests.pairs.scenario import opened
from tests.pairs.tables import OPTION, PLAIN

pytestmark = pytest.mark.slow


def lease(scenario, queue):
    return [scenario.admin.lease(queue, lease_seconds=NEVER_SECONDS, wait_seconds=20)[0].receipt]


def fail_with_progress(scenario, queue):
    scenario.admin.extend(queue, receipts := lease(scenario, queue), progress={"page": 7})
    scenario.admin.nack(queue, receipts, delay_seconds=0, reason="timeout")


def reject(scenario, queue):
    scenario.admin.reject(
        queue, lease(scenario, queue), reason="invalid", traceback="tests/pairs/program.py\nCaused by KeyError"
    )


def send_signal(scenario, queue):
    """Leave no stored signal, from which a copy could get the value again."""
    assert scenario.admin.signal(queue, "s0", 7) == "delivered"
    assert scenario.admin.delete_signal(queue, "s0")


def content(copy):
    fields = content_fields(copy.message.data)
    return fields["body"], re.findall(r'"a\d":"0+"', fields["attributes_json"]), fields["group"], copy.message.priority


def origin(copy):
    extension = extension_of(copy.message.data)
    return extension.dead and (extension.dead.queue, extension.dead.reason, extension.traceback)


def is_far_ahead(time_ms):
    return abs((time_ms or 0) / 1000 - time.time() - NEVER_SECONDS) < NEVER_SECONDS / 2


class Row(NamedTuple):
    #: Returns the property from a `MessageCopy`.
    read: Callable[[Any], object]
    #: A row of `tables.OPTION`, with which the message is sent.
    option: str = "none"
    prepare: Callable[[Any, str], None] = events.nothing


ROWS = {
    "Body, attributes, group key and priority": Row(content, "attributes"),
    "Id": Row(attrgetter("queue_number", "message.number")),
    "Enqueue time": Row(attrgetter("message.enqueued_at_ms")),
    "Failure count": Row(attrgetter("message.failures"), prepare=fail_with_progress),
    "Progress and checkpoints": Row(attrgetter("progress"), prepare=fail_with_progress),
    "Remaining delay": Row(lambda copy: is_far_ahead(copy.message.due_ms), "delay"),
    "`expires_seconds`": Row(lambda copy: is_far_ahead(copy.expires_ms), "expiry"),
    "Wait for a signal": Row(lambda copy: extension_of(copy.message.data).awaited_name, "signal"),
    "Value of a signal": Row(lambda copy: extension_of(copy.message.data).signal, "signal", send_signal),
    "Dedup id with `dedup_until`": Row(attrgetter("dedup_id"), "unique job"),
    "Replace key": Row(attrgetter("replace_key"), "replace key"),
    "Next steps of a chain": Row(lambda copy: [step.queue for step in copy.then], "follow-up"),
    "Next steps of a dead letter": Row(lambda copy: [step.queue for step in copy.then], "follow-up", reject),
    "Membership in a batch": Row(attrgetter("batch"), "batch part"),
    "Origin, reason and traceback of a dead letter": Row(origin, prepare=reject),
}
OPERATIONS = {
    "Redrive": events.Steps(lambda scenario, queue: queue == scenario.dead or reject(scenario, queue), events.redrive),
    "Move": events.EVENT["move and back"],
    "Edit of a dead letter": events.Steps(
        lambda scenario, queue: queue == scenario.dead or reject(scenario, queue),
        lambda scenario, _: events.edit_all(scenario, scenario.dead),
    ),
    "Other edit": events.EVENT["edit in place"],
    "Undo": events.EVENT["purge + undo"],
    "Restore": events.EVENT["purge + restore"],
    "Replay": events.Steps(lambda scenario, queue: scenario.admin.ack(queue, lease(scenario, queue)), events.replay),
}
#: The operations that return a dead letter to its queue.
RETURNS = ("Redrive", "Edit of a dead letter")


def documented(operation):
    section = (ROOT / "docs/reference/repairs.md").read_text(encoding="utf-8").partition("# What a copy keeps")[2]
    lines = re.findall(r"^\| (.*) \|$", section.partition("\n#")[0], re.MULTILINE)
    header, *rows = [line.split(" | ") for line in lines]
    return {cells[0]: cells[header.index(operation)] for cells in rows}


def only_message(scenario, queue):
    """Read the message from a backup, because no response has all its properties."""
    scenario.back_up(file := scenario.folder / "inspected")
    with open_backup(file) as view:
        [copy] = view.copy(f"default/{queue}", time.time_ns() // 1_000_000).messages
    file.unlink()
    return copy


def observe(shared, row, operation):
    is_delayed = row.option in ("delay", "signal") and row.prepare is events.nothing
    if is_delayed and operation in (*RETURNS, "Replay"):  # the message was delivered before
        return "n/a"
    if row.prepare is reject and operation == "Other edit":
        return "n/a"
    with opened(shared, PLAIN | {"option": row.option}) as scenario:
        scenario.set_up()
        options = OPTION[row.option](scenario, 0) | ({"batch": scenario.batch.name} if "batch" in row.option else {})
        scenario.admin.enqueue(scenario.queue, [NewMessage(body="job", group="ada", priority=3, **options)])
        row.prepare(scenario, scenario.queue)
        queue = scenario.dead if row.prepare is reject else scenario.queue
        before = row.read(only_message(scenario, queue))
        assert before
        for step in OPERATIONS[operation]:
            step(scenario, queue)
        after = row.read(only_message(scenario, scenario.queue if operation in RETURNS else queue))
    return "kept" if after == before else "new" if after else "no"


@pytest.fixture(scope="module")
def shared():
    with services.running(with_postgres=False) as running:
        yield running


@pytest.mark.parametrize("operation", OPERATIONS)
def test_a_copy_keeps_what_the_manual_says(shared, operation):
    seen = {name: observe(shared, row, operation) for name, row in ROWS.items()}
    assert seen == documented(operation)
