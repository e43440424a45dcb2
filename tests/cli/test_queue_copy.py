"""A restored queue has everything that it had in the backup, or the command prints what is left out."""

# ruff: noqa: F811 - imported fixtures

import signal
import time
from types import SimpleNamespace
from typing import Any

import pytest

from raftq.api.repairs import queue_copy
from raftq.api.routes.messages import copies
from raftq.cli.backups.queue_copy import QueueCopier
from raftq.client.errors import Refused
from raftq.client.models import NewMessage, NextMessage
from raftq.node.exit_codes import Exit
from raftq.queues import message_format
from raftq.queues.commands import (
    CancelBatch,
    DefineQueue,
    DefineQueueWithMetadata,
    Enqueue,
    EnqueuePart,
    FollowUp,
    InBatch,
    MessageOption,
    QueueSettings,
    Redrive,
    SubscribeDurable,
)
from raftq.queues.counters import COUNTS, TOTALS
from raftq.queues.features.pauses import Pause
from raftq.queues.features.queue_export import MessageCopy
from raftq.queues.features.queue_options import OPTIONS
from raftq.queues.features.results import JobRecord
from raftq.queues.features.topics.topics import SubscriptionRecord
from raftq.queues.records import QueueRecord
from raftq.queues.views.view import PeekedMessage
from tests.cli.conftest import Raftq
from tests.cli.queue_copy_helpers import (  # noqa: F401 - fixtures
    BACKUP,
    JOBS,
    PROVENANCE,
    Scene,
    scene,
)

# How a copy treats each field: RESTORED, a kind of `queue_copy.LEFT_OUT`, or INTERNAL for what follows from the
# others or belongs to no queue. Before you add a name here, add it to `queues/features/queue_export.py` and
# `api/repairs/queue_copy.py`, and to a test below.
RESTORED, INTERNAL = "restored", "internal"
FIELDS: dict[Any, dict[str, str]] = {
    QueueSettings: {
        RESTORED: "lease_ms delay_ms dedup_window_ms paused retention_ms dead_letter_queue max_failures backoff "
        "max_messages max_bytes max_leased_per_group"
    },
    QueueRecord: {
        RESTORED: "key settings",
        "counters": " ".join(TOTALS),
        INTERNAL: f"{' '.join(COUNTS)} number created_index next_number heads retention_due_ms ids_number "
        "with_replace_key blocked regroup_due_ms regroup_cursor",
    },
    Pause: {RESTORED: "until_ms", INTERNAL: "by is_by_worker since_ms"},
    SubscriptionRecord: {RESTORED: "filter", INTERNAL: "created_index"},
    NewMessage: {
        RESTORED: "body encoding attributes group priority delay_seconds eta dedup_id dedup_until replace_key "
        "expires_seconds wait_for then",
        "batch": "batch",
    },
    PeekedMessage: {
        RESTORED: "priority data due_ms",
        "identity": "number enqueued_at_ms",
        "attempts": "deliveries failures nack_reason",
        "lease": "state deadline_ms worker leased_at_ms",
    },
    message_format.UnpackedMessage: {
        RESTORED: "kind group attributes stored_body",
        INTERNAL: "extension is_compressed",
    },
    message_format.Extension: {
        RESTORED: "dead traceback wait_for signal",
        "attempts": "redriven nack_reason",
        "sender": "sender",
        INTERNAL: "replace_key",
    },
    JobRecord: {RESTORED: "progress", "cancelled": "cancelled", "identity": "original_position"},
    FollowUp: {RESTORED: "queue part options takes_result"},
    InBatch: {RESTORED: "then", "batch": "batch part", INTERNAL: "is_reserved"},
}


@pytest.mark.parametrize("kind", FIELDS, ids=[kind.__name__ for kind in FIELDS])
def test_every_field_is_restored_or_printed_as_left_out(kind: Any) -> None:
    known = {name for names in FIELDS[kind].values() for name in names.split()}
    fields = kind._fields if issubclass(kind, tuple) else kind.__struct_fields__
    assert set(fields) == known, "say in FIELDS what `restore --queue` does with a new field"
    assert FIELDS[kind].keys() <= {RESTORED, INTERNAL, *queue_copy.LEFT_OUT}


