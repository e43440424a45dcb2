"""Finds out for each archived job whether a replay would repeat it, and chooses the identity of its copy.

The first copy of a job carries the identity that an undo and a restore give it. So all repairs recognize each other's
copies, whatever their selection, and the state machine settles a race between two of them.
"""

import asyncio
from collections.abc import Mapping, Sequence
from enum import IntEnum
from typing import Final, NamedTuple

from raftq.api.repairs import copy_identities, replay_pages
from raftq.api.repairs.archive_scans import EndedDeadLetters, PurgedCopies
from raftq.queues.archive.records import PURGE_OUTCOMES, Messages
from raftq.queues.blocks import Block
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


#: The verdicts on jobs that a replay would repeat, each with its kind of `queue_copy.LEFT_OUT`.
REPEATS: Final = {Verdict.RETURNED: "repeated", Verdict.HAS_DEAD_LETTER: "dead_letter"}


class RepeatCheck(NamedTuple):
    replica: Replica[View]
    cluster_id: str
    #: The key of the whole queue, and the last log entry of the replay's range.
    key: str
    last_index: int
    #: None if the replay leaves out no dead job, or selects no purged message.
    dead_letters: EndedDeadLetters | None
    purged_copies: PurgedCopies | None
    #: The number of a purged queue -> the key of the other queue that an undo has given its messages.
    undo_targets: Mapping[int, str]

    def identity(self, job: Messages, verdict: Verdict, salt: str) -> bytes:
        """Return the identity of the job's copy. `salt` is unique to the run."""
        if verdict is Verdict.RETURNED:
            return copy_identities.of_position(salt, self.key, job.queue_number, job.first, job.at_ms)

        identity = self._shared_identity(job)
        return copy_identities.salted(identity, _SUBSTITUTE_SALT) if verdict is Verdict.LEFT_OUT else identity

    def _shared_identity(self, job: Messages) -> bytes:
        identity = None
        if self.purged_copies is not None and job.outcome in PURGE_OUTCOMES:
            identity = self.purged_copies.identity_of(job)
        if identity is None:
            at_ms = Block(job.block).enqueued_at_ms
            identity = copy_identities.of_position(self.cluster_id, self.key, job.queue_number, job.first, at_ms)
        return copy_identities.with_signal_mark(identity, replay_pages.message_of(job))

    async def verdicts(self, jobs: Sequence[Messages | None]) -> list[Verdict]:
        """Return a verdict for each job. None stands for a message that the replay skips anyway."""
        verdicts: list[Verdict] = []
        taken: set[bytes] = set()
        for start in range(0, len(jobs), _STEP_JOBS):
            await asyncio.sleep(0)
            part = jobs[start : start + _STEP_JOBS]
            identities = [b"" if job is None else self._shared_identity(job) for job in part]
            outcomes = self.replica.stale().copy_outcomes(self.key, identities)

            for job, identity, outcome in zip(part, identities, outcomes, strict=True):
                if job is None:
                    verdicts.append(Verdict.NEW)
                else:
                    verdicts.append(Verdict.RETURNED if identity in taken else self._verdict(job, identity, outcome))
                    taken.add(identity)

        await asyncio.sleep(0)  # the caller goes through all jobs again
        return verdicts

    def _verdict(self, job: Messages, identity: bytes, outcome: int | None) -> Verdict:
        """`outcome` is what the queue has recorded for the job's identity."""
        if outcome == REPEATED or self._is_in_another_queue(job, identity):
            return Verdict.RETURNED

        is_dead = job.outcome == "dead"
        if is_dead and self.dead_letters is not None and not self.dead_letters.has_ended(job, self.last_index):
            return Verdict.HAS_DEAD_LETTER

        if outcome is None:
            return Verdict.NEW
        substitute = copy_identities.salted(identity, _SUBSTITUTE_SALT)
        return Verdict.RETURNED if self.replica.stale().has_copy(self.key, substitute) else Verdict.LEFT_OUT

    def _is_in_another_queue(self, job: Messages, identity: bytes) -> bool:
        target = self.undo_targets.get(job.queue_number)
        return target is not None and self.replica.stale().copy_outcomes(target, [identity]) == [REPEATED]
