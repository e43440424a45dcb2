"""Wakes long polls (waiters) when their queue has ready messages, fairly across all nodes of the cluster.

A waiter stays on the node that its client reached. The waiters of a queue form one wait queue, which has a part on each
node. The leader wakes at most as many waiters as there are ready messages. It serves the nodes round robin, and each
node wakes its waiters in order of arrival. A woken waiter that finds no message waits again at its old position.
Invariant: while a wait queue has ready messages and waiters, one waiter is awake, or a peer message about it is in
flight.

The nodes exchange two messages:

    waiting   to the leader     how many waiters of a queue are waiting and awake on this node, after each change
    wake      from the leader   how many waiters to wake

These messages, and the state machine's effects, can be lost when the leader, a connection or the tables change. Then
all waiters are woken: they read the tables again, and wait again.

Leases of whole groups can take messages that other leases cannot, so they have a separate wait queue. Waiters for
specific group keys are in no wait queue: each is woken when its node applies a message with one of its keys.

The partitions of a queue with `max_leased` compete for its free leases. The leader wakes only as many of their waiters
as leases are free, and serves their wait queues round robin. The invariant then holds for these wait queues together.

Each node wakes its own waiters for jobs that wait for another release, see `routes/messages/unfit_offers.py`.
"""

import asyncio
from bisect import bisect_left, insort
from collections import Counter, OrderedDict, deque
from collections.abc import Iterable, Iterator
from contextlib import suppress
from itertools import count
from operator import attrgetter
from typing import NamedTuple

from raftq.api.interfaces import Node
from raftq.api.state.loop_throttle import LoopThrottle, wake
from raftq.queues.commands import Enqueue, Lease, LeaseGroups
from raftq.queues.replies import Effect
from raftq.replication.peer_messages import Notification
from raftq.replication.replica import NotLeader, Stopping

_tickets = count()
_ticket_of = attrgetter("ticket")
#: Long polls that lease several messages of a group at once (`LeaseGroups`, used for SQS FIFO queues) wait separately
#: from the other long polls of a queue, under the queue key plus this suffix. No real key ends like this.
_WHOLE_GROUPS = "/whole groups"
#: Stands in for this node's id in the leader's round robin over nodes.
_LOCAL_NODE = ""


class Waiter:
    """One long poll, from its first wait until it completes."""

    __slots__ = ("abandoned", "awake", "future", "groups", "has_id", "is_early", "queue_name", "release", "ticket")

    def __init__(self, lease: Lease, release: str = "") -> None:
        """`release` identifies the release of the worker's program."""
        #: Name of the wait queue that this long poll is in: the key of the message queue, followed by `_WHOLE_GROUPS`
        #: for a `LeaseGroups`.
        self.queue_name = lease.queue
        if isinstance(lease, LeaseGroups):
            self.queue_name += _WHOLE_GROUPS
        #: If not None, wait only for messages with these group keys.
        self.groups = lease.groups
        self.release = release
        self.ticket = next(_tickets)
        self.future: asyncio.Future[None] | None = None
        #: True from being woken until the waiter waits again or completes.
        self.awake = False
        self.abandoned = False
        #: The leader refuses a lease without a request id while no message is ready, so it cannot be woken early.
        self.has_id = lease.request is not None
        #: True if it was woken for an enqueue that is not committed yet. See `Waiters.before_enqueue`.
        self.is_early = False

    def abandon(self) -> None:
        """Called when the client has disconnected. Makes `Waiters.wait` raise ConnectionResetError."""
        self.abandoned = True
        wake(self.future)


class _LocalWaiters:
    """The long polls on this node that wait for messages of one queue, in order of arrival."""

    __slots__ = ("_waiters", "awake")

    def __init__(self) -> None:
        #: Sorted by ticket.
        self._waiters: list[Waiter] = []
        self.awake = 0

    @property
    def waiting(self) -> int:
        return len(self._waiters)

    @property
    def first(self) -> Waiter:
        return self._waiters[0]

    def __iter__(self) -> Iterator[Waiter]:
        return iter(self._waiters)

    def add(self, waiter: Waiter) -> None:
        """Add a waiter. If it was woken and found no message, it gets its old position back."""
        insort(self._waiters, waiter, key=_ticket_of)
        if waiter.awake:
            self.end_turn(waiter)

    def remove(self, waiter: Waiter) -> None:
        removed = self._waiters.pop(bisect_left(self._waiters, waiter.ticket, key=_ticket_of))
        assert removed is waiter

    def wake_next(self) -> None:
        waiter = self._waiters.pop(0)
        waiter.awake = True
        self.awake += 1
        wake(waiter.future)

    def end_turn(self, waiter: Waiter) -> None:
        """Count a woken waiter as no longer awake, because it waits again or has completed."""
        waiter.awake = False
        self.awake -= 1