def without_place(one: MessageCopy) -> MessageCopy:
    return one._replace(message=one.message._replace(number=0), queue_number=0, first=None, identity=None)


async def test_messages_have_every_field_again(scene: Scene) -> None:
    last = NextMessage(queue="mail", takes_result=True, expires_seconds=9, attributes={"a": 1}, when="always")
    then = [NextMessage(queue="ship", body=b"\xff", group="g", priority=3, delay_seconds=5, then=last)]
    await scene.enqueue(
        NewMessage(body="1.50", encoding="json", attributes={"n": 1.5, "t": True}, group="g", then=then),
        NewMessage(body=b"\0", delay_seconds=600, expires_seconds=900, dedup_id="window", replace_key="key"),
        NewMessage(body=3, dedup_id="held", dedup_until="done", then=NextMessage(queue="ship", body=None)),
        NewMessage(body=4, dedup_id="held", dedup_until="leased"),
        NewMessage(body=5, priority=7),
        NewMessage(body=6, wait_for="paid", delay_seconds=600),
    )
    before = list(scene.copy().messages)
    assert [(one.dedup_id, one.dedup_until, one.replace_key, len(one.then)) for one in before] == [
        *((None, None, None, 1), ("window", None, "key", 0), ("held", "done", None, 1), ("held", "leased", None, 0)),
        *((None, None, None, 0), (None, None, None, 0)),
    ]
    assert before[1].expires_ms == before[1].message.enqueued_at_ms + 900_000
    await scene.lose()
    assert await scene.restore() == {"signal_repeat": 1}
    assert list(map(without_place, scene.copy().messages)) == list(map(without_place, before))
    options = {
        "InBatch",
        "Expires",
        "HoldsId",
        "SendCondition",
        "FailureMessageAhead",
        "CopiedProgress",
        "Waits",
        "RestoredWait",
    }
    assert {kind.__name__ for kind in MessageOption.__subclasses__()} == options, "give a message the new option"


async def test_a_restored_dead_letter_keeps_its_origin_and_its_chain(scene: Scene) -> None:
    client = scene.client
    await client.define_queue("charges", {"dead_letter_queue": "jobs"})
    await client.enqueue("charges", [NewMessage(body=1, then=NextMessage(queue="ship", body=1))])
    await client.reject("charges", [one.receipt for one in await client.lease("charges")])
    before = next(scene.copy().messages)
    await scene.lose()
    assert await scene.restore() == {}
    [after] = scene.copy().messages
    assert ([step.queue for step in after.then], after.message.data) == (["default/ship"], before.message.data)


async def test_the_queue_has_its_settings_notes_and_subscriptions_again(scene: Scene) -> None:
    settings = {"lease_seconds": 7, "delay_seconds": 1, "dedup_window_seconds": 2, "retention_seconds": 3}
    settings |= {"max_failures": 4, "max_messages": 5, "max_bytes": 6, "max_leased_per_group": 7, "result_seconds": 8}
    settings |= {"rate_limit": 9, "group_rate_limit": 10, "rate_seconds": 11, "fair": True, "paused": True}
    settings |= {"max_leased": 12}
    await scene.client.define_queue(
        "jobs", {**settings, "dead_letter_queue": "dead", "backoff": {"initial_seconds": 1}}
    )
    notes = {"ContentBasedDeduplication": "true", "MaximumMessageSize": "2048", "tag.team": "shop"}
    scene.apply(DefineQueueWithMetadata(JOBS, QueueSettings(), create=False, only=[], metadata=dict(notes)))
    await scene.client.mute_causes("jobs", ["paused"])
    await scene.client.define_topic("sales")
    await scene.client.subscribe("sales", "jobs", {"color": ["red"]})
    before = scene.copy()
    options = OPTIONS.keys() - {"strict_order"}  # it excludes a delay and this limit: see test_strict_order.py
    assert before.info.options.keys() == options, "give the queue of this test the new option"
    defaults = QueueSettings()
    assert all(getattr(before.info.settings, name) != getattr(defaults, name) for name in defaults.__struct_fields__)
    await scene.lose()
    ended = await scene.run()
    assert ("subscribed jobs to the topic sales" in ended.out, "Left out" in ended.out) == (True, False), ended
    after = scene.copy()
    assert (after.info.settings, after.info.options) == (before.info.settings, before.info.options)
    assert (after.metadata, after.subscriptions) == ({**notes, "raftq.muted": "paused"}, before.subscriptions)


