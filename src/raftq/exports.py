"""Names that programs import from `raftq`: `from raftq import AsyncClient`."""

from raftq.client.client import AsyncClient, Queue
from raftq.client.connection.request_retries import Patience
from raftq.client.consuming.consumer import Consumer
from raftq.client.consuming.delivery import Delivery
from raftq.client.encoding.codec import Codec
from raftq.client.errors import (
    BatchCancelled,
    Busy,
    Forbidden,
    JobFailed,
    LeaseLost,
    NotApplied,
    NotFound,
    OutcomeUnknown,
    RaftqError,
    Refused,
    Unauthorized,
    Unavailable,
)
from raftq.client.models import (
    BatchState,
    Cause,
    Cluster,
    DeadLetter,
    Enqueued,
    EnqueuedMessage,
    Grant,
    Job,
    LeasedMessage,
    LeasedMessages,
    Message,
    MoveStep,
    NewMessage,
    NextMessage,
    Page,
    Quarantine,
    Redrive,
    Settled,
)
from raftq.client.pauses import PauseQueue
from raftq.client.producing.batches import Batch
from raftq.client.producing.producer import Batching
from raftq.client.settings import Backoff, QueueSettings, Schedule
from raftq.client.stats import Stats
from raftq.client.sync import Client, SyncBatch, SyncDelivery, SyncQueue
from raftq.client.transactions import Ack, Enqueue, Nack, Reject, Release
from raftq.worker.bulk.result import BulkResult
from raftq.worker.checkpoints import acheckpoint, acheckpoint_call, checkpoint, checkpoint_call
from raftq.worker.delivery import Rejected, current_async_delivery, current_delivery
from raftq.worker.failures.retry_later import RetryLater
from raftq.worker.handler_function import HandlerFunction
from raftq.worker.lifespan import Lifespan
from raftq.worker.log_fields import LogFields
from raftq.worker.task_function import TaskCaller, TaskFunction
from raftq.worker.task_job import Cancellation, TaskJob
from raftq.worker.worker import Worker

__all__ = [
    "Ack",
    "AsyncClient",
    "Backoff",
    "Batch",
    "BatchCancelled",
    "BatchState",
    "Batching",
    "BulkResult",
    "Busy",
    "Cancellation",
    "Cause",
    "Client",
    "Cluster",
    "Codec",
    "Consumer",
    "DeadLetter",
    "Delivery",
    "Enqueue",
    "Enqueued",
    "EnqueuedMessage",
    "Forbidden",
    "Grant",
    "HandlerFunction",
    "Job",
    "JobFailed",
    "LeaseLost",
    "LeasedMessage",
    "LeasedMessages",
    "Lifespan",
    "LogFields",
    "Message",
    "MoveStep",
    "Nack",
    "NewMessage",
    "NextMessage",
    "NotApplied",
    "NotFound",
    "OutcomeUnknown",
    "Page",
    "Patience",
    "PauseQueue",
    "Quarantine",
    "Queue",
    "QueueSettings",
    "RaftqError",
    "Redrive",
    "Refused",
    "Reject",
    "Rejected",
    "Release",
    "RetryLater",
    "Schedule",
    "Settled",
    "Stats",
    "SyncBatch",
    "SyncDelivery",
    "SyncQueue",
    "TaskCaller",
    "TaskFunction",
    "TaskJob",
    "Unauthorized",
    "Unavailable",
    "Worker",
    "acheckpoint",
    "acheckpoint_call",
    "checkpoint",
    "checkpoint_call",
    "current_async_delivery",
    "current_delivery",
]
