"""Detects changes of queues and of the cluster, and publishes them to the watchers of `/v1/events`.

While at least one client watches, `EventSource` polls the changed queues and compares them with their previous state.
Several changes of a queue between two comparisons become one event. Comparisons take at most a twentieth of the event
loop's time.
"""

import asyncio
from collections.abc import Iterable
from contextlib import suppress
from functools import partial
from time import monotonic
from typing import Any, NamedTuple, Protocol

import structlog
from aiohttp import WSCloseCode

from raftq.api.http import identifiers, problems
from raftq.api.interfaces import Node
from raftq.api.request import advertised_urls
from raftq.api.state.incremental_scans import RECORDS_PER_STEP, Scanner
from raftq.queues.commands import QueueSettings
from raftq.queues.views.view import QueueInfo, View
from raftq.replication.replica import NotLeader, PeerStatus

#: Minimum pause between two polls for changed queues: in seconds, and as a multiple of the last poll's duration.
PAUSE_SECONDS = 0.25
_PAUSE_FACTOR = 4
#: How long queue states stay cached after the last client of `/v1/events` has left, so that a reconnecting client need
#: not wait for a scan of all queues.
_CACHE_SECONDS = 300.0

_log = structlog.get_logger("raftq.api")


class Watcher(Protocol):
    def offer(self, event: dict[str, Any]) -> None:
        """Receive an event. Its `queue` field is still a key (`namespace/name`), not the name that the client gets."""

    def end(self, code: int, reason: str) -> None: ...


#: The counters of a queue that events include.
TOTALS = ("enqueued", "delivered", "acked", "nacked", "expired", "rejected", "dead_lettered", "discarded")
#: The settings of a queue that events include.
SETTINGS = ("paused", "dead_letter_queue", "max_messages", "max_bytes")


class _QueueState(NamedTuple):
    """The state of a queue that is compared between polls. A change of any field causes an event."""

    #: Log index at which the queue was created. Distinguishes it from an earlier queue with the same name.
    created_index: int
    settings: QueueSettings
    dead_letters_to: str | None
    ready: int
    leased: int
    delayed: int
    bytes: int
    #: Cluster time at which the oldest ready message was enqueued.
    oldest_ready_ms: int | None
    totals: tuple[int, ...]

    def counts(self) -> dict[str, Any]:
        return {
            "ready": self.ready,
            "leased": self.leased,
            "delayed": self.delayed,
            "bytes": self.bytes,
            "oldest_ready_ms": self.oldest_ready_ms,
            "totals": dict(zip(TOTALS, self.totals, strict=True)),
        }

    def definition(self) -> tuple[QueueSettings, str | None]:
        return self.settings, self.dead_letters_to

    def event_settings(self) -> dict[str, Any]:
        settings = {name: getattr(self.settings, name) for name in SETTINGS}
        target = self.settings.dead_letter_queue
        settings["dead_letter_queue"] = target and identifiers.queue_name(target)
        if self.dead_letters_to is not None:
            settings["dead_letters_to"] = identifiers.queue_name(self.dead_letters_to)
        return settings