async def test_a_message_that_waits_for_its_retry_stays_first_in_its_group(scene: Scene) -> None:
    await scene.client.define_queue("jobs", {"max_leased_per_group": 1})
    await scene.enqueue(NewMessage(body=1, group="g"), NewMessage(body=2, group="g"), NewMessage(body=3))
    await scene.client.nack("jobs", [one.receipt for one in await scene.client.lease("jobs", max=9)], delay_seconds=600)
    await scene.lose()
    assert await scene.restore() == {"attempts": 2, "retry_delay": 1}
    assert [one.body for one in await scene.client.lease("jobs", max=9)] == [1]


@pytest.mark.sweep
@pytest.mark.parametrize("partitions", [None, 2])
@pytest.mark.parametrize("by_operator", [True, False])
async def test_only_the_pause_of_an_operator_survives_a_definition_after_the_restore(
    scene: Scene, partitions: int | None, by_operator: bool
) -> None:
    await scene.client.define_queue("jobs", {"paused": True, "partitions": partitions})
    if by_operator:
        await scene.client.pause("jobs")
    await scene.lose()
    assert await scene.restore() == {}
    assert (await scene.client.define_queue("jobs", {"lease_seconds": 5}))["paused"] is by_operator


async def test_a_paused_group_is_reported_as_left_out(scene: Scene) -> None:
    await scene.client.define_queue("jobs", {"max_leased_per_group": 1, "partitions": 2})
    await scene.client.pause("jobs", group="acme")
    await scene.lose()
    assert await scene.restore() == {"group_pause": ["acme"]}


@pytest.mark.sweep
@pytest.mark.parametrize("has_ended", [False, True])
async def test_a_timed_pause_keeps_its_end_time(scene: Scene, monkeypatch: pytest.MonkeyPatch, has_ended: bool) -> None:
    await scene.client.define_queue("jobs", {})
    until_ms = (await scene.client.pause("jobs", seconds=7_200))["pause"]["until_ms"]
    assert until_ms is not None
    await scene.lose()
    now = until_ms / 1000 + (1 if has_ended else -600)
    monkeypatch.setattr("raftq.cli.backups.queue_copy.time", SimpleNamespace(time=lambda: now))
    assert await scene.restore() == {}
    restored: Any = await scene.client.queue_settings("jobs")
    assert restored["paused"] is not has_ended
    assert has_ended or restored["pause"]["until_ms"] - restored["pause"]["since_ms"] == 600_000


async def test_the_retention_of_a_restored_message_counts_from_the_end_of_its_delay(scene: Scene, raftq: Raftq) -> None:
    await scene.client.define_queue("jobs", {"retention_seconds": 60})
    await scene.enqueue(NewMessage(body=1, delay_seconds=600))
    await scene.lose()
    assert await scene.restore() == {}
    for seconds in (600, 30):
        raftq.node.replica.later(seconds)
    assert [one.message.state for one in scene.copy().messages] == ["ready"]


async def test_messages_stay_in_their_partitions(scene: Scene) -> None:
    await scene.client.define_queue("jobs", {"partitions": 3})
    for at in range(3):
        await scene.client.enqueue(f"jobs.{at}", [NewMessage(body=at, group="g")])
    before = list(scene.copy().messages)
    await scene.lose()
    assert await scene.restore() == {}
    assert list(map(without_place, scene.copy().messages)) == list(map(without_place, before))


