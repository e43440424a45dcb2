"""The activity log: recent operator actions on this node, that is who deleted, purged, paused or changed what, and
when.

`request.audit` adds the actions. Invariant: the last pause of a queue stays in the log until the queue is resumed or
deleted through this node, however many other actions follow.
"""

import asyncio
import os
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from itertools import islice
from pathlib import Path

import msgspec
import structlog

from raftq.api.history.action_aggregation import AGGREGATED_ACTIONS, SIGNALLED, ActionAggregator
from raftq.api.http.response_schemas import Action
from raftq.api.interfaces import Node
from raftq.api.request.peer_client import query_peers

#: Maximum number of operator actions that a node keeps. Frequent actions on single messages, such as cancels, are added
#: up per minute, and the same limit applies separately to those sums.
ACTIONS_MAX = 1000
#: Maximum number of queues whose last pause is kept after it has dropped out of the recent actions.
_PAUSES_MAX = 10_000
#: Above this number of lines, the file is rewritten with only the actions that are still in memory.
_LINES_MAX = 5000
#: Delay before the per-minute sums of frequent actions, such as cancels, are written to the file after a change.
_FLUSH_DELAY_SECONDS = 2.0

_log = structlog.get_logger("raftq.api")


class ActivityLog:
    def __init__(self, folder: Path | None) -> None:
        """folder: the data folder, in which the log is persisted. With None, the log is lost when the process exits."""
        self._recent: deque[Action] = deque(maxlen=ACTIONS_MAX)
        #: Queue key -> the action that paused the queue. The most recent pause is last.
        self._pauses: dict[str, Action] = {}
        self._aggregated = ActionAggregator(ACTIONS_MAX)
        #: Pending timer that writes the changed per-minute sums of actions (`_aggregated`) to the file.
        self._flush_timer: asyncio.TimerHandle | None = None
        self._file = None if folder is None else ActivityFile(folder / "activity.jsonl", self.all)
        for action in [] if self._file is None else self._file.read():
            if action.did != SIGNALLED:
                self._store(action)

    def add(self, action: Action) -> None:
        if action.did == SIGNALLED:
            return
        if action.did in AGGREGATED_ACTIONS:
            self._aggregated.add(action)
            if self._file is not None and self._flush_timer is None:
                self._flush_timer = asyncio.get_running_loop().call_later(
                    _FLUSH_DELAY_SECONDS, self._flush_aggregated, self._file
                )
            return
        self._store(action)
        if self._file is not None:
            self._file.add(action)

    def _flush_aggregated(self, file: ActivityFile) -> None:
        self._flush_timer = None
        for row in self._aggregated.take_changed():
            file.add(row)

    def _store(self, action: Action) -> None:
        if action.did in AGGREGATED_ACTIONS:
            self._aggregated.set(action)
            return
        self._recent.append(action)
        if action.kind != "queue" or not ("paused" in action.changes or action.did == "deleted"):
            return
        key = f"{action.namespace}/{action.name}"
        self._pauses.pop(key, None)
        if action.changes.get("paused"):
            self._pauses[key] = action
            if len(self._pauses) > _PAUSES_MAX:
                del self._pauses[next(iter(self._pauses))]

    def all(self) -> list[Action]:
        """Return all known actions, the oldest first."""
        recent_ids = set(map(id, self._recent))
        pauses = (pause for pause in self._pauses.values() if id(pause) not in recent_ids)
        return sorted([*pauses, *self._recent, *self._aggregated.all()], key=lambda action: action.at_ms)

    def recent(self, limit: int, queue: str | None = None) -> list[Action]:
        """Return the most recent actions, newest first. With a queue key, return only actions about that queue."""
        matching = (action for action in reversed(self.all()) if queue is None or _is_about(action, queue))
        return list(islice(matching, limit))

    def pauses(self, queues: Iterable[str]) -> dict[str, Action]:
        """Return queue key -> the last action that paused the queue, for each of `queues` that was paused on this
        node.

        To include the pauses made on other nodes, use `query_last_pauses`.
        """
        return {queue: self._pauses[queue] for queue in queues if queue in self._pauses}

    async def close(self) -> None:
        if self._file is None:
            return
        if self._flush_timer is not None:
            self._flush_timer.cancel()
            self._flush_aggregated(self._file)
        await self._file.close()


