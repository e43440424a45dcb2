from typing import Any

from raftq.api.archive import schemas as archived
from raftq.api.diagnosis import cause_types
from raftq.api.http import request_schemas
from raftq.api.http import response_schemas as shown
from raftq.api.inspection import dead_letter_origins, group_stats, message_history, message_holds, pending_batch_parts
from raftq.api.inspection.jobs import job_list, job_rows, schedule_runs
from raftq.api.monitoring import diagnosis_routes, history_routes, workers
from raftq.api.repairs import run_schemas
from raftq.api.routes import quarantines, signals
from raftq.api.routes.batch_cancellation import BatchCancellation
from raftq.api.routes.messages import failure_reasons
from raftq.client import models, settings, stats, transactions
from raftq.client.operations import archive, replays

#: Fields that only a message in its queue has.
PEEKED = {"state", "due_ms", "worker", "leased_at_ms", "released"}
#: Type of the client, struct of the API, and the fields that only one of them has.
PAIRS: list[tuple[Any, Any, set[str]]] = [
    (models.MoveStep, shown.MoveStep, set()),
    (models.CancellationsByQueue, shown.CancellationsByQueue, set()),
    (models.QueueCancellations, shown.QueueCancellations, set()),
    (models.NewMessage, request_schemas.MessageRequest, {"eta"}),
    (models.NextMessage, request_schemas.FollowUpRequest, {"eta"}),
    (settings.QueueSettings, request_schemas.QueueRequest, {"pause", "dead_letters_to", "inherited_retention_seconds"}),
    (settings.Condition, request_schemas.Condition, set()),
    (transactions.Enqueue, request_schemas.EnqueueOperation, {"auto_create"}),
    # A leased message has its own type, which adds the deadline.
    (models.Message, shown.PeekedMessage, {"deadline_ms"}),
    # It inherits the fields of a peek. `Leased` says for all its messages which limits the queue has.
    (models.LeasedMessage, shown.LeasedMessage, PEEKED | {"rate_limited", "max_leased"}),
    (
        archive.ArchivedMessage,
        archived.ArchivedMessage,
        {"state", "due_ms", "expires_at_ms", "nack_reason", "released"},
    ),
    *[
        (getattr(archive, name), getattr(archived, name), set())
        for name in (
            "ArchivePage",
            "ArchiveGap",
            "ArchivedAttempt",
            "ArchivedPurge",
            "ArchivedPurges",
            "ArchivedQueue",
            "ArchiveOverview",
            "ArchiveSettings",
            "ArchiveForgotten",
        )
    ],
    *[
        (getattr(replays, name), getattr(run_schemas, name), set())
        for name in ("LeftOut", "ReplayProgress", "UndoProgress")
    ],
    (models.DeadLetter, shown.DeadLetter, set()),
    (models.Page, shown.MessagePage, set()),
    (models.EnqueuedMessage, shown.EnqueueResult, set()),
    (models.Enqueued, shown.EnqueueResponse, set()),
    (models.PublishedMessage, shown.PublishResult, set()),
    (models.Published, shown.PublishResponse, set()),
    # `Results` moves the receipts of cancelled messages to their results.
    (models.Settled, shown.SettleResult, {"detail", "cancelled"}),
    (models.Results, shown.ExtendResponse, {"deadline_ms", "group_not_paused"}),
    (models.ScheduleRun, shown.ScheduleRun, set()),
    (models.OperationDone, shown.OperationResult, set()),
    (models.Transacted, shown.TransactionResponse, set()),
    (models.StoredSignal, signals.StoredSignal, set()),
    (models.ListedJob, job_rows.ListedJob, set()),
    (models.QueueRest, job_list.QueueRest, set()),
    (models.JobPage, job_list.JobPage, set()),
    (models.ScheduleRuns, schedule_runs.ScheduleRuns, set()),
    (models.Reason, failure_reasons.ReasonCount, set()),
    (models.Origins, dead_letter_origins.OriginCounts, set()),
    (models.EditedMessage, shown.EditResponse, set()),
    (models.RescheduledMessage, shown.RescheduleResponse, set()),
    (models.JobLookup, shown.JobLookup, set()),
    (models.Reasons, failure_reasons.ReasonList, set()),
    (models.GroupState, group_stats.Group, set()),
    (models.MessageStory, message_history.MessageHistory, set()),
    (models.MessageHold, message_holds.MessageHold, set()),
    (models.NextStep, message_history.NextStep, set()),
    (models.AttemptLog, message_history.AttemptLog, set()),
    (models.StoryEvent, message_history.MessageEvent, set()),
    (models.BatchState, shown.Batch, set()),
    (models.BatchCancellation, BatchCancellation, set()),
    (models.BatchResults, shown.BatchResults, set()),
    (models.PendingPart, pending_batch_parts.PendingPart, set()),
    (models.PendingParts, pending_batch_parts.PendingParts, set()),
    (models.Purged, shown.PurgeResponse, set()),
    (models.QueueConsumer, workers.Consumer, set()),
    (models.LeasesEnded, shown.EndLeasesResponse, set()),
    (models.Redrive, shown.Redrive, set()),
    (models.Quarantine, quarantines.Quarantine, set()),
    (models.Quarantines, quarantines.QuarantineList, set()),
    (models.Cause, cause_types.Cause, set()),
    (models.Causes, diagnosis_routes.QueueCauses, set()),
    (models.Muted, diagnosis_routes.MutedResponse, set()),
    (models.Cluster, shown.Cluster, set()),
    (models.Verification, shown.Verification, set()),
    (models.ClocksAccepted, shown.ClocksAccepted, set()),
    (models.VerificationStarted, shown.VerificationStarted, set()),
    (models.ClusterNode, shown.PeerStatus, set()),
    (models.Action, shown.Action, set()),
    (models.Activity, history_routes.ActivityResponse, set()),
    (models.Grant, shown.GrantInfo, set()),
    (models.Token, shown.TokenInfo, set()),
    (models.MadeToken, shown.CreateTokenResponse, set()),
    (
        settings.QueueState,
        shown.Queue,
        {"dead_letters_to", "inherited_retention_seconds", "skipped"},
    ),  # programs build settings from a state
    (settings.PauseState, shown.Pause, set()),
    (stats.Stats, shown.QueueStats, {"queues"}),
    (stats.Stats, shown.AllStats, {"name", "paused"}),
    (stats.Totals, shown.Totals, set()),
    (stats.Rates, shown.Rates, set()),
    (stats.Percentiles, shown.Percentiles, set()),
    (stats.Rate, shown.Rate, set()),
    (settings.TopicState, shown.Topic, set()),
    (settings.SubscriptionState, shown.Subscription, set()),
    (settings.ScheduleState, shown.Schedule, set()),
]