@pytest.mark.sweep
async def test_messages_that_must_not_run_are_left_out(scene: Scene, monkeypatch: pytest.MonkeyPatch) -> None:
    cancelled, _ = await scene.enqueue(NewMessage(body=1), NewMessage(body=2, replace_key="key"))
    await scene.client.lease("jobs", max=2)
    await scene.client.cancel_message("jobs", cancelled)
    await scene.enqueue(NewMessage(body=3, replace_key="key", dedup_id="a"), NewMessage(body=4, expires_seconds=60))
    await scene.lose()
    later_ns = time.time_ns() + 3_600 * 10**9
    monkeypatch.setattr(time, "time_ns", lambda: later_ns)
    assert await scene.restore() == {"cancelled": 1, "replaced": 1, "expired": 1}
    assert scene.bodies() == [b"3"]
    assert next(scene.copy().messages).dedup_id is None, "its window has passed"


async def test_the_history_of_messages_is_printed_as_left_out(scene: Scene) -> None:
    client = scene.client
    await client.define_queue("jobs", {"result_seconds": 600})
    await client.define_queue("first", {"dead_letter_queue": "jobs"})
    await client.batch("import", then=NextMessage(queue="report", body=1)).create()
    chain = NextMessage(queue="ship", body=1, batch="import")
    await scene.enqueue(NewMessage(body=1, dedup_id="done"), NewMessage(body=2, batch="import", then=chain))
    finished, running = await client.lease("jobs", max=2)
    await client.ack("jobs", [finished.receipt])
    await client.extend("jobs", [running.receipt], progress=50)
    await scene.enqueue(NewMessage(body=3, batch="import"))
    scene.apply(
        Enqueue(
            "default/first",
            [
                EnqueuePart(
                    0, 0, message_format.pack(message_format.with_sender([message_format.pack_message(b"4")], "ci"))
                )
            ],
        )
    )
    await client.reject("first", [one.receipt for one in await client.lease("first")])
    scene.apply(Redrive(JOBS, "default/first", per_second=1))
    await scene.lose()
    once = ["lease", "attempts", "sender", "finished_dedup_id", "result", "redrive"]
    assert await scene.restore() == {**dict.fromkeys(once, 1), "batch": 3}
    assert [len(one.then) for one in scene.copy().messages] == [1, 0, 0]


async def test_subscriptions_that_cannot_be_restored_are_printed(scene: Scene) -> None:
    for topic in ("deleted", "sns", "stays"):
        await scene.client.define_topic(topic)
    await scene.client.subscribe("deleted", "jobs")
    for topic in ("default/sns", "default/stays"):
        scene.apply(SubscribeDurable(topic, JOBS, metadata={"Protocol": "sqs"}))
    await scene.lose()
    await scene.client.delete_topic("deleted")
    await scene.client.unsubscribe("sns", "jobs")
    assert len((await scene.restore("--as", "other"))["subscription"]) == 3
    assert scene.copy("default/other").subscriptions == []
    missing = ["deleted: the topic does not exist", "sns: subscribe the queue again with an SNS client"]
    assert await scene.restore() == {"subscription": missing}


async def test_purged_messages_return_although_the_queue_remembers_their_dedup_ids(scene: Scene) -> None:
    await scene.enqueue(NewMessage(body=1, dedup_id="a"))
    scene.back_up()
    await scene.client.purge_queue("jobs")
    assert await scene.restore("--add") == {"dedup_id": 1}
    assert scene.bodies() == [b"1"]


async def test_an_existing_queue_keeps_its_newer_messages_settings_and_notes(scene: Scene, raftq: Raftq) -> None:
    scene.apply(DefineQueueWithMetadata(JOBS, QueueSettings(lease_ms=5_000), metadata={"tag.team": "red"}))
    held = NewMessage(body=2, dedup_id="a", dedup_until="done")
    await scene.enqueue(NewMessage(body=1, replace_key="key"), held)
    await scene.lose()
    scene.apply(DefineQueueWithMetadata(JOBS, QueueSettings(), metadata={"tag.team": "blue"}))
    raftq.node.replica.later(1)
    await scene.enqueue(NewMessage(body=3, replace_key="key"), held)
    assert await scene.restore("--add") == {
        "dedup_id": 1,
        "replaced": 1,
        "setting": ["lease_seconds was 5.0"],
        "note": ["tag.team was red, the existing queue keeps its own"],
    }
    assert (scene.bodies(), scene.copy().metadata) == ([b"3", b"2", b"2"], {"tag.team": "blue"})


