"""Finds out for each archived job whether a replay would repeat it, and chooses the identity of its copy.

The first copy of a job carries the identity that an undo and a restore give it. So all repairs recognize each other's
copies, whatever their selection, and the state machine settles a race between two of them.
"""

import asyncio
from collections.abc import Container, Mapping, Sequence
from enum import IntEnum
from typing import Final, NamedTuple

from raftq.api.repairs import copy_identities, replay_pages
from raftq.api.repairs.archive_scans import Departure, EndedDeadLetters, PurgedCopies, PurgedMessages
from raftq.queues.archive.records import Messages
from raftq.queues.features.copies import REPEATED
from raftq.queues.views.view import View
from raftq.replication.replica import Replica

#: Number of jobs that are looked up before other tasks get a turn.
_STEP_JOBS: Final = 250
#: Part of stored identities, so it never changes.
_SUBSTITUTE_SALT: Final = "replay"


class Verdict(IntEnum):
    """What has become of an archived job. The saved state of a run contains these numbers."""

    #: No repair has copied the job.
    NEW = 0
    #: An undo or a restore has left the job out, for example as replaced. The queue would do the same with each further
    #: copy of that identity, so all replays use a substitute.
    LEFT_OUT = 1
    #: A repair has returned the job, or another message of the page is a copy of the same job.
    RETURNED = 2
    #: The job's dead letter may still be redriven, or was redriven.
    HAS_DEAD_LETTER = 3
    #: A purge has made the queue forget whether the job has returned, and the archive lacks that too.
    FORGOTTEN = 4


#: The verdicts on jobs that a replay would repeat, each with its kind of `queue_copy.LEFT_OUT`.
REPEATS: Final = {Verdict.RETURNED: "repeated", Verdict.HAS_DEAD_LETTER: "dead_letter", Verdict.FORGOTTEN: "forgotten"}


class PurgeHistory(NamedTuple):
    """The archived records of copies whose identities a queue has lost in a purge or a deletion."""

    #: None if no purge has removed the record of a copy.
    removed: tuple[PurgedCopies, PurgedMessages] | None
    #: The present numbers of the queue, and those that the archived purges have ended.
    known_numbers: Container[int]
    #: The wall time of the last purge that is archived without all its leftovers, or 0.
    incomplete_ms: int
    now_ms: int

    def had_left(self, identity: bytes) -> bool:
        """Return whether a copy had left the queue before a purge. A copy that the purge has removed is no repeat."""
        if self.removed is None:
            return False

        copies, messages = self.removed
        if (copy := copies.last_copies.get(identity)) is None:
            return False
        queue_number, number, expires_ms = copy
        return expires_ms > self.now_ms and not messages.has(queue_number, number)

    def may_hide_copy(self, message: Departure) -> bool:
        """Return whether a purge that the archive lacks has followed. No copy precedes a message's own purge."""
        has_unknown_purge = not message.is_purged and message.queue_number not in self.known_numbers
        return has_unknown_purge or message.left_at_ms < self.incomplete_ms


class QueueCopies(NamedTuple):
    """Tells which archived messages of one queue a repair has returned."""

    replica: Replica[View]
    cluster_id: str
    #: The key of the whole queue.
    key: str
    #: None if no purge matters to the replay.
    purged_copies: PurgedCopies | None
    #: None if the replay sends each job.
    history: PurgeHistory | None
    #: The number of a purged queue -> the key of the other queue that an undo has given its messages.
    undo_targets: Mapping[int, str]

    def shared_identity(self, message: Departure) -> bytes:
        identity = None
        if self.purged_copies is not None and message.is_purged:
            identity = self.purged_copies.identity_of(message)
        if identity is None:
            position = message.queue_number, message.number, message.enqueued_at_ms
            identity = copy_identities.of_position(self.cluster_id, self.key, *position)
        return copy_identities.signal_marked(identity) if message.has_signal else identity

    def verdict(self, message: Departure, identity: bytes, outcome: int | None) -> Verdict:
        """`outcome` is what the queue has recorded for the message's identity."""
        if outcome == REPEATED or self._is_in_another_queue(message, identity):
            return Verdict.RETURNED

        substitute = copy_identities.salted(identity, _SUBSTITUTE_SALT)
        if outcome is not None and self.replica.stale().has_copy(self.key, substitute):
            return Verdict.RETURNED

        if self.history is not None:
            if self.history.had_left(identity) or self.history.had_left(substitute):
                return Verdict.RETURNED
            if self.history.may_hide_copy(message):
                return Verdict.FORGOTTEN
        return Verdict.NEW if outcome is None else Verdict.LEFT_OUT

    def may_have_returned(self, message: Departure) -> bool:
        identity = self.shared_identity(message)
        [outcome] = self.replica.stale().copy_outcomes(self.key, [identity])
        return self.verdict(message, identity, outcome) in REPEATS

    def _is_in_another_queue(self, message: Departure, identity: bytes) -> bool:
        target = self.undo_targets.get(message.queue_number)
        return target is not None and self.replica.stale().copy_outcomes(target, [identity]) == [REPEATED]


class DeadLetterCheck(NamedTuple):
    ends: EndedDeadLetters
    #: The copies of the dead-letter queue.
    copies: QueueCopies
    #: The last log entry of the replay's range.
    last_index: int

    def has_ended(self, dead_job: Messages) -> bool:
        """Return whether the job's dead letter has ended without a redrive, and no repair has brought it back."""
        end = self.ends.last_end(dead_job, self.last_index)
        return end is not None and not self.copies.may_have_returned(end)


class RepeatCheck(NamedTuple):
    copies: QueueCopies
    #: None if the replay leaves out no dead job.
    dead_letters: DeadLetterCheck | None

    def identity(self, job: Messages, verdict: Verdict, salt: str) -> bytes:
        """Return the identity of the job's copy. `salt` is unique to the run."""
        if verdict is Verdict.RETURNED:
            return copy_identities.of_position(salt, self.copies.key, job.queue_number, job.first, job.at_ms)

        identity = self.copies.shared_identity(_departure(job))
        return copy_identities.salted(identity, _SUBSTITUTE_SALT) if verdict is Verdict.LEFT_OUT else identity

    async def verdicts(self, jobs: Sequence[Messages | None]) -> list[Verdict]:
        """Return a verdict for each job. None stands for a message that the replay skips anyway."""
        verdicts: list[Verdict] = []
        taken: set[bytes] = set()
        for start in range(0, len(jobs), _STEP_JOBS):
            await asyncio.sleep(0)
            part = jobs[start : start + _STEP_JOBS]
            departures = [None if job is None else _departure(job) for job in part]
            identities = [b"" if item is None else self.copies.shared_identity(item) for item in departures]
            outcomes = self.copies.replica.stale().copy_outcomes(self.copies.key, identities)

            for job, departure, identity, outcome in zip(part, departures, identities, outcomes, strict=True):
                if job is None or departure is None:
                    verdicts.append(Verdict.NEW)
                    continue

                verdict = Verdict.RETURNED if identity in taken else self.copies.verdict(departure, identity, outcome)
                if verdict is not Verdict.RETURNED and self._has_dead_letter(job):
                    verdict = Verdict.HAS_DEAD_LETTER
                verdicts.append(verdict)
                taken.add(identity)

        await asyncio.sleep(0)  # the caller goes through all jobs again
        return verdicts

    def _has_dead_letter(self, job: Messages) -> bool:
        return job.outcome == "dead" and self.dead_letters is not None and not self.dead_letters.has_ended(job)


def _departure(job: Messages) -> Departure:
    return Departure.of(job, 0, replay_pages.message_of(job))
