"""Follows a chain in the simulated cluster, by the rules of `api/inspection/chains/steps.py`."""

from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

from raftq.client.encoding.kinds import KIND
from raftq.client.errors import Refused
from raftq.testing.simulated_cluster import Job, SimulatedCluster
from raftq.worker.tasks.handler import KEEPS_RESULT

CHAIN_HINT = " To cancel the later steps of its chain, add `chain=True`, or `--chain` to the command."
_CANCELLED = "cancelled: this step has succeeded, although it was cancelled while it ran"
_BATCH_CANCELLED = "cancelled: this step has succeeded, but it or its next step is a part of a cancelled batch"
#: The first step with the earliest of these verdicts stands for the chain.
_ORDER = ("failed", "unfinished", "unknown", "last", "continued")


class _Step(NamedTuple):
    verdict: str
    status: dict[str, Any]
    job: Job


def chain_status(cluster: SimulatedCluster, first: Job) -> dict[str, Any]:
    """Return the status of a failed step, or else of an unfinished step, or else of the last, in the API's format.

    Raises Refused if a node would not know the state of the chain.
    """
    step = min(_walk(cluster, first), key=lambda step: _ORDER.index(step.verdict))
    if step.verdict == "unknown":
        raise _unknown_chain(step)
    return step.status


def cancel_chain(cluster: SimulatedCluster, first: Job, cancel: Callable[[Job], str]) -> str:
    """Cancel the steps that wait or run, except error callbacks, and return the `state` of the API's response.

    cancel: cancels one step, and returns its state.
    Raises Refused if a node would not know the state of the chain.
    """
    steps = list(_walk(cluster, first, with_callbacks=False))
    if unknown := next((step for step in steps if step.verdict == "unknown"), None):
        raise _unknown_chain(unknown)

    states = [cancel(step.job) for step in steps if step.verdict == "unfinished"]
    if not states:
        return "finished"
    return "leased" if "leased" in states else "dead"


def _unknown_chain(step: _Step) -> Refused:
    detail = f"The state of the chain is unknown: give each step in {step.status['queue']} result_seconds."
    return Refused(404, {"title": "no such message", "detail": detail})


def _walk(cluster: SimulatedCluster, job: Job, *, with_callbacks: bool = True) -> Iterator[_Step]:
    status = _status(cluster, job)
    queue = cluster.names.key(job.message.namespace, status["queue"])
    is_kept = queue in cluster.result_queues or bool(cluster.settings.get(queue, {}).get("result_seconds"))
    has_left = "ended_at_ms" in cluster.status(job.message.id)
    if has_left and not is_kept:
        yield _Step("unknown", status, job)
        return

    if status["state"] == "acked":
        yield _Step("continued" if job.sent else "last", status, job)
    else:
        yield _Step("failed" if status["state"] == "dead" else "unfinished", status, job)

    for follower in job.sent if is_kept else ():
        if with_callbacks or follower.message.when not in ("failed", "always"):
            yield from _walk(cluster, follower, with_callbacks=with_callbacks)


def _status(cluster: SimulatedCluster, job: Job) -> dict[str, Any]:
    origin = job.dead_letter or job.message
    marks = {name: job.message.attributes[name] for name in (KIND, KEEPS_RESULT) if name in job.message.attributes}
    status = {"attributes": marks, **cluster.status(origin.id), "queue": origin.queue}
    if status["state"] == "acked" and job.has_cancelled_step:
        reason = _CANCELLED if job.is_cancelled else _BATCH_CANCELLED
        return status | {"state": "dead", "reason": reason, "result": None}
    return status