async def query_last_pauses(node: Node, activity: ActivityLog, queues: Iterable[str]) -> dict[str, Action]:
    """Return queue key -> the last action that paused the queue, on any node that responds.

    The pause of a partitioned queue applies to each of its partitions. Queues without a known pause are omitted.

    activity: the activity log of this node.
    """
    view = node.replica.stale()
    names = {queue: view.names(queue) for queue in queues}
    wanted = sorted({name for candidates in names.values() for name in candidates})
    responses = await query_peers(node, "pauses", msgspec.msgpack.encode(wanted))
    per_node = [
        activity.pauses(wanted),
        *(msgspec.msgpack.decode(node_pauses, type=dict[str, Action]) for node_pauses in responses.payloads),
    ]
    per_queue = {
        queue: [node_pauses[name] for node_pauses in per_node for name in names[queue] if name in node_pauses]
        for queue in names
    }
    return {
        queue: max(candidates, key=lambda action: action.at_ms) for queue, candidates in per_queue.items() if candidates
    }


def _is_about(action: Action, queue: str) -> bool:
    """Return whether the action changed the queue, or a subscription or a schedule that enqueues into it."""
    name = action.name if action.kind == "queue" else action.changes.get("queue")
    return queue == f"{action.namespace}/{name}"


class ActivityFile:
    """Persists a node's activity log in a file in its data folder, one JSON object per line.

    The file is only informational: a node runs without it. Writes run in threads, never on
    the event loop. Invariant: a disk error never fails a request or the start of the node. After an error, the next
    write rewrites the whole file.
    """

    def __init__(self, path: Path, all_actions: Callable[[], Sequence[Action]]) -> None:
        """`all_actions` is a callback that returns the actions that the file should contain when it is rewritten."""
        self._path = path
        self._all_actions = all_actions
        self._pending: list[Action] = []
        self._writer: asyncio.Task[None] | None = None
        self._lines = 0
        #: True if no write was lost and the file ends with a complete line. If false, the next write rewrites the file.
        self._is_intact = True

    def read(self) -> list[Action]:
        """Return the actions in the file, without lines that are damaged or incomplete."""
        try:
            *lines, rest = self._path.read_bytes().split(b"\n")
        except FileNotFoundError:
            return []
        except OSError as error:
            self._on_error(error)
            return []
        actions = []
        for line in lines:
            try:
                actions.append(msgspec.json.decode(line, type=Action))
            except msgspec.MsgspecError, UnicodeError, RecursionError:
                self._is_intact = False
        self._lines = len(lines)
        self._is_intact = self._is_intact and not rest
        return actions

    def add(self, action: Action) -> None:
        """Schedule the action to be written in the background."""
        self._pending.append(action)
        if self._writer is None or self._writer.done():
            self._writer = asyncio.create_task(self._write())

    async def close(self) -> None:
        """Wait until all pending actions are written."""
        if self._writer is not None:
            await self._writer

    async def _write(self) -> None:
        while self._pending:
            actions = self._pending
            self._pending = []
            self._lines += len(actions)
            try:
                if self._is_intact and self._lines <= _LINES_MAX:
                    await asyncio.to_thread(_write_lines, self._path, os.O_APPEND, actions)
                else:
                    actions = list(self._all_actions())
                    await asyncio.to_thread(self._rewrite, actions)
                    self._lines = len(actions)
                    self._is_intact = True
            except OSError as error:
                self._on_error(error)

    def _rewrite(self, actions: Sequence[Action]) -> None:
        temporary = self._path.with_name(f"{self._path.name}.part")
        _write_lines(temporary, os.O_TRUNC, actions)
        temporary.replace(self._path)

    def _on_error(self, error: OSError) -> None:
        if self._is_intact:  # warn once, not on every write to a full disk
            _log.warning("the activity is not kept on disk", file=str(self._path), reason=error.strerror)
        self._is_intact = False


def _write_lines(path: Path, mode: int, actions: Sequence[Action]) -> None:
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC | mode, 0o600)
    with open(descriptor, "wb") as file:  # noqa: PTH123 - a descriptor, so that it never had another mode
        file.write(b"".join([msgspec.json.encode(action) + b"\n" for action in actions]))
