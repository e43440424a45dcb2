"""Runs `raftq` with a defect in the state machine: `python -m raftq.chaos.clusters.defective_node FILE ARGUMENT...`.

Only chaos runs start nodes in this way. No module of a node imports this one, so no request or setting can plant a
defect. FILE holds `command QUEUE` or `timer QUEUE`, or nothing. It is the same file for all nodes, and changes only
while that queue does not exist or is quarantined, so that the state machine stays deterministic.
"""

import runpy
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

from raftq.queues import commands, expiry
from raftq.queues.command_base import HANDLERS


class PlantedDefect(Exception):
    pass


def plant(file: Path) -> None:
    """Make the nack (`command`) or the lease expiry (`timer`) of one queue raise, after it has changed the tables."""

    def with_defect(kind: str, function: Callable[..., Any], queue_key: Callable[..., str]) -> Callable[..., Any]:
        # The arguments have no names, because the search for the queue at fault would get a hint from them.
        def defective(*arguments: Any) -> Any:
            result = function(*arguments)
            if file.read_text() == f"{kind} {queue_key(*arguments).rpartition('/')[2]}":
                raise PlantedDefect
            return result

        return defective

    for command in HANDLERS:
        if issubclass(command, commands.Nack):
            HANDLERS[command] = with_defect("command", HANDLERS[command], lambda _state, _meta, nack: nack.queue)
    expiry._expire_lease = with_defect("timer", expiry._expire_lease, lambda _step, queue, *_: queue.key)


if __name__ == "__main__":
    plant(Path(sys.argv.pop(1)))
    runpy.run_module("raftq.cli", run_name="__main__")
