"""Generators of the commands that operators and the leader send for queues."""

from typing import Any

from raftq.queues import commands as c
from raftq.queues import message_format
from raftq.queues.features.ids_after_restore import SkipIds
from raftq.queues.features.late_retention import RestartRetention
from raftq.queues.features.queue_options import OPTIONS
from raftq.queues.records import SentLog
from raftq.replication.commands import Incarnate, SetVersion, TakeDigest
from tests.queues.swarm.workload import Workload, generates

FILTERS = (b"{}", b"{}", b'{"a":[1]}', b'{"a":[{"exists":false}]}')


def _settings(load: Workload, queue: str) -> c.QueueSettings:
    targets = ["default/dead1", "default/dead2"]
    if load.uses("workers get dead letters"):
        targets += [one for one in load.queues if one != queue]
    return c.QueueSettings(
        lease_ms=load.pick(50, 30_000),
        delay_ms=load.maybe("queue delay", 20) or 0,
        dedup_window_ms=load.pick(0, 100, 300_000),
        paused=load.uses("pause") and load.random.random() < 0.2,
        retention_ms=load.maybe("retention", 1_000, 100_000),
        dead_letter_queue=None if load.uses("no dead letters") else load.pick(*targets),
        max_failures=load.pick(None, 1, 2),
        backoff=load.maybe("backoff", c.Backoff(10, 2_000, 500)),
        max_messages=load.maybe("max_messages", 40),
        max_bytes=load.maybe("max_bytes", 10_000),
        max_leased_per_group=None if load.uses("no group limit") else load.pick(1, 1, 2, 3),
    )


def _options(load: Workload, queue: str) -> dict[str, int | None]:
    options = {"result_ms": load.maybe("results", 1_000, 100_000)}
    if load.view.version >= OPTIONS["max_leased"].since:
        options["max_leased"] = load.maybe("max_leased", 1, 4, 20)
    if load.view.version >= OPTIONS["strict_order"].since:
        options["strict_order"] = load.maybe("strict order", 1)
    if "parted" not in queue:
        options["fair"] = None if load.uses("not fair") else 1
        options["rate"], options["group_rate"] = load.maybe("rate", 5, 50), load.maybe("group rate", 1, 2)
        options["rate_ms"] = load.maybe("rate window", 100, 5_000)
    return options


@generates(c.DefineQueueWithOptions, weight=6, essential=True)
def set_up(load: Workload, kind: Any) -> Any:
    """Most changes of a busy queue are of one setting or option."""
    queue = load.queue()
    settings, options = _settings(load, queue), _options(load, queue)
    match load.pick("all", "setting", "option", "group limit", "dead letters"):
        case "setting":
            return kind(queue, settings, False, [load.pick(*settings.__struct_fields__)])
        case "option":
            return kind(queue, settings, False, [], options=dict([load.pick(*options.items())]))
        case "group limit":
            return kind(queue, settings, False, ["max_leased_per_group"])
        case "dead letters":
            return kind(queue, settings, False, ["dead_letter_queue"])
    return define(load, kind, queue)


@generates(c.DefineQueue, c.DefineQueueWithMetadata, c.DefineQueueWithInitialOptions)
def define(load: Workload, kind: Any, queue: str | None = None) -> Any:
    queue = queue or load.queue()
    only = load.pick(None, load.random.sample(c.QueueSettings.__struct_fields__, 3))
    fields: dict[str, Any] = {"partitions": 2 if queue == "default/parted" else None}
    if issubclass(kind, c.DefineQueueWithMetadata):
        fields |= {"metadata": load.metadata(), "only_new": load.pick(False, False, True)}
    if kind is c.DefineQueueWithOptions:
        fields["options"] = _options(load, queue)
    elif kind is c.DefineQueueWithInitialOptions and "parted" not in queue:
        fields["options"] = load.pick({}, {"fair": 1})
    return kind(queue, _settings(load, queue), only is None or load.pick(True, False), only, **fields)


def any_queue(load: Workload) -> str:
    """Return a queue of the workload, or one that has only dead letters."""
    return load.pick(load.queue(), load.queue(), "default/dead1", "default/dead2", "default/a.dead")


@generates(c.PurgeQueue, c.PurgeQueueAndIds, weight=0.3)
def purge(load: Workload, kind: Any) -> Any:
    return kind(any_queue(load), load.request())


@generates(c.DeleteQueue, c.CancelRedrive, weight=0.3)
def of_queue(load: Workload, kind: Any) -> Any:
    return kind(any_queue(load))


@generates(c.Redrive, weight=2)
def redrive(load: Workload, kind: Any) -> Any:
    limits = load.pick(None, 10), load.pick(None, None, 1), load.pick(None, None, 3)
    return kind(any_queue(load), load.pick(None, load.queue()), load.pick(*FILTERS), *limits, load.request())


@generates(c.MoveSkippingSignals)
@generates(c.MoveMessages, weight=2)
def move(load: Workload, kind: Any) -> Any:
    """Most moves are out of a quarantined queue, and continue with the same target."""
    owners = [quarantine.owner.partition(" ") for quarantine in load.view.quarantines()]
    source = load.pick(any_queue(load), *[key for owner_kind, _, key in owners if owner_kind == "queue"] * 4)
    return kind(source, load.pick("default/dead1", "default/dead1", load.queue()), load.request())


@generates(c.DeleteMessage, c.CancelMessage, c.CancelMessageBy)
def remove_message(load: Workload, kind: Any) -> Any:
    if not load.message_ids:
        return None
    return kind(*load.recent(load.message_ids, 40), *(["operator"] if kind is c.CancelMessageBy else []))


