"""The program that runs under valgrind: it imports raftq once, which is slow there, and forks the three nodes.

It prints the nodes' process ids, and exits when a node does. It runs as a script and imports nothing from `bench`,
because the nodes may come from another checkout.
"""

import gc
import importlib
import itertools
import json
import math
import os
import signal
import sys
import threading
import time
from collections import Counter
from functools import partial
from pathlib import Path
from types import CodeType, FrameType
from typing import Any

#: Longer timers never fire. The limit is below a second, because uvloop derives some delays from rounded deadlines.
_TIMER_SECONDS_MAX = 0.9


def run_nodes(commands: list[list[str]], by_function: bool, count_ms: int, period_ms: int) -> None:
    lmdb: Any = importlib.import_module("lmdb")
    importlib.import_module("raftq.node.main")
    cli = importlib.import_module("raftq.cli.main")
    gc.disable()  # a collection would fall into one count or another
    lmdb_open = lmdb.open  # valgrind cannot map a terabyte
    lmdb.open = lambda *path, **options: lmdb_open(*path, **options | {"map_size": 1 << 30})
    even_out_periodic_work(period_ms / 1000)
    pin_checkpoints(importlib.import_module("raftq.replication.checkpoints").Checkpoints, count_ms)
    pids = []
    for command in commands:
        pids.append(os.fork())
        if not pids[-1]:
            os.dup2(2, 1)
            os.setsid()
            sys.argv = command
            if by_function:
                trace_bytecodes(f"count-{os.getpid()}")
            cli.main()
    print(pids, flush=True)
    os.wait()


def even_out_periodic_work(period_seconds: float) -> None:
    """Give each count the same periodic work, so that subtracting an idle count removes it.

    Background tasks that poll every few seconds would fall into some counts only, so they never wake up. The health
    check of the replica runs once in each count, and its maintenance and failure detector run with each heartbeat.
    """
    loop_class: Any = importlib.import_module("uvloop").Loop
    call_later = loop_class.call_later

    def call_soon_or_tomorrow(loop: Any, seconds: float, *arguments: Any, context: Any = None) -> Any:
        if seconds > _TIMER_SECONDS_MAX:
            seconds += 86_400
        return call_later(loop, seconds, *arguments, context=context)

    loop_class.call_later = call_soon_or_tomorrow  # uvloop sets all timers through this method

    vars(importlib.import_module("raftq.replication.health_checks"))["_CHECK_SECONDS"] = 0.5
    vars(importlib.import_module("raftq.replication.members.failure_detector"))["UPDATE_SECONDS"] = period_seconds

    settings = vars(importlib.import_module("raftq.node.replica_settings"))
    settings["ReplicaConfig"] = partial(settings["ReplicaConfig"], members_pause=period_seconds)


def pin_checkpoints(checkpoints: Any, count_ms: int) -> None:
    """Let the class `checkpoints` write only in the last third of each count, when the load has ended.

    At their usual interval, checkpoints drift into the next count, which then pays for the previous load's writes.
    """
    is_due = checkpoints.is_due
    origin = time.monotonic()

    def is_due_after_load(self: Any, applied: int, *, immediately: bool = False) -> Any:
        ms_into_count = round((time.monotonic() - origin) * 1000) % count_ms
        self._started_at = -math.inf if 3 * ms_into_count >= 2 * count_ms else math.inf
        return is_due(self, applied, immediately=immediately)

    checkpoints.is_due = is_due_after_load


def trace_bytecodes(file_prefix: str) -> None:
    """Count the bytecodes of each function between SIGUSR1 and SIGUSR2, and write each count into a numbered file."""
    counts: Counter[CodeType] = Counter()
    numbers = itertools.count(1)

    def trace(frame: FrameType, event: str, _argument: object) -> Any:
        if event == "opcode":
            counts[frame.f_code] += 1
        elif event == "call":
            frame.f_trace_opcodes = True
            frame.f_trace_lines = False
        return trace

    def begin(*_: object) -> None:
        counts.clear()
        sys.settrace(trace)

    def end(*_: object) -> None:
        sys.settrace(None)
        named: Counter[str] = Counter()
        for code, count in counts.copy().items():
            named[f"{'/'.join(Path(code.co_filename).parts[-2:])} {code.co_qualname}"] += count
        Path(f"{file_prefix}.{next(numbers)}").write_text(json.dumps(named))

    threading.settrace(trace)
    signal.signal(signal.SIGUSR1, begin)
    signal.signal(signal.SIGUSR2, end)


if __name__ == "__main__":
    run_nodes(*json.loads(sys.argv[1]))
