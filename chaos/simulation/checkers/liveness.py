"""Checks that the simulated cluster recovers after faults, and keeps working under one persistent fault.

Within ten election timeouts after the faults end, a write must succeed and all live members must converge. While one
fault persists, writes must continue, and leadership must not change repeatedly.

A node that is far behind may take up to a minute as long as it makes progress, since a seed may choose a slow network.
The simulation decides when the faults end and which nodes must converge. Removed nodes are not checked.
"""

from typing import Final

from raftq.chaos.simulation.history import NodeView, Op, Violation

ELECTION_TIMEOUTS: Final = 10
#: Upper bound on the recovery time, even while a lagging node makes progress.
LONGEST_SECONDS: Final = 60.0
#: Maximum number of new terms while one fault persists. Some are legitimate: a leader may be replaced, or transfer
#: leadership because its clock is wrong.
TERMS_MAX: Final = 4


class RecoveryChecker:
    def __init__(self, now: float, election_timeout: float) -> None:
        """Start the recovery timeout. `now` is the time at which the faults ended."""
        self._since = now
        self._timeout = ELECTION_TIMEOUTS * election_timeout
        self._deadline = now + self._timeout
        self._first_write: Op | None = None
        #: Node -> its best progress so far: (last log index on disk, received bytes of a snapshot).
        self._best_progress: dict[str, tuple[int, int]] = {}
        #: The highest log index that every node had applied at an earlier poll. None before the first poll.
        self._applied: int | None = None

    def extend(self, now: float, seconds: float = 0.0) -> None:
        """Start the timeout again, with `seconds` more, because the cluster had to wait for something outside it."""
        self._deadline = max(self._deadline, min(now + seconds + self._timeout, self._since + LONGEST_SECONDS))

    def returned(self, op: Op) -> None:
        """Remember the first successful write that was invoked after the faults ended."""
        if op.kind == "write" and op.outcome == "ok" and op.invoked_at >= self._since:
            self._first_write = self._first_write or op

    def has_recovered(self, now: float, nodes: list[NodeView], *, idle: bool) -> bool:
        """Return whether a write has succeeded, the clients are `idle`, and the nodes have converged.

        Raises Violation after the deadline.
        """
        if self._first_write is not None and idle and converged(nodes):
            return True
        if self._makes_progress(nodes):
            self.extend(now)
        if now < self._deadline:
            return False
        state = ", ".join(describe_node(node) for node in nodes)
        if self._first_write is None:
            raise Violation("liveness", f"no write succeeded from {self._since:.3f} to {now:.3f}: {state}")
        raise Violation("liveness", f"the nodes did not converge from {self._since:.3f} to {now:.3f}: {state}")

    def _makes_progress(self, nodes: list[NodeView]) -> bool:
        """Return whether a lagging node received more data, or all nodes applied more entries.

        Nodes can keep applying entries although the clients are idle, because the leader proposes some entries on its
        own, for example to move dead letters back at a limited rate.
        """
        lowest_applied = min((node.applied_index for node in nodes), default=0)
        applied_more = self._first_write is not None and self._applied is not None and lowest_applied > self._applied
        self._applied = max(lowest_applied, self._applied or 0)
        end = max((node.last_index for node in nodes), default=0)
        received_more = False
        for node in nodes:
            current = node.durable_index, node.received_bytes
            best = self._best_progress.get(node.id, current)
            received_more |= node.last_index < end and current > best
            self._best_progress[node.id] = max(current, best)
        return received_more or applied_more


class StabilityChecker:
    """Checks that writes succeed and leadership is stable while one fault persists and clients write continuously."""

    def __init__(self, now: float, election_timeout: float, nodes: list[NodeView]) -> None:
        self._timeout = ELECTION_TIMEOUTS * election_timeout
        self._written_at = now
        self._term = _highest_term(nodes)

    def returned(self, op: Op) -> None:
        if op.kind == "write" and op.outcome == "ok" and op.returned_at is not None:
            self._written_at = op.returned_at

    def check(self, now: float, nodes: list[NodeView]) -> None:
        """Raise Violation if no write succeeded for ten election timeouts, or if there were more than TERMS_MAX new
        terms.
        """
        state = ", ".join(describe_node(node) for node in nodes)
        if now - self._written_at > self._timeout:
            raise Violation("writes under a fault", f"none succeeded from {self._written_at:.3f} to {now:.3f}: {state}")
        if (new_terms := _highest_term(nodes) - self._term) > TERMS_MAX:
            raise Violation("steady leadership", f"{new_terms} terms began: {state}")


def _highest_term(nodes: list[NodeView]) -> int:
    return max((node.term for node in nodes), default=0)


def converged(nodes: list[NodeView]) -> bool:
    """Return whether there is one leader, and the log, commit index and applied index are the same on all nodes."""
    if sum(node.role == "leader" for node in nodes) != 1:
        return False
    states = {(node.last_index, node.term_at(node.last_index), node.commit_index, node.applied_index) for node in nodes}
    return len(states) == 1


def describe_node(node: NodeView) -> str:
    return (
        f"{node.id} {node.role} of term {node.term}, log to {node.last_index}, commit {node.commit_index}, "
        f"applied {node.applied_index}"
    )