@pytest.mark.sweep
@pytest.mark.parametrize("partitions", [None, 2])
async def test_a_continued_restore_counts_only_the_messages_that_it_adds(
    scene: Scene, monkeypatch: pytest.MonkeyPatch, partitions: int | None
) -> None:
    await scene.enqueue(*[NewMessage(body=at) for at in range(5)])
    await scene.lose()
    await scene.client.define_queue("jobs", {"partitions": partitions})
    monkeypatch.setattr(queue_copy, "PAGE_MESSAGES", 2)
    pages = queue_copy.paginate

    def interrupted(messages: Any) -> Any:
        yield next(iter(pages(messages)))
        raise KeyboardInterrupt

    with monkeypatch.context() as patch:
        patch.setattr("raftq.cli.backups.queue_copy.paginate", interrupted)
        ended = await scene.run("--add")
    assert (ended.code, "is incomplete" in ended.error, "--add" in ended.error) == (128 + signal.SIGINT, True, True)
    result = (await scene.run("--add", "--json")).json
    assert (result["messages"], result["restored_before"]) == (3, 2)
    ended = await scene.run("--add")
    earlier = "skipped 5 messages that jobs still has"
    assert ("with 0 messages" in ended.out, earlier in ended.out) == (True, True)
    assert len(scene.bodies()) == 5


async def test_two_queues_of_one_backup_can_be_added_to_one_queue(scene: Scene) -> None:
    await scene.enqueue(NewMessage(body=1))
    await scene.client.enqueue("other", [NewMessage(body=2)])
    await scene.lose()
    await scene.restore()
    await scene.restore("--queue", "other", "--as", "jobs", "--add")
    assert scene.bodies() == [b"1", b"2"]


async def test_a_queue_above_its_limits_or_without_a_visibility_timeout_is_restored(scene: Scene) -> None:
    await scene.enqueue(NewMessage(body=1), NewMessage(body=2))
    scene.apply(DefineQueue(JOBS, QueueSettings(lease_ms=0, max_messages=1, max_bytes=1)))
    await scene.lose()
    assert await scene.restore() == {}
    assert scene.bodies() == [b"1", b"2"]
    assert scene.copy().info.settings == QueueSettings(lease_ms=1, max_messages=1, max_bytes=1)


async def test_a_refused_message_is_named_and_does_not_stop_the_others(scene: Scene) -> None:
    large = message_format.pack_message(b"2", attributes=b'{"beyond-64-bits":%d}' % 2**64)
    scene.apply(
        Enqueue(
            JOBS,
            [
                EnqueuePart(
                    0,
                    0,
                    message_format.pack([message_format.pack_message(b"1"), large, message_format.pack_message(b"3")]),
                )
            ],
        )
    )
    await scene.lose()
    ended = await scene.run()
    assert (ended.code, "1-0-2: " in ended.out, "refused 1 of" in ended.error) == (Exit.REFUSED, True, True), ended
    assert scene.bodies() == [b"1", b"3"]


async def test_stranded_messages_complete_the_queue_of_an_interrupted_run(scene: Scene) -> None:
    await scene.enqueue(NewMessage(body=1), NewMessage(body=2))
    await scene.client.change_queue("jobs", {"max_messages": 1})
    await scene.client.define_topic("sales")
    await scene.client.subscribe("sales", "jobs")
    source = scene.copy()
    source = source._replace(messages=iter(list(source.messages)))
    await scene.lose()
    await scene.client.define_queue("jobs", {})
    await QueueCopier(scene.client, source, "jobs", PROVENANCE).add_stranded()
    assert (scene.copy().subscriptions, scene.copy().info.settings.max_messages) == (source.subscriptions, 1)


