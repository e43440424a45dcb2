"""The end of a run: consume all messages, then delete everything, and check what is left after each."""

from collections import Counter

from raftq.queues import commands as c
from raftq.queues import keys
from raftq.queues.expiry import EXCUSED_LEASES
from raftq.queues.features.archive_options import DELETED_MODE, FORGOTTEN
from raftq.queues.features.attempts import REVOCATION
from raftq.queues.features.backups import BACKUPS
from raftq.queues.features.batches.batches import BATCH_COUNTERS
from raftq.queues.features.batches.sent_steps import SENT_SINCE
from raftq.queues.features.groups.fair_rotation import ROTATION, TURNS
from raftq.queues.features.groups.fair_schedule import FAIR_SCHEDULE
from raftq.queues.features.groups.stops import STOP, STOPPED_GROUP
from raftq.queues.features.groups.tables import GROUP_PAUSE
from raftq.queues.features.ids_after_restore import ID_SKIP
from raftq.queues.features.late_retention import RETENTION_RESTART
from raftq.queues.features.redrives import REDRIVE, REDRIVE_HISTORY
from raftq.queues.features.tokens import TOKENS
from raftq.queues.views.view import QueueInfo
from tests.queues.swarm.replicas import Replicas

#: Tables that may have records of a queue without messages.
_OF_EMPTY_QUEUES = {keys.DEDUP_FLOOR, EXCUSED_LEASES, GROUP_PAUSE, REDRIVE, REDRIVE_HISTORY, STOP, STOPPED_GROUP}
#: Keys that stay when everything was deleted.
_PERMANENT = {keys.CLUSTER, BACKUPS, BATCH_COUNTERS, ID_SKIP, RETENTION_RESTART, SENT_SINCE, TOKENS}
_YEAR_MS = 365 * 86_400_000
#: Bounds that turn an endless loop into a failure.
_ROUNDS_MAX, _STEPS_MAX = 30, 10_000


def consume(replicas: Replicas, *, from_version_10: bool) -> None:
    """Lease and ack until no message is left. Then all batches must have ended, and the queues' tables be empty."""
    view = replicas.leader.view()
    for batch in view.batches("default", limit=1_000)[0]:
        replicas.do(c.CloseBatch(batch.key))
    for _ in range(_ROUNDS_MAX):
        for info in _queues(replicas):
            _consume_queue(replicas, info.key)
        _pass_time(replicas, 100_000)
        _pass_time(replicas, 0)  # a batch that the last step has ended may have postponed its follow-ups
        if not any(info.ready + info.leased + info.delayed for info in _queues(replicas)):
            break
    else:
        raise AssertionError(f"messages are never delivered: {_queues(replicas)}")
    running = [batch for batch in view.batches("default", limit=1_000)[0] if batch.ended_ms is None]
    assert not running, f"batches never end: {running}"
    _pass_time(replicas, _YEAR_MS)
    surplus_turns = {ROTATION, TURNS, FAIR_SCHEDULE} if from_version_10 else set()
    tables = set(keys.per_queue_tables()) - _OF_EMPTY_QUEUES - surplus_turns
    left = Counter(key[:1] for key in replicas.tables.values if key[:1] in tables)
    assert not left, f"empty queues have records in the tables {dict(left)}"


def _queues(replicas: Replicas) -> list[QueueInfo]:
    """Return all queues. With the ages of their messages, the page could end early."""
    return replicas.leader.view().queues("default", oldest=False)[0]


def _consume_queue(replicas: Replicas, key: str) -> None:
    replicas.do(c.CancelRedrive(key))
    only = ["paused", "retention_ms", "dead_letter_queue"]
    unlimited = dict.fromkeys(["rate", "group_rate", "max_leased"])
    for name in (key.rsplit(".", 1)[0], key):  # partitions get their settings from their name
        replicas.do(c.DefineQueueWithOptions(name, c.QueueSettings(), False, only, options=unlimited))
    for group in replicas.leader.view().paused_groups(key, 1_000):
        replicas.do(c.PauseGroup(key, group, "resume"))
    for group in replicas.leader.view().stopped_groups(key):
        while replicas.do(c.SkipFailed(key, group)).has_more:
            pass
    for _ in range(_STEPS_MAX):
        if not replicas.do(c.Lease(key, 1_000, settle=True)).ranges and not replicas.leader.view().ready(key):
            return
    raise AssertionError(f"{key} has ready messages that no lease gets")


def delete_all(replicas: Replicas) -> None:
    """Delete all queues, topics, schedules and tokens. Then only counters may be left."""
    view = replicas.leader.view()
    for schedule in view.schedules("default")[0]:
        replicas.do(c.DeleteSchedule(schedule.key))
    for token in view.tokens()[0]:
        replicas.do(c.RevokeToken(token.id))
    for topic in view.topics("default")[0]:
        replicas.do(c.DeleteTopic(topic.key))
    for _ in range(_ROUNDS_MAX):  # a batch that loses its last part sends messages, which creates queues
        for info in _queues(replicas):
            for name in (info.key.rsplit(".", 1)[0], info.key):  # partitions are deleted by their name
                replicas.do(c.DeleteQueue(name))
        _pass_time(replicas, _YEAR_MS)
        if not _queues(replicas) and replicas.leader.next_due() == (None, None):
            break
    left = Counter(
        key[:1]
        for key in replicas.tables.values
        if key not in _PERMANENT and key[:1] not in (DELETED_MODE, FORGOTTEN, REVOCATION)
    )
    assert not left, f"records are left in the tables {dict(left)}"


def _pass_time(replicas: Replicas, ms: int) -> None:
    replicas.advance(ms)
    for _ in range(_STEPS_MAX):
        if not replicas.do(c.Expire()).more:
            return
    raise AssertionError("steps of Expire never finish")
