import gc
import sys
from itertools import count
from typing import Any

from raftq.queues import message_format
from raftq.queues.commands import Command, DefineQueue, Enqueue, EnqueuePart, QueueSettings
from raftq.queues.replies import Refused
from tests.queues.conftest import QUEUE, Driver

PLAIN = DefineQueue(QUEUE, QueueSettings())
GROUPED = DefineQueue(QUEUE, QueueSettings(max_leased_per_group=1))
_numbers = count()


def part(messages: int, *, ids: bool = False, keys: bool = False, delay_ms: int | None = None) -> EnqueuePart:
    """Return new messages, each with a group key of its own."""
    names = [f"name-{next(_numbers)}" for _ in range(messages)]
    blob = message_format.pack([message_format.pack_message(b"1", group=name.encode()) for name in names])
    return EnqueuePart(
        0, delay_ms, blob, dedup_ids=list(names) if ids else None, replace_keys=list(names) if keys else None
    )


def enqueue(messages: int, **options: Any) -> Enqueue:
    return Enqueue(QUEUE, [part(messages, **options)])


def work(driver: Driver, command: Command) -> int:
    """Apply the command, and return how many functions were called."""
    calls = 0

    def called(_frame: Any, event: str, _argument: Any) -> None:
        nonlocal calls
        calls += event in ("call", "c_call")

    meta = driver.next_meta()
    before = sys.getprofile()
    gc.disable()  # a collection calls finalizers and callbacks, which would be counted
    sys.setprofile(called)
    try:
        reply, _ = driver.machine.run(meta, command)
        driver.machine.end_entry(meta)
    finally:
        sys.setprofile(before)
        gc.enable()
    assert not isinstance(reply, Refused), reply
    return calls