class _RemoteWaiters:
    """The leader's view of one follower's long polls for one queue: how many are waiting, and how many are awake.

    These are the counts that the follower last reported, adjusted for the wake-ups that the leader has sent since.
    """

    __slots__ = ("awake", "waiting")

    def __init__(self, waiting: int, awake: int) -> None:
        self.waiting = waiting
        self.awake = awake

    def wake_next(self) -> None:
        self.waiting -= 1
        self.awake += 1


class _WaitQueue:
    """All long polls that wait for messages of one queue."""

    __slots__ = ("by_node", "group_waiters", "local", "reported", "turn")

    def __init__(self) -> None:
        self.local = _LocalWaiters()
        #: Node id -> its waiters, in round-robin order. Only the leader has entries for other nodes.
        self.by_node: OrderedDict[str, _LocalWaiters | _RemoteWaiters] = OrderedDict({_LOCAL_NODE: self.local})
        #: How many of this node's long polls are (waiting, awake), as far as the leader currently knows.
        self.reported = (0, 0)
        #: This node's waiters for specific group keys, in order of arrival.
        self.group_waiters: dict[Waiter, None] = {}
        #: Position in the round robin over the wait queues that share a `max_leased`. The lowest is served first.
        self.turn = next(_tickets)

    @property
    def waiting(self) -> int:
        return sum(waiters.waiting for waiters in self.by_node.values())

    @property
    def awake(self) -> int:
        return sum(waiters.awake for waiters in self.by_node.values())

    def is_empty(self) -> bool:
        return not (self.local.waiting or self.local.awake or self.group_waiters or len(self.by_node) > 1)

    def wake(self, ready: int) -> Counter[str]:
        """Wake waiters until as many are awake as messages are ready. Return how many were woken on each node."""
        woken: Counter[str] = Counter()
        for _ in range(ready - self.awake):
            node = next((node for node, waiters in self.by_node.items() if waiters.waiting), None)
            if node is None:
                break
            self.by_node[node].wake_next()
            self.by_node.move_to_end(node)
            woken[node] += 1
        return woken

    def reset(self) -> None:
        """Wake all long polls of this queue on this node, and forget the counts of long polls exchanged with other
        nodes.
        """
        self.by_node = OrderedDict({_LOCAL_NODE: self.local})
        self.reported = (0, 0)
        while self.local.waiting:
            self.local.wake_next()
        for waiter in self.group_waiters:
            wake(waiter.future)


class _SharedLimit(NamedTuple):
    """The `max_leased` of a partitioned queue."""

    #: The existing wait queues of the queue and its partitions.
    names: list[str]
    #: Number of further messages that may be leased.
    free: int


