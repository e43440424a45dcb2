"""What the restore of one queue has copied and left out."""

from raftq.api.repairs.queue_copy import CopyReport


class RestoreReport(CopyReport):
    """Has what only the command counts. A `CopyReport` is also stored, in the state of an undo or a replay."""

    #: Number of added messages from the time that the target shares with the source.
    added_from_shared_time: int = 0
    #: Number of dead letters that were left out, because the target's cluster has their jobs.
    redundant: int = 0
    #: Number of messages that a newer one had replaced in the source, while they were leased.
    superseded: int = 0
    #: The keys of the batches whose parts this run has sent.
    batches: set[str] = set()  # noqa: RUF012 - msgspec copies the default
    #: Whether the target existed, and has a retention of its own or from its source.
    has_retention: bool = False
    #: Whether a message that this run has sent has later steps.
    has_later_steps: bool = False