@generates(c.ManageMessages, weight=3)
def manage(load: Workload, kind: Any) -> Any:
    queue = any_queue(load)
    if load.view.queue(queue) is None or load.view.partitions(queue):
        return None
    number, page = load.view.number_of(queue), load.view.peek(queue, "any", 12)[0]
    places = [(number, 0, 1), *[(number, one.priority, one.number) for one in page]]
    places = list(dict.fromkeys(load.random.choices(places, k=load.pick(1, 3, 8))))
    action = load.pick("delete", "make_ready", "redrive")
    return kind(queue, action, places, load.pick(None, load.queue()), load.request())


@generates(c.EditMessage, weight=3)
def edit(load: Workload, kind: Any) -> Any:
    queue = any_queue(load)
    if load.view.queue(queue) is None or load.view.partitions(queue):
        return None
    places = [(0, 1), *[(one.priority, one.number) for one in load.view.peek(queue, "any", 12)[0]]]
    content = message_format.pack_message(load.pick(b"1", b"1" * 300), group=load.pick(b"", b"a", b"b"))
    position = load.view.number_of(queue), *load.pick(*places)
    changes = load.pick(content, content, content, b""), load.pick(0, 0, 5), load.pick(False, True)
    return kind(queue, *position, load.pick(queue, load.queue()), *changes, load.request())


@generates(c.RescheduleMessage, weight=4)
def reschedule(load: Workload, kind: Any) -> Any:
    queue = any_queue(load)
    if count := load.view.partitions(queue):
        queue = f"{queue}.{load.random.randrange(count)}"
    if load.view.queue(queue) is None:
        return None

    found, _ = load.view.peek(queue, load.pick("delayed", "delayed", "any"), 12)
    places = [(message.priority, message.number) for message in found] or [(0, 1)]
    position = load.view.number_of(queue), *load.pick(*places)
    return kind(
        load.pick(queue, queue, load.queue()), position, queue, position, load.pick(0, 1, 30, 2_000), load.request()
    )


@generates(c.RaiseLimits, weight=2)
def raise_limits(load: Workload, kind: Any) -> Any:
    return kind(any_queue(load), load.pick(0, 2, 21, 22), load.pick(0, 1, 1_000, 100_000))


@generates(c.DeclareSettings, weight=6)
def declare_settings(load: Workload, kind: Any) -> Any:
    flags = load.pick(False, False, True), load.pick(False, False, True)
    limits = load.pick(0, 0, 5), load.pick(0, 1, 2), load.pick(0, 0, 3), load.pick(100, 1_000)
    return kind(any_queue(load), *flags, *limits, only_protects=load.pick(False, False, True))


@generates(c.LeaseUnfit, weight=6)
def lease_unfit(load: Workload, kind: Any) -> Any:
    """Offer any delayed messages, some of which have changed since."""
    queue = part = load.queue()
    if count := load.view.partitions(queue):
        part = f"{queue}.{load.random.randrange(count)}"
    if load.view.queue(part) is None:
        return None

    offers = []
    for message in load.view.peek(part, load.pick("delayed", "delayed", "any"), 12)[0]:
        position = load.view.number_of(part), message.priority, message.number
        offers += [c.Offer(position, message.deliveries + load.pick(0, 0, 0, 1), message.due_ms or 0)] * load.pick(
            1, 1, 2
        )
    groups = load.maybe("chosen groups", None, [load.group()])
    return kind(
        load.pick(queue, part), load.pick(1, 3, 100), None, load.request(), groups=groups, worker="w1", offers=offers
    )


@generates(c.Expire, weight=14, essential=True)
def expire(load: Workload, kind: Any) -> Any:
    return kind(1_000 if load.uses("long steps") else load.pick(2, 3))


@generates(c.ExpireTimers, weight=2)
def expire_timers(load: Workload, kind: Any) -> Any:
    return kind(load.pick(2, 1_000))


@generates(Incarnate, SkipIds, RestartRetention, TakeDigest, weight=0.3)
def control(_load: Workload, kind: Any) -> Any:
    return kind()


@generates(SetVersion, weight=0.1)
def repeat_version(load: Workload, kind: Any) -> Any:
    """The run itself decides when the version changes."""
    return kind(load.view.version)


@generates(c.SetArchiveMode, c.ForgetArchive, weight=0.1)
def change_archive(load: Workload, kind: Any) -> Any:
    return kind(load.queue(), load.pick("on", "no-bodies", "off")) if kind is c.SetArchiveMode else kind(load.queue())


@generates(c.KeepLogs, weight=0.2)
def keep_logs(load: Workload, kind: Any) -> Any:
    position = load.pick(1, 2, 3), 0, load.pick(1, 2, 50)
    return kind(load.queue(), [SentLog(position, load.pick(1, 2), load.pick(0, 500, 1 << 50), "a line")])


@generates(c.CheckAttempts, weight=0.3)
def check_attempts(load: Workload, kind: Any) -> Any:
    epoch = load.pick(0, 0, 1, 2, 3)
    return kind([c.Attempt(epoch, load.pick(*range(8)), load.pick(0, 1, 2, 3)) for _ in range(load.pick(1, 3))])


@generates(c.SaveReplayState, weight=0.1)
def save_replay_state(load: Workload, kind: Any) -> Any:
    return kind(load.request() or c.RequestKey("replay-1", 60_000), load.pick(b"a", b"b"))


@generates(c.PauseQueue, c.PauseQueueBy, weight=0.3)
def pause(load: Workload, kind: Any) -> Any:
    fields = {"by": "ops", "duration_ms": load.pick(None, 1, 50, 2_000)} if kind is c.PauseQueueBy else {}
    return kind(load.queue(), c.QueueSettings(paused=load.pick(True, True, False)), False, ["paused"], **fields)
