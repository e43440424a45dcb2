"""Combinations of commands and features that independent choices would rarely enable together.

A seed takes one theme. Whatever the theme does not name stays random.
"""

from typing import Any, NamedTuple

from raftq.queues import commands as c


class Theme(NamedTuple):
    #: Factors on the weights of commands.
    factors: dict[type[Any], float]
    #: How often features are used, see `Workload.uses`.
    rates: dict[str, float]


_NONE = Theme({}, {})
_BUSY_FAIR_QUEUES = Theme({c.DefineQueueWithOptions: 3}, {"not fair": 0.1, "no group limit": 0.2, "no group": 0.1})
_FAILING_BATCHES = Theme(
    {
        c.CreateBatch: 2,
        c.EnqueueWithOptions: 1,
        c.LeaseBy: 2,
        c.Reject: 6,
        c.DefineQueueWithOptions: 4,
        c.Enqueue: 0,
        c.Publish: 0,
    }
    | dict.fromkeys([c.Ack, c.CloseBatch, c.DeleteQueue, c.PurgeQueue, c.PurgeQueueAndIds, c.Redrive], 0.2),
    dict.fromkeys(["no batch", "no dead letters", "dead letters end parts", "workers get dead letters"], 0)
    | dict.fromkeys(["ack at once", "expiration", "max_leased", "only again", "pause", "rate", "retention"], 0),
)
_FAILING_CHAINS = Theme(
    {
        c.CreateBatch: 1,
        c.EnqueueWithOptions: 2,
        c.Reject: 3,
        c.CancelMessage: 2,
        c.CancelBatch: 0.5,
        c.Redrive: 1,
        c.Enqueue: 0,
        c.Publish: 0,
    },
    {"then": 0.8, "when": 0.5, "no batch": 0.5, "no dead letters": 0.3, "workers get dead letters": 0.4},
)
_CANCELLED_BATCHES = Theme(
    {c.CreateBatch: 4, c.EnqueueWithOptions: 4, c.CancelBatch: 3, c.CloseBatch: 0, c.LeaseBy: 2, c.LeaseGroups: 1},
    {"no batch": 0.2, "then": 0.7, "when": 0.5},
)
_FAIL_FAST_BATCHES = Theme(
    {c.CreateFailFastBatch: 8, c.CreateBatch: 0.5, c.EnqueueWithOptions: 4, c.LeaseBy: 3, c.Reject: 3, c.Enqueue: 0},
    {"no batch": 0.3, "then": 0.6, "when": 0.4},
)
_CANCELLED_STEPS = Theme(
    {
        c.EnqueueWithOptions: 4,
        c.LeaseBy: 3,
        c.CancelMessage: 4,
        c.CancelMessageBy: 4,
        c.AckWithResults: 3,
        c.Enqueue: 0,
    },
    {"then": 0.8, "when": 0.5, "no batch": 0.5, "held ids": 0.4, "ack at once": 0},
)
_REPAIRS = Theme(
    dict.fromkeys(
        [c.EnqueueCopies, c.EnqueuePlainCopies, c.EnqueueRepair, c.MoveMessages, c.EditMessage, c.PurgeQueue], 2
    ),
    {"replace keys": 0.7, "dedup ids": 0.5, "held ids": 0.2},
)
_IMPLICIT_QUEUES = Theme(
    {c.Reject: 5, c.DefineQueueWithOptions: 5}, {"no dead letters": 0.95, "retention": 0.6, "max_bytes": 0.5}
)
_LEDGERS = Theme(
    {c.DefineQueueWithOptions: 3, c.Reject: 6, c.Redrive: 4, c.ManageMessages: 3, c.EditMessage: 3, c.LeaseBy: 2},
    {"strict order": 0.8, "no group limit": 0.6, "no group": 0.1, "queue delay": 0, "no dead letters": 0.2},
)
_STARTED_JOBS = Theme({c.ExtendWithReason: 15, c.EnqueueStartedRepair: 3, c.Release: 2, c.MoveMessages: 2}, {})
THEMES = (
    *(_NONE, _NONE, _BUSY_FAIR_QUEUES, _FAILING_BATCHES, _FAILING_CHAINS, _FAIL_FAST_BATCHES),
    *(_CANCELLED_BATCHES, _CANCELLED_STEPS, _REPAIRS, _STARTED_JOBS, _IMPLICIT_QUEUES, _LEDGERS),
)
_WAITS = Theme(
    dict.fromkeys([c.SendSignal, c.CopySignals, c.MoveMessages, c.EditMessage, c.Transact, c.Ack], 2)
    | dict.fromkeys([c.CreateBatch, c.CloseBatch], 2),
    {"waits": 0.5, "then": 0.6},
)
#: Waiting messages have the most state in memory.
COLD_THEMES = (*THEMES, *[_WAITS] * 4)
