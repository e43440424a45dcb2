"""Reference model of the revocation of attempts. The state machine implements it in `queues/features/attempts.py`."""

from raftq.chaos.simulation.reference.queue_model.model_state import ModelState
from raftq.chaos.simulation.reference.queue_model.refusals import TOO_EARLY
from raftq.queues import commands, replies
from raftq.queues.features import attempts


def check_attempts(model: ModelState, command: commands.CheckAttempts) -> replies.Reply:
    def lowest(attempt: commands.Attempt) -> int:
        stored = model.revocations[-2 * attempts.EPOCH_REVOCATIONS_MAX :]
        return max((other.number for other in stored if other.id == attempt.id), default=0)

    if model.version < command.since:
        return TOO_EARLY
    epoch = len(model.revocations) // attempts.EPOCH_REVOCATIONS_MAX
    if any(attempt.epoch not in (epoch - 1, epoch) or attempt.number < lowest(attempt) for attempt in command.attempts):
        return replies.AttemptsInvalid(epoch)
    for attempt in command.attempts:
        if attempt.number > lowest(attempt):
            model.revocations.append(attempt)
    return replies.AttemptsValid()
