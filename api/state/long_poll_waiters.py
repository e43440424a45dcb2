"""Leases that wait for a message of a queue, on the node that the client reached.

The waiters of a queue stand in one line, which has a part on each node. The leader wakes at most as many of them as
there are ready messages. It serves the nodes in turn, and each node its waiters in the order in which they came. A
woken waiter that finds no message waits again, at its old place. Invariant: while a line has ready messages and
waiters, one waiter is awake, or a message about it is on its way.

    waiting   to the leader     how many leases of this node wait for a queue, and how many are awake, when that changes
    wake      from the leader   how many to wake

These messages, and effects, can be lost when the leader, a connection or the tables change. Then all waiters are woken:
they read again, and wait again.

Leases of whole groups can take messages that others cannot: they have a line of their own. Waiters for certain group
keys stand in no line: each is woken when its node applies a message with one of its keys.
"""

from __future__ import annotations

import asyncio
from collections import Counter, OrderedDict
from collections.abc import Iterable
from itertools import count, takewhile
from typing import Any

from raftq.api.interfaces import Node
from raftq.api.state.loop_throttle import LoopThrottle, wake
from raftq.queues.commands import Lease, LeaseGroups
from raftq.queues.features.groups.fifo_redelivery import AWS_VERSION
from raftq.queues.replies import Effect
from raftq.replication.replica import NotLeader, Stopping

_tickets = count()
#: Follows the key of a queue in the name of its line for leases of whole groups. No key ends so.
_WHOLE_GROUPS = "/whole groups"
#: Stands for this node among those that the leader serves in turn.
_LOCAL_NODE = ""


class Waiter:
    """One lease, from its first wait until it is answered."""

    __slots__ = ("abandoned", "awake", "future", "groups", "queue_name", "ticket")

    def __init__(self, lease: Lease, version: int) -> None:
        """version: that of the machine. Nodes of older ones know no lines for whole groups."""
        #: Name of the line: the key of a queue, maybe with `_WHOLE_GROUPS`.
        self.queue_name = lease.queue
        if isinstance(lease, LeaseGroups) and version >= AWS_VERSION:
            self.queue_name += _WHOLE_GROUPS
        #: Wait only for messages with these group keys.
        self.groups = lease.groups
        self.ticket = next(_tickets)
        self.future: asyncio.Future[None] | None = None
        #: It was woken from the line, and neither waits again nor was answered.
        self.awake = False
        self.abandoned = False

    def abandon(self) -> None:
        """The client has left: `wait` raises ConnectionResetError."""
        self.abandoned = True
        if self.future is not None and not self.future.done():
            self.future.set_exception(ConnectionResetError("the client closed the connection"))


class _LocalWaiters:
    """The part of a line on this node."""

    __slots__ = ("_waiters", "awake")

    def __init__(self) -> None:
        self._waiters: OrderedDict[Waiter, None] = OrderedDict()
        self.awake = 0

    @property
    def waiting(self) -> int:
        return len(self._waiters)

    def add(self, waiter: Waiter) -> None:
        """Add a waiter at the end, or at its old place if it was woken."""
        self._waiters[waiter] = None
        if waiter.awake:
            self.end_turn(waiter)
            # Older waiters that were woken, too, may have returned to the beginning of the line before this one.
            older = list(takewhile(lambda other: other.ticket < waiter.ticket, self._waiters))
            for moved in (waiter, *reversed(older)):
                self._waiters.move_to_end(moved, last=False)

    def remove(self, waiter: Waiter) -> None:
        del self._waiters[waiter]

    def wake_next(self) -> None:
        waiter, _ = self._waiters.popitem(last=False)
        waiter.awake = True
        self.awake += 1
        wake(waiter.future)

    def end_turn(self, waiter: Waiter) -> None:
        """A waiter that was woken waits again, or was answered."""
        waiter.awake = False
        self.awake -= 1


class _RemoteWaiters:
    """The part of a line on another node: its numbers as that node has told them, and the wakes since then."""

    __slots__ = ("awake", "waiting")

    def __init__(self, waiting: int, awake: int) -> None:
        self.waiting, self.awake = waiting, awake

    def wake_next(self) -> None:
        self.waiting -= 1
        self.awake += 1


