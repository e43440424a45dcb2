"""The objects that all requests to a node share. Handlers reach them as `call.shared`. None of them imports `Call`."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from typing import Any

from raftq.api.http.problems import Problem
from raftq.api.http.response_schemas import Action
from raftq.api.interfaces import Node
from raftq.api.request.audit import AuditLog
from raftq.api.request.open_websockets import OpenWebSockets
from raftq.api.state.admission import Admission
from raftq.api.state.completion_waiters import CompletionWaiters
from raftq.api.state.consumer_records import ConsumerTracker
from raftq.api.state.long_poll_waiters import Waiters
from raftq.api.state.loop_throttle import LoopThrottle, Signal
from raftq.api.state.oldest_message import OldestMessageFinder
from raftq.api.state.producer_records import ProducerTracker
from raftq.api.state.scans import Scanner
from raftq.replication.stage_metrics import Histogram


class ApiCounters:
    """Counts and durations that the API of a node records for `/metrics`."""

    def __init__(self) -> None:
        #: Open connections, including those in their TLS handshake.
        self.connections = 0
        #: Requests that are being answered.
        self.in_flight = 0
        #: (method, pattern of the route, status) -> answers. Method and pattern are empty when no route matched.
        self.responses: Counter[tuple[str, str, int]] = Counter()
        #: Setting of a limit -> how often the limit refused a request or closed a connection.
        self.limit_hits: Counter[str] = Counter()
        #: Operations of streams that were answered with `forbidden`.
        self.forbidden = 0
        #: Seconds from the head of a request until its command was given to the replica, without the wait for messages.
        self.parse_seconds = Histogram()

    def limit_problem(self, limit: str, detail: str, kind: str = "overloaded", **fields: Any) -> Problem:
        """Count that the limit of this setting was met, and return the problem that says so."""
        self.limit_hits[limit] += 1
        return Problem(kind, detail, limit=limit, **fields)


class SharedState:
    """`monitoring.shared` adds what only monitoring uses."""

    def __init__(self, node: Node, add_action: Callable[[Action], None]) -> None:
        """note: keeps an action of an operator."""
        self.node = node
        #: The cluster's machine version at the last look. It never decreases.
        self.version = 1
        #: The term in which this node was elected, until it has applied the entries of earlier leaders. Otherwise 0.
        self.elected_term = 0
        self.counters = ApiCounters()
        self.admission = Admission(node.limits)
        self.audit = AuditLog(add_action)
        self.throttle = LoopThrottle()
        self.waiters = Waiters(node, self.throttle)
        self.completions = CompletionWaiters()
        self.scanner = Scanner(lambda: node.replica.status().applied_index)
        self.oldest = OldestMessageFinder(self.scanner)
        self.consumers = ConsumerTracker(lambda: node.replica.wall_ms(), node.folder)
        self.producers = ProducerTracker()
        self.websockets = OpenWebSockets(node, self.throttle)
        #: Given when the leader has changed, and when the node stops.
        self.leader_changed = Signal()
