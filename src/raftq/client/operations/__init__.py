"""The client's methods for the HTTP API: one typed coroutine per operation, and one module per noun.

These modules know the paths, request bodies and response types, and which requests are idempotent. `RequestSender`
sends and retries them. Start with `messages.py`. `stream.py` offers the most frequent operations over a WebSocket.
"""

from raftq.client.connection.request_ids import FRESH, Fresh, RequestId, RequestOptions
from raftq.client.operations.base import Consistency
from raftq.client.operations.cluster import ClusterOperations
from raftq.client.operations.jobs import JobOperations
from raftq.client.operations.messages import MessageOperations
from raftq.client.operations.monitoring import MonitoringOperations
from raftq.client.operations.queues import QueueOperations
from raftq.client.operations.replays import ReplayOperations
from raftq.client.operations.schedules import ScheduleOperations
from raftq.client.operations.signals import SignalOperations
from raftq.client.operations.tokens import TokenOperations
from raftq.client.operations.topics import TopicOperations

__all__ = ["FRESH", "Consistency", "Fresh", "Operations", "RequestId", "RequestOptions"]


class Operations(
    MessageOperations,
    JobOperations,
    SignalOperations,
    QueueOperations,
    MonitoringOperations,
    TopicOperations,
    ScheduleOperations,
    ClusterOperations,
    TokenOperations,
    ReplayOperations,
):
    """All operations. `AsyncClient` inherits them."""
