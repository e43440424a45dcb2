"""Generators of the commands for topics, schedules and tokens."""

from typing import Any

from raftq.queues import commands as c
from raftq.queues.features.batches.follow_up_backlog import BACKLOG
from raftq.queues.features.quarantine import owners
from raftq.queues.features.retried_deletions import VARIANTS
from raftq.queues.features.schedules import tick_proposer
from raftq.replication.commands import Void
from tests.queues.publish_helpers import matched
from tests.queues.swarm import messages
from tests.queues.swarm.queue_commands import FILTERS
from tests.queues.swarm.workload import GENERATORS, Workload, generates

TOPIC = "default/events"

BODY_FILTER = b'{"$body":{"n":[1,2]}}'


def _topic(load: Workload) -> str:
    return load.pick(TOPIC, TOPIC, TOPIC, "default/other")


@generates(c.DefineTopic, c.DefineTopicWithMetadata, weight=0.5)
def define_topic(load: Workload, kind: Any) -> Any:
    fields = (
        {"metadata": load.metadata(), "create": load.pick(True, False)} if kind is c.DefineTopicWithMetadata else {}
    )
    return kind(_topic(load), load.maybe("topic partitions", 2), **fields)


@generates(c.DeleteTopic, weight=0.1)
def delete_topic(load: Workload, kind: Any) -> Any:
    return kind(_topic(load))


@generates(c.Subscribe, c.SubscribeDurable)
def subscribe(load: Workload, kind: Any) -> Any:
    metadata = load.metadata() | {c.DEAD_LETTERS: load.pick(None, load.queue())}
    durable = (metadata, load.pick(True, True, False), load.pick(True, False)) if kind is c.SubscribeDurable else ()
    return kind(_topic(load), load.queue(), load.pick(*FILTERS, BODY_FILTER), *durable)


@generates(c.Unsubscribe, weight=0.3)
def unsubscribe(load: Workload, kind: Any) -> Any:
    return kind(_topic(load), load.queue())


@generates(c.Publish, c.PublishStripped)
def publish(load: Workload, kind: Any) -> Any:
    return kind(_topic(load), messages.parts(load), load.request(), *(("raw", "a") if kind is not c.Publish else ()))


@generates(c.PublishWithOptions)
def publish_with(load: Workload, kind: Any) -> Any:
    parts, options = messages.parts_with_options(load, published=True)
    return kind(_topic(load), parts, load.request(), options=options, filter_attributes=load.pick({}, {0: b'{"a":1}'}))


@generates(c.PublishMatched)
def publish_matched(load: Workload, _kind: Any) -> Any:
    return matched(publish_with(load, c.PublishWithOptions), *load.pick([BODY_FILTER], [BODY_FILTER], []))


def schedule_key(load: Workload) -> str:
    return load.pick("default/often", "default/seldom")


@generates(c.DefineSchedule, c.DefineScheduleWithRepeat, weight=0.5)
def define_schedule(load: Workload, kind: Any) -> Any:
    interval_ms, target = load.pick(100, 5_000), load.pick((load.queue(), None), (None, _topic(load)))
    missed, paused = load.pick("skip", "one"), load.pick(False, False, True)
    given = c.Schedule(None, "UTC", interval_ms, *target, messages.part(load), missed, paused)
    repeat = [load.pick(1, 3)] if kind is c.DefineScheduleWithRepeat else []
    return kind(schedule_key(load), given, load.replicas.wall_ms + interval_ms, *repeat)


@generates(c.ResumeSchedule, weight=0.3)
def resume_schedule(load: Workload, kind: Any) -> Any:
    interval_ms = load.pick(100, 5_000)
    return kind(schedule_key(load), (None, "UTC", interval_ms), load.replicas.wall_ms + interval_ms)


@generates(*VARIANTS.values(), weight=0.1)
def with_request_id(load: Workload, kind: Any) -> Any:
    return c.once(GENERATORS[kind.__base__].generate(load, kind.__base__), load.request() or c.RequestKey("r1", 100))


@generates(c.RunSchedule, weight=0.3)
def run_schedule(load: Workload, kind: Any) -> Any:
    send, target = load.pick((c.Enqueue, load.queue()), (c.Publish, _topic(load)))
    return kind(schedule_key(load), send(target, [messages.part(load)], load.request()))


@generates(c.DeleteSchedule, c.PauseSchedule, weight=0.2)
def delete_or_pause_schedule(load: Workload, kind: Any) -> Any:
    return kind(schedule_key(load))


@generates(c.Tick, weight=2)
def tick(load: Workload, _kind: Any) -> Any:
    now_ms = load.replicas.wall_ms
    due = load.replicas.leader.schedules_due(now_ms, 2)
    return tick_proposer.build_tick(load.pick(*due), now_ms) if due else None


def _token_id(load: Workload) -> str:
    return f"{load.random.randrange(3):012x}"


@generates(c.CreateToken, weight=0.3)
def create_token(load: Workload, kind: Any) -> Any:
    expires_ms, grant = (
        load.pick(None, load.replicas.wall_ms + 1_000),
        c.Grant(load.pick("admin", "read", "cancel", "backup"), "*"),
    )
    return kind(_token_id(load), bytes(32), "ci", "default", [grant], expires_ms, load.pick(True, False))


@generates(c.RevokeToken, weight=0.3)
def revoke_token(load: Workload, kind: Any) -> Any:
    return kind(_token_id(load))


@generates(c.RecordBackup, weight=0.1)
def record_backup(load: Workload, kind: Any) -> Any:
    return kind(load.pick(None, "n1", "n2"))


@generates(c.ExpectNightlyBackups, weight=0.1)
def expect_nightly_backups(load: Workload, kind: Any) -> Any:
    return kind(load.pick([], ["n1"], ["n2", "n1"]))


@generates(Void, weight=0.3)
def void(load: Workload, kind: Any) -> Any:
    state = load.replicas.leader._state
    cleanup = owners.of_queue_number(state, load.random.randrange(1, 8))
    others = [f"topic {_topic(load)}", f"schedule {schedule_key(load)}", cleanup, owners.task(BACKLOG), None]
    others += [f"batch {batch.key}" for batch in load.view.batches("default", limit=1)[0]]
    owner = load.pick(owners.of_queue(state, load.queue()), load.pick(*others))
    return kind(load.replicas.index, owner, "KeyError", "leases.py:1")


@generates(c.LiftQuarantine, weight=1.5, essential=True)
def lift_quarantine(load: Workload, kind: Any) -> Any:
    found = load.view.quarantines()
    return kind(load.pick(*found).owner) if found else None