class _WaitQueue:
    """All that wait for messages of one queue."""

    __slots__ = ("by_node", "group_waiters", "local", "reported")

    def __init__(self) -> None:
        self.local = _LocalWaiters()
        #: Node -> its part, the next to be served first. Only the leader knows those of other nodes.
        self.by_node: OrderedDict[str, _LocalWaiters | _RemoteWaiters] = OrderedDict({_LOCAL_NODE: self.local})
        #: (waiting, awake) of this node as the leader knows them.
        self.reported = (0, 0)
        #: Waiters of this node for certain group keys, in the order in which they came.
        self.group_waiters: dict[Waiter, None] = {}

    def is_empty(self) -> bool:
        return not (self.local.waiting or self.local.awake or self.group_waiters or len(self.by_node) > 1)

    def wake(self, ready: int) -> Counter[str]:
        """Wake waiters until as many are awake as messages are ready. Return how many were woken on each node."""
        woken: Counter[str] = Counter()
        for _ in range(ready - sum(waiters.awake for waiters in self.by_node.values())):
            node = next((node for node, waiters in self.by_node.items() if waiters.waiting), None)
            if node is None:
                break
            self.by_node[node].wake_next()
            self.by_node.move_to_end(node)
            woken[node] += 1
        return woken

    def reset(self) -> None:
        """Wake all waiters of this node. Forget what the nodes have told each other."""
        self.by_node = OrderedDict({_LOCAL_NODE: self.local})
        self.reported = (0, 0)
        while self.local.waiting:
            self.local.wake_next()
        for waiter in self.group_waiters:
            wake(waiter.future)


