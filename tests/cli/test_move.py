"""`raftq move`: the messages of a quarantined queue go to another queue."""

from typing import Any

import pytest

from raftq.client.client import AsyncClient
from raftq.client.errors import Forbidden
from raftq.node.exit_codes import Exit
from raftq.queues import commands as c
from raftq.queues import message_format
from raftq.queues.features import queue_moves
from raftq.queues.features.queue_export import CopyReads
from raftq.replication.commands import Void
from tests.cli.conftest import Raftq
from tests.queues.conftest import QUEUE, blob


@pytest.fixture(autouse=True)
def quarantined(raftq: Raftq, monkeypatch: pytest.MonkeyPatch) -> None:
    """Quarantine the partitioned queue `jobs` with five messages. A topic sends it a sixth."""
    monkeypatch.setattr(queue_moves, "STEP_MESSAGES_MAX", 2)
    part = c.EnqueuePart(0, None, blob(b"6"))
    for command in (
        c.DefineQueue(QUEUE, c.QueueSettings(paused=True, dead_letter_queue="default/dead"), partitions=1),
        c.DefineQueue("default/source", c.QueueSettings(dead_letter_queue=QUEUE), partitions=2),
        c.DefineTopic("default/news"),
        c.Subscribe("default/news", QUEUE),
        c.DefineSchedule("default/nightly", c.Schedule(None, "UTC", 86_400_000, QUEUE, None, part), 1 << 50),
        c.Enqueue(QUEUE, [c.EnqueuePart(0, None, blob(b"1", b"2", b"3", b"4", b"5"))]),
        Void(1, f"queue {QUEUE}", "KeyError", "leases.py:1"),
        c.Publish("default/news", [part]),
    ):
        raftq.node.replica.apply(command)


def bodies(raftq: Raftq, key: str) -> bytes:
    found = raftq.node.replica.stale().peek(key, "any", 100)[0]
    return b"".join(message_format.unpack_message(message.data).body for message in found)


async def test_an_interrupted_move_is_continued_and_the_next_steps_are_printed(raftq: Raftq) -> None:
    raftq.node.replica.apply(c.MoveMessages(QUEUE, "default/fresh"))
    ended = await raftq("move", "jobs", "--to", "fresh")
    assert (ended.code, bodies(raftq, "default/fresh.0"), bodies(raftq, f"{QUEUE}.0")) == (0, b"123456", b""), ended
    for text in (
        "moved 3 messages from jobs to fresh\nmoved 1 more, which had arrived during the quarantine\n",
        "raftq queues resume fresh\n",
        "raftq queues redrive dead --origin jobs --to fresh.0\n",
        "raftq queues set source --dead-letter-queue fresh\n",
        "The schedule nightly sends to jobs",
        "jobs subscribes to news",
    ):
        assert ended.out.count(text) == 1, ended.out
    assert "source.0" not in ended.out
    again = (await raftq("move", "jobs", "--to", "fresh", "--json")).json
    assert (again["moved"], again["moved_from_holding_queue"], bodies(raftq, "default/fresh.0")) == (0, 0, b"123456")


async def test_unreadable_messages_are_named_and_fail_the_command(
    raftq: Raftq, monkeypatch: pytest.MonkeyPatch
) -> None:
    copy_of = CopyReads._copy_of

    def failing(reads: CopyReads, queue: Any, partition: Any, message: Any, *others: Any) -> Any:
        assert message.number != 3
        return copy_of(reads, queue, partition, message, *others)

    monkeypatch.setattr(CopyReads, "_copy_of", failing)
    ended = await raftq("move", "jobs", "--to", "fresh")
    assert (ended.code, bodies(raftq, "default/fresh.0")) == (Exit.NOT_ALL, b"12456")
    assert "-0-3. Save a backup" in ended.error
    assert "queues delete" not in ended.out


async def test_a_refusal_names_its_cause(raftq: Raftq) -> None:
    for queue, to, text in (
        ("jobs", "jobs.0", "is quarantined: name another"),
        ("none", "fresh", "There is no queue none"),
    ):
        ended = await raftq("move", queue, "--to", to)
        assert (ended.code, text in ended.error) == (Exit.REFUSED, True), ended


async def test_a_move_says_how_many_messages_lost_their_replace_key(raftq: Raftq) -> None:
    for key, replace_keys in (("default/old", ["a", "b", "c"]), ("default/new", ["c", "d", "a"])):
        raftq.node.replica.apply(
            c.Enqueue(key, [c.EnqueuePart(0, None, blob(b"1", b"2", b"3"), replace_keys=[*replace_keys])])
        )
    assert "2 messages lost their replace key" in (await raftq("move", "old", "--to", "new")).out


async def test_a_move_succeeds_with_a_token_that_cannot_list(raftq: Raftq, monkeypatch: pytest.MonkeyPatch) -> None:
    async def refuse(*_arguments: Any, **_options: Any) -> None:
        raise Forbidden(403, {})

    for listing in ("_queues_in_detail", "schedules", "topics"):
        monkeypatch.setattr(AsyncClient, listing, refuse)
    ended = await raftq("move", "jobs", "--to", "fresh")
    assert (ended.code, ended.out.count("This token cannot list")) == (0, 3), ended


async def test_a_move_suggests_no_redrive_that_puts_all_groups_into_one_partition(raftq: Raftq) -> None:
    raftq.node.replica.apply(c.Enqueue("default/source", [c.EnqueuePart(0, None, blob(b"1"))]))
    ended = await raftq("move", "source", "--to", "fresh")
    assert "moved 1 message from" in ended.out
    assert "--to fresh.0" not in ended.out
    assert "raftq queues redrive jobs --origin source, and then repeat this move" in ended.out


async def test_the_old_id_of_a_moved_message_is_not_reported_as_finished(raftq: Raftq) -> None:
    old_id = (await raftq("enqueue", "mails", "a")).out.split()[0]
    await raftq("move", "mails", "--to", "new")
    ended = await raftq("messages", "edit", "mails", old_id, "b", "--yes")
    assert "has a new id after an edit, a move" in ended.error