async def test_a_restored_message_runs_after_a_producers_older_one(scene: Scene, raftq: Raftq) -> None:
    await scene.client.enqueue("other", [NewMessage(body=1, replace_key="key")])
    raftq.node.replica.later(1)
    await scene.enqueue(NewMessage(body=2, replace_key="key"))
    await scene.lose()
    assert await scene.restore("--as", "other", "--add") == {"older_key": 1}
    assert [one.body for one in await scene.client.lease("other", max=9)] == [1, 2]


@pytest.mark.parametrize(
    "notes",
    [{"MaximumMessageSize": "big"}, {"RedrivePolicy": "{}"}, {"RedrivePolicy": '{"a":1}'}, {"CreatedTimestamp": "x"}],
)
async def test_notes_that_sqs_could_not_read_are_refused(scene: Scene, notes: dict[str, str]) -> None:
    await scene.client.define_queue("jobs")
    with pytest.raises(Refused, match="is not a value of the SQS attribute"):
        await scene.client.initialize_notes("jobs", notes)


async def test_a_queue_that_kept_no_bodies_in_the_archive_keeps_none_after_the_restore(scene: Scene) -> None:
    await scene.client.define_queue("jobs", {})
    await scene.client.set_archive_mode("jobs", "no-bodies")
    await scene.lose()
    await scene.restore()
    assert (await scene.client.archive_settings("jobs")).mode == "no-bodies"


async def test_parts_that_a_cancellation_has_not_reached_are_not_restored(scene: Scene) -> None:
    await scene.client.batch("import").create()
    await scene.enqueue(NewMessage(body=1, batch="import"), NewMessage(body=2))
    scene.apply(CancelBatch("default/import"))
    await scene.lose()
    assert (await scene.restore(), scene.bodies()) == ({"cancelled": 1}, [b"2"])


@pytest.mark.parametrize("limit", ["none", "size of a request"])
async def test_a_restored_job_keeps_its_checkpoints(scene, monkeypatch, limit):
    await scene.enqueue(NewMessage(body=1), NewMessage(body=2, priority=5, expires_seconds=600), NewMessage(body=3))
    for message in await scene.client.lease("jobs", max=2):
        await scene.client.extend("jobs", [message.receipt], progress={"raftq_checkpoints": {"é": message.body}})
    before = [copy.progress for copy in scene.copy().messages]
    await scene.lose()
    if limit == "size of a request":
        monkeypatch.setattr(copies, "REQUEST_PROGRESS_BYTES_MAX", 40)
    found = (await scene.restore()).get("progress"), [copy.progress for copy in scene.copy().messages]
    assert found == (None, before)


@pytest.mark.sweep
@pytest.mark.parametrize("removal", ["purge_queue", "delete_queue"])
async def test_an_earlier_restore_does_not_count_once_its_queue_is_emptied(scene, removal):
    await scene.enqueue(NewMessage(body=1))
    await scene.lose()
    for _ in range(3):
        # Without an archive, nothing says whether the messages of a deleted queue have run.
        await scene.restore(*["--add"] * (removal == "purge_queue"))
        await scene.restore("--add")
        assert scene.bodies() == [b"1"]
        await getattr(scene.client, removal)("jobs")


@pytest.mark.sweep
async def test_a_repeated_restore_refills_a_purged_partition(scene):
    await scene.enqueue(*(NewMessage(body=at, group=str(at)) for at in range(9)))
    expected = scene.bodies()
    await scene.lose()
    await scene.client.define_queue("jobs", {"partitions": 3})
    await scene.restore("--add")
    for partition in 1, 2, 1:
        assert (purged := await scene.client.purge_queue(f"jobs.{partition}"))
        added = [(await scene.run("--json", "--add")).json["messages"] for _ in range(2)]
        assert added == [purged, 0]
        assert sorted(scene.bodies()) == expected