class Waiters:
    def __init__(self, node: Node, throttle: LoopThrottle) -> None:
        self._node = node
        self._throttle = throttle
        self.wait_queues: dict[str, _WaitQueue] = {}
        #: On a follower: names of the wait queues whose current counts have not been reported to the leader yet.
        self._unreported: set[str] = set()
        #: Keys of the queues for which a call of `_wake_for_unfit_jobs` is scheduled.
        self._unfit_keys: set[str] = set()
        self._closed = False

    def waiting(self) -> int:
        return sum(wait_queue.local.waiting + len(wait_queue.group_waiters) for wait_queue in self.wait_queues.values())

    def needs_turn(self, lease: Lease) -> bool:
        """Return whether this long poll must wait until it is woken, even if it could lease messages now.

        This is the case if it could take the last free leases from the other partitions. Otherwise the consumer that
        has just acked would usually be faster than the waiter that its ack has woken. Raises NotLeader.
        """
        view = self._node.replica.stale()
        whole = lease.queue.rpartition(".")[0]
        if lease.groups is not None or view.partitions(whole) is None or (free := view.free_leases(whole)) is None:
            return False
        return free <= lease.max and self._shared_limit(lease.queue) is not None

    async def wait(self, waiter: Waiter, deadline: float) -> None:
        """Wait until there may be a message for the waiter, or until event loop time `deadline`.

        Raises Stopping, or ConnectionResetError if the client has disconnected.
        """
        self._check_open(waiter)
        loop = asyncio.get_running_loop()
        waiter.future = loop.create_future()
        wait_queue = self.wait_queues.setdefault(waiter.queue_name, _WaitQueue())
        if waiter.groups is None:
            was_awake = waiter.awake
            wait_queue.local.add(waiter)
            if self._node.leads() and (limit := self._shared_limit(waiter.queue_name)) is not None:
                if was_awake:  # the lease that was free for this waiter may be of use to another partition
                    others = [name for name in limit.names if name != waiter.queue_name]
                    self._take_turns(others, limit.free - wait_queue.awake)
                else:
                    self._take_turns(limit.names, limit.free)
            self._schedule_report(waiter.queue_name)
        else:
            wait_queue.group_waiters[waiter] = None
        if waiter.release:
            with suppress(NotLeader):  # a snapshot is replacing the tables, after which all waiters are woken
                self._node.replica.stale().listen_for_unfit_jobs(self.on_unfit_job)
        timer = loop.call_at(deadline, wake, waiter.future)
        try:
            await waiter.future
        finally:
            timer.cancel()
            waiter.future = None
            if waiter.groups is not None:
                del wait_queue.group_waiters[waiter]
            elif not waiter.awake:
                wait_queue.local.remove(waiter)
            self._after_change(waiter.queue_name)
        await self._throttle.wait_turn()  # thousands of polls may time out or lose their clients at once
        self._check_open(waiter)

    def _check_open(self, waiter: Waiter) -> None:
        if self._closed:
            raise Stopping
        if waiter.abandoned:
            raise ConnectionResetError("the client closed the connection")

    def leave(self, waiter: Waiter) -> None:
        """Remove a waiter whose request has completed.

        If messages are still ready, the leader wakes the next waiter.
        """
        if not waiter.awake:
            return
        wait_queue = self.wait_queues[waiter.queue_name]
        wait_queue.local.end_turn(waiter)
        if self._node.leads():
            self._distribute(waiter.queue_name)
        self._after_change(waiter.queue_name)

    def close(self) -> None:
        """Make all current and later calls of `wait` raise Stopping, because the node is shutting down."""
        self._closed = True
        self.wake_all()

    def wake_all(self) -> None:
        """Wake every waiter so that it checks the tables again. Used after a leader change or lost peer messages."""
        for name, wait_queue in list(self.wait_queues.items()):
            wait_queue.reset()
            if wait_queue.is_empty():  # the wait queue had waiters only on other nodes
                del self.wait_queues[name]
            else:
                self._schedule_report(name)

    def before_enqueue(self, command: Enqueue) -> None:
        """On the leader: wake the waiter whose turn it is, so that its lease follows the enqueue in the same log entry.

        That saves an entry and a linearizable read. If the lease finds no message, the waiter was only woken in vain.
        """
        wait_queue = self.wait_queues[command.queue]
        waiters = next((waiters for waiters in wait_queue.by_node.values() if waiters.waiting), None)
        if waiters is not wait_queue.local or wait_queue.awake or not wait_queue.local.first.has_id:
            return
        if self._node.leads() and self._is_leasable_at_once(command):
            wait_queue.local.first.is_early = True
            wait_queue.wake(1)

    def _is_leasable_at_once(self, command: Enqueue) -> bool:
        try:
            view = self._node.replica.stale()
        except NotLeader:  # a snapshot is replacing the tables
            return False
        settings = view.settings(command.queue)
        lookahead = view.lookahead(command.queue)
        delay_ms = command.parts[0].delay_ms
        if settings is None or settings.paused or (settings.delay_ms if delay_ms is None else delay_ms):
            return False
        is_limited = lookahead.has_rate or lookahead.max_leased is not None or self._shared_limit(command.queue)
        return not is_limited and lookahead.partitions is None

    def on_effects(self, effects: Iterable[Effect]) -> None:
        """Wake the waiters of the queues in which an applied log entry may have made messages ready."""
        if not self.wait_queues:
            return
        # Names of the wait queues (lists of long polls) for which the number of ready messages must be read from the
        # tables. Each is read once, however many of its partitions changed.
        to_count: dict[str, None] = {}
        limits: dict[str, _SharedLimit | None] = {"": None}
        for effect in effects:
            # The queue may be a partition, whose waiters wait under the name of the partitioned queue.
            if (name := effect.queue.rpartition(".")[0]) not in limits:
                limits[name] = self._shared_limit(name)
            limit = limits[name]
            if effect.queue in self.wait_queues and (limit is None or effect.queue not in limit.names):
                self._wake(effect.queue, effect.ready)
            for wait_queue in (name, effect.queue + _WHOLE_GROUPS, name + _WHOLE_GROUPS):
                if wait_queue in self.wait_queues:
                    to_count[wait_queue] = None
        for limit in limits.values():
            # When a lease ends, all partitions under its limit have room again, but only one has an effect.
            if limit is not None:
                if self._node.leads():
                    self._take_turns(limit.names, limit.free)
                for wait_queue in limit.names:
                    to_count.pop(wait_queue, None)
                    self._wake_group_waiters(wait_queue)
        for wait_queue in to_count:
            self._wake(wait_queue)

    def on_unfit_job(self, key: str) -> None:
        """Called when a queue has a job that waits for another release. The current log entry may be incomplete."""
        if self.wait_queues and key not in self._unfit_keys:
            self._unfit_keys.add(key)
            asyncio.get_running_loop().call_soon(self._wake_for_unfit_jobs, key)

    def _wake_for_unfit_jobs(self, key: str) -> None:
        """Wake the first waiter of each release that may get such a job. Waiters for other groups count separately."""
        self._unfit_keys.discard(key)
        try:
            view = self._node.replica.stale()
        except NotLeader:  # a snapshot is replacing the tables, after which all waiters are woken
            return

        partitions = [f"{key}.{offset}" for offset in range(view.partitions(key) or 0)]
        for name in dict.fromkeys((*view.names(key), *partitions)):
            if (wait_queue := self.wait_queues.get(name)) is None:
                continue
            first_waiters: dict[tuple[str, ...], Waiter] = {}
            for waiter in (*wait_queue.local, *wait_queue.group_waiters):
                if waiter.release and waiter.future is not None and not waiter.future.done():
                    first_waiters.setdefault((waiter.release, *(waiter.groups or ())), waiter)
            for waiter in first_waiters.values():
                if view.may_have_unfit_jobs(name, waiter.release):
                    wake(waiter.future)

    def _shared_limit(self, name: str) -> _SharedLimit | None:
        """Return the limit of this wait queue, if it belongs to a partitioned queue with `max_leased`."""
        try:
            view = self._node.replica.stale()
        except NotLeader:  # a snapshot is replacing the tables, after which all waiters are woken
            return None
        key = name.removesuffix(_WHOLE_GROUPS)
        whole = key if view.partitions(key) else key.rpartition(".")[0]
        if (count := view.partitions(whole)) is None or (free := view.free_leases(whole)) is None:
            return None
        queues = [whole, *(f"{whole}.{offset}" for offset in range(count))]
        if key not in queues:  # an ordinary queue whose name only looks like that of a partition
            return None
        names = [queue + suffix for queue in queues for suffix in ("", _WHOLE_GROUPS)]
        return _SharedLimit([wait_queue for wait_queue in names if wait_queue in self.wait_queues], free)

    def _take_turns(self, names: list[str], free: int) -> None:
        """On the leader: wake one waiter of each of these wait queues in turn, until `free` waiters are awake."""
        free -= sum(self.wait_queues[name].awake for name in names)
        turns = deque(sorted(names, key=lambda name: self.wait_queues[name].turn) if free > 0 else ())
        while free > 0 and turns:
            wait_queue = self.wait_queues[name := turns.popleft()]
            if wait_queue.waiting and self._ready(name) > wait_queue.awake:
                self._wake_on_all_nodes(name, wait_queue.awake + 1)
                wait_queue.turn = next(_tickets)
                free -= 1
                turns.append(name)

    def on_peer_message(self, node: str, message: Notification) -> None:
        """Handle a message from another node, or the notice that it has disconnected or that its
        messages may be lost.
        """
        match message["type"]:
            case "waiting":
                for name, (waiting, awake) in message["queues"].items():
                    by_node = self.wait_queues.setdefault(name, _WaitQueue()).by_node
                    if waiting or awake:
                        by_node[node] = _RemoteWaiters(waiting, awake)
                    else:
                        by_node.pop(node, None)
                    self._distribute(name)
                    self._after_change(name)
            case "wake":
                for name, number in message["queues"].items():
                    self._wake_local(name, number)
            case "disconnected":
                for name in [name for name, wait_queue in self.wait_queues.items() if node in wait_queue.by_node]:
                    del self.wait_queues[name].by_node[node]
                    self._distribute(name)
                    self._after_change(name)
                if not self._node.leads():
                    # The lost peer may be the leader, which has then forgotten this node's long polls. Waking them
                    # makes them register again.
                    self.wake_all()
            case _:
                self.wake_all()

    def _ready(self, name: str, groups: list[str] | None = None) -> int:
        """Return how many messages the waiters of this wait queue can lease now, in total or with these group keys."""
        queue = name.removesuffix(_WHOLE_GROUPS)
        try:
            view = self._node.replica.stale()
        except NotLeader:  # a snapshot is replacing the tables, after which all waiters are woken
            return 0
        if groups is None and queue == name:  # cached: under a shared limit, each poll asks about every partition
            return view.lookahead(queue).leasable
        return view.ready(queue, groups, whole_groups=queue != name)

    def _wake(self, name: str, ready: int | None = None) -> None:
        if self._node.leads():
            self._distribute(name, ready)
        self._wake_group_waiters(name)

    def _wake_group_waiters(self, name: str) -> None:
        for waiter in self.wait_queues[name].group_waiters:
            if self._ready(name, waiter.groups):
                wake(waiter.future)

    def _distribute(self, name: str, ready: int | None = None) -> None:
        """On the leader: wake as many waiters as there are ready messages. `ready` is their number, if it is known."""
        if (limit := self._shared_limit(name)) is not None:
            self._take_turns(limit.names, limit.free)
        elif self.wait_queues[name].waiting:
            self._wake_on_all_nodes(name, self._ready(name) if ready is None else ready)

    def _wake_on_all_nodes(self, name: str, ready: int) -> None:
        for node, number in self.wait_queues[name].wake(ready).items():
            if node != _LOCAL_NODE:
                self._node.replica.notify(node, {"type": "wake", "queues": {name: number}})

    def _wake_local(self, name: str, number: int) -> None:
        """On a follower: wake `number` waiters as the leader has instructed, or fewer if some have left."""
        if (wait_queue := self.wait_queues.get(name)) is not None:
            waiting, awake = wait_queue.reported
            wait_queue.reported = waiting - number, awake + number
            for _ in range(min(number, wait_queue.local.waiting)):
                wait_queue.local.wake_next()
        self._schedule_report(name)

    def _after_change(self, name: str) -> None:
        """After the waiters of a queue have changed, drop the wait queue if it is empty, and schedule a report to the
        leader.
        """
        if self.wait_queues[name].is_empty():
            del self.wait_queues[name]
        self._schedule_report(name)

    def _schedule_report(self, name: str) -> None:
        """On a follower: report this wait queue's counts to the leader at the end of this event loop iteration."""
        if self._node.leads():
            return
        if not self._unreported:
            asyncio.get_running_loop().call_soon(self._report)
        self._unreported.add(name)

    def _report(self) -> None:
        changed: dict[str, tuple[int, int]] = {}
        for name in self._unreported:
            wait_queue = self.wait_queues.get(name)
            if wait_queue is None:
                changed[name] = (0, 0)
            elif (numbers := (wait_queue.local.waiting, wait_queue.local.awake)) != wait_queue.reported:
                changed[name] = wait_queue.reported = numbers
        self._unreported = set()
        if changed:
            self._node.replica.notify(None, {"type": "waiting", "queues": changed})
