"""Chooses the jobs that a `LeaseUnfit` offers to a release of a program: those that only others have refused."""

from collections.abc import Callable, Collection, Iterator
from itertools import islice
from typing import Final, NamedTuple

from raftq.queues import message_format
from raftq.queues.features.message_history import DeliveryAttempt, MessageHistory
from raftq.queues.features.results import Results
from raftq.queues.features.unfit_leases import LeaseUnfit, Offer, room
from raftq.queues.leases import Lease
from raftq.queues.reads import Reads
from raftq.queues.records import MessagePosition, QueueRecord
from raftq.queues.views.holds import find_holds
from raftq.queues.views.trackers.unfit_waits import UnfitWaits, WaitingJobs, decode_wait
from raftq.requests import REFUSALS_MAX, UnfitWait

#: Maximum number of jobs that are examined for one lease.
LOOKUPS_MAX: Final = 100
#: A job that has forgotten some refusals is offered only this often, since the releases could take turns forever.
_CROWDED_PAUSE_MS: Final = 10_000


class UnfitJob(NamedTuple):
    wait: UnfitWait
    offer: Offer
    released_ms: int


class UnfitReads(Reads):
    __slots__ = ()

    def listen_for_unfit_jobs(self, listener: Callable[[str], None]) -> None:
        """See `UnfitWaits.listener`. It lasts until the tables are replaced."""
        self._state.component(UnfitWaits).listener = listener

    def may_have_unfit_jobs(self, key: str, release: str) -> bool:
        """Return whether the queue may have delayed jobs that this release has not refused, leasable or not."""
        waits = self._state.component(UnfitWaits)
        if not (waits.by_key or waits.unread) or self._state.cluster.version < LeaseUnfit.since:
            return False

        queues = {queue.number: queue for queue in self._queue_records(key)}
        if not queues or not waits.unread.keys().isdisjoint(queues):
            return bool(queues)
        jobs = waits.jobs_of(next(iter(queues.values())))
        classes = () if jobs is None else jobs.classes
        return any(each.queue_number in queues and release not in each.refused_by for each in classes)

    def index_unfit_jobs(self, key: str) -> bool:
        """Take one step of the scan that follows a restart. Return whether the queue's index is complete."""
        waits = self._state.component(UnfitWaits)
        queues = self._queue_records(key)
        for queue in queues:
            waits.scan(queue)
            if queue.number in waits.unread:
                return False
        return True

    def unfit_job(self, position: MessagePosition) -> UnfitJob | None:
        """Return the job, if its present delay is the one that a worker has given it for not fitting."""
        state = self._state
        queue_number, priority, number = position
        queue = state.queues.by_number(queue_number)
        job = state.component(Results).find(position)
        if queue is None or job is None or (wait := decode_wait(job.progress)) is None:
            return None
        found = self.waiting(queue, priority, number)
        if found is None or (due_ms := found.source.due_ms) is None:
            return None

        message = found.source.message_range
        is_same_message = wait.id == f"{queue_number}-{priority}-{number}"  # a moved message keeps its progress
        has_not_run = wait.last_delivery == message.deliveries and wait.failures == message.failures
        if not is_same_message or not has_not_run:
            return None

        history = state.component(MessageHistory).find(position)
        last = history.entries[-1] if history is not None and history.entries else None
        if not isinstance(last, DeliveryAttempt) or last.outcome != "released":
            return None
        is_rescheduled = due_ms != last.ended_ms + wait.delay_ms_or_default()
        return None if is_rescheduled else UnfitJob(wait, Offer(position, message.deliveries, due_ms), last.ended_ms)

    def unfit_offers(self, lease: Lease, release: str, now_ms: int) -> list[Offer]:
        """Choose jobs of one queue or partition. Concurrent leases get different jobs, if there are enough."""
        queues = {queue.number: queue for queue in self._queue_records(lease.queue)}
        # Ready jobs come first. Otherwise jobs that this release refuses too would use up the rate that they wait for.
        has_ready_jobs = lease.groups is None and any(queue.leasable for queue in queues.values())
        if not queues or has_ready_jobs:
            return []
        waits = self._state.component(UnfitWaits)
        if (jobs := waits.jobs_of(next(iter(queues.values())))) is None:
            return []

        counts = {number: room(self._state, queue, lease.max) for number, queue in queues.items()}
        offers = list[Offer]()
        taken_groups = set[str]()
        for position in islice(_take_turns(jobs, release, counts), LOOKUPS_MAX):
            queue = queues[position[0]]
            if offers and offers[0].position[0] != queue.number:
                break
            if (job := self.unfit_job(position)) is None:
                waits.remove(queue, position)
                continue

            is_crowded = len(job.wait.refused_by) >= REFUSALS_MAX and now_ms < job.released_ms + _CROWDED_PAUSE_MS
            group = self._limited_group_of(queue, position)
            if is_crowded or group in taken_groups or not self._may_lease_group(queue, group, lease.groups):
                continue
            offers.append(job.offer)
            if group:
                taken_groups.add(group)  # a second job might stay ready behind the group's limits
            if len(offers) == counts[queue.number]:
                break
        return offers

    def _limited_group_of(self, queue: QueueRecord, position: MessagePosition) -> str:
        _, priority, number = position
        if queue.settings.max_leased_per_group is None or (found := self.waiting(queue, priority, number)) is None:
            return ""
        [header] = found.source.block.headers(number - found.source.message_range.block, 1)
        return message_format.group_of(header).decode()

    def _may_lease_group(self, queue: QueueRecord, group: str, wanted: Collection[str] | None) -> bool:
        if wanted is not None and group not in wanted:
            return False
        return not group or find_holds(self._state, queue, group).keys().isdisjoint(
            ("paused-group", "group-rate-limit")
        )


def _take_turns(jobs: WaitingJobs, release: str, counts: dict[int, int]) -> Iterator[MessagePosition]:
    """Yield the jobs that `release` has not refused, in the queues that have room, and move them to the end.

    Classes take turns, so that many jobs which a release cannot run do not hold up the few that it can.
    """
    for job_class in [
        each for each in jobs.classes if counts.get(each.queue_number) and release not in each.refused_by
    ]:
        jobs.classes.move_to_end(job_class)
        positions = jobs.classes[job_class]
        for position in list(islice(positions, LOOKUPS_MAX)):
            positions.move_to_end(position)
            yield position