class EventSource:
    def __init__(self, node: Node, scanner: Scanner) -> None:
        self._node = node
        self._scanner = scanner
        self._watchers: set[Watcher] = set()
        #: Queue key -> state at the last comparison. None before the first comparison.
        self._queues: dict[str, _QueueState] | None = None
        #: The state machine numbers the changes of queues. This is the number of the last change that `_queues`
        #: includes.
        self._last_change = 0
        self._nodes: dict[str, dict[str, Any]] = {}
        #: True once the first comparison has finished and the watchers have received the `cluster` event.
        self._has_baseline = False
        self._poll_task: asyncio.Task[None] | None = None
        self._clear_timer: asyncio.TimerHandle | None = None

    def subscribe(self, watcher: Watcher) -> None:
        """Add a watcher. Its first event describes the cluster, and every later change follows."""
        self._watchers.add(watcher)
        if self._has_baseline:
            watcher.offer(self._cluster_event())
        elif self._poll_task is None:
            if self._clear_timer is not None:
                self._clear_timer.cancel()
            self._poll_task = asyncio.ensure_future(self._poll())

    def unsubscribe(self, watcher: Watcher) -> None:
        self._watchers.discard(watcher)
        if not self._watchers and self._poll_task is not None:
            self._poll_task.cancel()
            self._poll_task = None
            self._has_baseline = False
            self._clear_timer = asyncio.get_running_loop().call_later(_CACHE_SECONDS, self._clear_cache)

    def _clear_cache(self) -> None:
        self._queues = None
        self._last_change = 0

    def on_leader_change(self, role: str, leader: str | None, term: int) -> None:
        if self._has_baseline:
            self._publish({"event": "leader", "leader": leader, "role": role, "term": term})

    async def _poll(self) -> None:
        try:
            while True:
                started = monotonic()
                with suppress(NotLeader):  # A snapshot is replacing the tables.
                    await self._compare()
                await asyncio.sleep(max(PAUSE_SECONDS, _PAUSE_FACTOR * (monotonic() - started)))
        except Exception as error:
            _log.exception("live event stream stopped")
            for watcher in self._watchers:
                watcher.end(WSCloseCode.INTERNAL_ERROR, problems.internal_error(error).detail)

    def all_keys(self) -> list[str]:
        return list(self._queues or ())

    def describe_queues(self, keys: Iterable[str]) -> list[dict[str, Any]]:
        """Return the counts and settings of these queues for a `queues` event. Deleted queues are omitted."""
        queues = self._queues or {}
        states = [(key, queues[key]) for key in keys if key in queues]
        return [
            {"queue": identifiers.queue_name(key), **state.counts(), **state.event_settings()} for key, state in states
        ]

    async def _compare(self) -> None:
        """Publish events for changed queues and nodes. Compare all queues if it is unknown which have changed."""
        newest, changed = self._node.replica.stale().changes(self._last_change)
        if self._queues is None or changed is None:
            await self._compare_all()
        else:
            for start in range(0, len(changed), RECORDS_PER_STEP):
                await self._scanner.step(
                    partial(self._compare_keys, self._queues, changed[start : start + RECORDS_PER_STEP])
                )
        self._last_change = newest
        nodes = {peer.id: _describe_peer(peer) for peer in self._node.replica.status().peers}
        if self._has_baseline:
            self._compare_nodes(self._nodes, nodes)
        self._nodes = nodes
        if not self._has_baseline:
            self._has_baseline = True
            self._publish(self._cluster_event())

    def _compare_keys(self, queues: dict[str, _QueueState], keys: list[str]) -> None:
        view = self._node.replica.stale()
        for key in keys:
            info = view.queue(key)
            previous = queues.pop(key, None)
            if info is not None:
                queues[key] = _queue_state(view, info)
                self._compare_queue(key, previous, queues[key])
            elif previous is not None:
                self._publish({"event": "queue-deleted", "queue": key})

    async def _compare_all(self) -> None:
        # Work on a copy of the old queue states, because the comparison removes them one by one. If this task is
        # cancelled because the last client leaves, the next client needs the old states intact.
        previous = None if self._queues is None else dict(self._queues)
        states = dict[str, _QueueState]()
        cursor: str | None = None
        while True:
            try:
                cursor = await self._scanner.step(partial(self._compare_page, previous, states, cursor))
            except NotLeader:  # A snapshot is replacing the tables.
                await asyncio.sleep(PAUSE_SECONDS)
                continue
            if cursor is None:
                break
        while previous:
            await self._scanner.step(partial(self._publish_deleted, previous))
        self._queues = states

    def _compare_page(
        self, previous: dict[str, _QueueState] | None, states: dict[str, _QueueState], cursor: str | None
    ) -> str | None:
        """Compare one page of queues, moving each from `previous` to `states`. Return the cursor of the next page."""
        view = self._node.replica.stale()
        page, cursor = view.queues(None, "", RECORDS_PER_STEP, cursor)
        for info in page:
            states[info.key] = current = _queue_state(view, info)
            if previous is not None:
                self._compare_queue(info.key, previous.pop(info.key, None), current)
        return cursor

    def _publish_deleted(self, deleted: dict[str, _QueueState]) -> None:
        for _ in range(min(len(deleted), RECORDS_PER_STEP)):
            self._publish({"event": "queue-deleted", "queue": deleted.popitem()[0]})

    def _compare_queue(self, key: str, previous: _QueueState | None, current: _QueueState) -> None:
        if previous is not None and previous.created_index != current.created_index:
            self._publish({"event": "queue-deleted", "queue": key})
            previous = None
        if previous is None or previous.definition() != current.definition():
            defined = {"event": "queue-defined", "queue": key, "created": previous is None}
            self._publish(defined | current.event_settings())
        if any(current.totals) if previous is None else current[3:] != previous[3:]:
            self._publish({"event": "queue", "queue": key, **current.counts()})

    def _compare_nodes(self, previous: dict[str, dict[str, Any]], current: dict[str, dict[str, Any]]) -> None:
        for name in previous:
            if name not in current:
                self._publish({"event": "node-left", "node": {"id": name}})
        for name, node in current.items():
            if name not in previous:
                self._publish({"event": "node-joined", "node": node})
            elif node != previous[name]:
                self._publish({"event": "node-changed", "node": node})

    def _cluster_event(self) -> dict[str, Any]:
        status = self._node.replica.status()
        return {
            "event": "cluster",
            "node": status.node_id,
            "role": status.role,
            "leader": status.leader,
            "term": status.term,
            "nodes": list(self._nodes.values()),
        }

    def _publish(self, event: dict[str, Any]) -> None:
        if not self._has_baseline:
            return  # Changes from before the first watcher subscribed are not published.
        for watcher in self._watchers:
            watcher.offer(event)


def _queue_state(view: View, info: QueueInfo) -> _QueueState:
    totals = tuple([getattr(info, name) for name in TOTALS])
    counts = info.ready, info.leased, info.delayed, info.bytes, info.oldest_ready_ms
    return _QueueState(
        info.created_index, info.settings, view.dead_letters_to(info.key, info.settings), *counts, totals
    )


def _describe_peer(peer: PeerStatus) -> dict[str, Any]:
    return {
        "id": peer.id,
        "api_url": advertised_urls.urls_for_clients(peer),
        "role": peer.role,
        "voter": peer.voter,
        "reachable": peer.reachable,
        "version": peer.version,
    }
