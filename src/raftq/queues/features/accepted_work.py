"""The enqueues that continue work which the cluster has already accepted. Full dead letters do not hold them back.

Such work has no producer that could wait. It is a schedule's tick, or what a running job sends, such as the retry of a
Celery task. The queue's own limits still apply.
"""

from raftq.queues import versions
from raftq.queues.command_base import handles
from raftq.queues.enqueue import Enqueue
from raftq.queues.features import message_options
from raftq.queues.features.message_options import EnqueueWithOptions


class EnqueueAccepted(EnqueueWithOptions, tag=234):
    since = versions.FULL_DEAD_LETTERS
    retry_of = EnqueueWithOptions
    is_from_producer = False


class EnqueuePlainAccepted(EnqueueAccepted, tag=235):
    """For messages without options. Another attempt of the request may be an `Enqueue`, with its own cached replies."""

    retry_of = Enqueue  # type: ignore[assignment]


def as_accepted(command: Enqueue) -> EnqueueAccepted:
    """Return the variant of a producer's command. Each of the two is recognized as a retry of the other."""
    fields = command.queue, command.parts, command.request, command.auto_create
    if isinstance(command, EnqueueWithOptions):
        return EnqueueAccepted(*fields, command.options)
    return EnqueuePlainAccepted(*fields)


handles(EnqueueAccepted, EnqueuePlainAccepted, weight=message_options.weight)(message_options.enqueue_with_options)
