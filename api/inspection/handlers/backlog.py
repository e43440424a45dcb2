"""Estimates by handler what a queue's ready messages are, within one step of a scan."""

from time import thread_time

from raftq.queues.views.handler_samples import PROBES, BacklogSample, HandlerReads
from raftq.queues.views.view import View

#: A sample usually takes 5 ms. Only a fair queue with hundreds of interleaved groups reaches this limit.
_CPU_SECONDS_MAX = 0.03


def sample_backlog(view: View, key: str, *, probes: int = PROBES) -> BacklogSample:
    """Sample the ready messages of a queue or of one partition."""
    is_fair = bool(view.options(view.names(key)[-1]).get("fair"))
    deadline = thread_time() + _CPU_SECONDS_MAX
    return HandlerReads(view).backlog(key, probes=probes, is_overdue=lambda: is_fair and thread_time() >= deadline)