class Waiters:
    def __init__(self, node: Node, throttle: LoopThrottle) -> None:
        self._node, self._throttle = node, throttle
        self._wait_queues: dict[str, _WaitQueue] = {}
        #: Follower: names of the lines whose present numbers the leader does not know.
        self._unreported: set[str] = set()
        self._closed = False

    def waiting(self) -> int:
        return sum(
            wait_queue.local.waiting + len(wait_queue.group_waiters) for wait_queue in self._wait_queues.values()
        )

    async def wait(self, waiter: Waiter, deadline: float) -> None:
        """Return when there may be a message for the waiter, or at loop time `until`. Raises Stopping, and
        ConnectionResetError when the client has left."""
        if self._closed:
            raise Stopping
        if waiter.abandoned:
            raise ConnectionResetError("the client closed the connection")
        loop = asyncio.get_running_loop()
        waiter.future = loop.create_future()
        wait_queue = self._wait_queues.setdefault(waiter.queue_name, _WaitQueue())
        if waiter.groups is None:
            wait_queue.local.add(waiter)
            self._schedule_report(waiter.queue_name)
        else:
            wait_queue.group_waiters[waiter] = None
        timer = loop.call_at(deadline, wake, waiter.future)
        try:
            await waiter.future
        finally:
            timer.cancel()
            waiter.future = None  # its exception refers to this frame
            if waiter.groups is not None:
                del wait_queue.group_waiters[waiter]
            elif not waiter.awake:
                wait_queue.local.remove(waiter)
            self._after_change(waiter.queue_name)
        await self._throttle.wait_turn()
        if self._closed:
            raise Stopping

    def leave(self, waiter: Waiter) -> None:
        """The waiter was answered. If it left messages ready, the leader wakes the next."""
        if not waiter.awake:
            return
        wait_queue = self._wait_queues[waiter.queue_name]
        wait_queue.local.end_turn(waiter)
        if self._node.leads() and any(waiters.waiting for waiters in wait_queue.by_node.values()):
            self._distribute(waiter.queue_name, self._ready(waiter.queue_name))
        self._after_change(waiter.queue_name)

    def close(self) -> None:
        """The node stops: all current and later calls of `wait` raise Stopping."""
        self._closed = True
        self.wake_all()

    def wake_all(self) -> None:
        """The leader has changed, or messages were lost: each waiter asks the replica again."""
        for name, wait_queue in list(self._wait_queues.items()):
            wait_queue.reset()
            if wait_queue.is_empty():  # only other nodes had waiters
                del self._wait_queues[name]
            else:
                self._schedule_report(name)

    def on_effects(self, effects: Iterable[Effect]) -> None:
        """Messages may be ready that were not: wake those that wait for them."""
        if not self._wait_queues:
            return
        for effect in effects:
            if effect.queue in self._wait_queues:
                self._wake(effect.queue, effect.ready)
            # The queue may be a partition of one whose name others wait for.
            name = effect.queue.rpartition(".")[0]
            for wait_queue in (name, effect.queue + _WHOLE_GROUPS, name + _WHOLE_GROUPS):
                if wait_queue in self._wait_queues:
                    self._wake(wait_queue, self._ready(wait_queue))

    def on_peer_message(self, node: str, message: dict[str, Any]) -> None:
        """Another node has sent a message, or is gone, or some of its messages may be lost."""
        match message["type"]:
            case "waiting":
                for name, (waiting, awake) in message["queues"].items():
                    by_node = self._wait_queues.setdefault(name, _WaitQueue()).by_node
                    if waiting or awake:
                        by_node[node] = _RemoteWaiters(waiting, awake)
                    else:
                        by_node.pop(node, None)
                    self._distribute(name, self._ready(name))
                    self._after_change(name)
            case "wake":
                for name, number in message["queues"].items():
                    self._wake_local(name, number)
            case "disconnected":
                for name in [name for name, wait_queue in self._wait_queues.items() if node in wait_queue.by_node]:
                    del self._wait_queues[name].by_node[node]
                    self._distribute(name, self._ready(name))
                    self._after_change(name)
                if not self._node.leads():
                    self.wake_all()  # it may be the leader, which has forgotten the waiters of this node
            case _:
                self.wake_all()

    def _ready(self, name: str, groups: list[str] | None = None) -> int:
        """Return how many messages a line can lease now, in total or of these group keys."""
        queue = name.removesuffix(_WHOLE_GROUPS)
        try:
            return self._node.replica.stale().ready(queue, groups, whole_groups=queue != name)
        except NotLeader:  # a snapshot is replacing the tables; then all waiters are woken
            return 0

    def _wake(self, name: str, ready: int) -> None:
        if self._node.leads():
            self._distribute(name, ready)
        for waiter in self._wait_queues[name].group_waiters:
            if self._ready(name, waiter.groups):
                wake(waiter.future)

    def _distribute(self, name: str, ready: int) -> None:
        """Leader: share the ready messages among the waiters of all nodes."""
        for node, number in self._wait_queues[name].wake(ready).items():
            if node != _LOCAL_NODE:
                self._node.replica.notify(node, {"type": "wake", "queues": {name: number}})

    def _wake_local(self, name: str, number: int) -> None:
        """Follower: wake this number of waiters, as the leader has decided. Some may have left."""
        if (wait_queue := self._wait_queues.get(name)) is not None:
            waiting, awake = wait_queue.reported
            wait_queue.reported = waiting - number, awake + number
            for _ in range(min(number, wait_queue.local.waiting)):
                wait_queue.local.wake_next()
        self._schedule_report(name)

    def _after_change(self, name: str) -> None:
        """Tell the leader that the waiters of this node have changed. Forget the line if it is empty."""
        if self._wait_queues[name].is_empty():
            del self._wait_queues[name]
        self._schedule_report(name)

    def _schedule_report(self, name: str) -> None:
        """Follower: tell the leader the numbers of this line at the end of this pass of the event loop."""
        if self._node.leads():
            return
        if not self._unreported:
            asyncio.get_running_loop().call_soon(self._report)
        self._unreported.add(name)

    def _report(self) -> None:
        changed: dict[str, tuple[int, int]] = {}
        for name in self._unreported:
            wait_queue = self._wait_queues.get(name)
            if wait_queue is None:
                changed[name] = (0, 0)
            elif (numbers := (wait_queue.local.waiting, wait_queue.local.awake)) != wait_queue.reported:
                changed[name] = wait_queue.reported = numbers
        self._unreported = set()
        if changed:
            self._node.replica.notify(None, {"type": "waiting", "queues": changed})
