"""The archive has everything that an export of the queue had just before its purge or deletion."""

import threading
from itertools import combinations_with_replacement
from typing import Any
from unittest.mock import patch

import pytest

from raftq.api.archive.reader import ArchiveReader
from raftq.queues.archive.purged_queue import rebuild
from raftq.queues.archive.records import Messages
from raftq.queues.commands import Expire, MoveMessages, PurgeQueue
from raftq.queues.features import queue_moves
from raftq.queues.features.queue_export import QueueCopy
from raftq.queues.replicated_machine import QueueMachine
from raftq.replication.entries import Clocks
from raftq.replication.state_machine import Meta
from tests.api.archive.conftest import BUDGET, Cluster
from tests.api.archive.purges_helpers import JOBS, PATH, fill, rebuilt, states

pytestmark = pytest.mark.sweep


def comparable(copy: QueueCopy | None) -> Any:
    assert copy is not None
    return copy._replace(messages=list(copy.messages), finished_dedup_ids=0)  # type: ignore[arg-type]


@pytest.mark.parametrize("settings", [{}, {"max_leased_per_group": 1}, {"fair": True}, {"partitions": 3}], ids=str)
@pytest.mark.parametrize(("method", "path"), [("POST", f"{PATH}/purge"), ("DELETE", PATH)])
async def test_a_queue_is_rebuilt_although_timers_and_a_restart_come_before_its_cleanup(
    cluster: Cluster, settings: dict[str, Any], method: str, path: str
) -> None:
    client = await cluster.start()
    await fill(cluster, settings)
    now_ms = client.replica.clock_ms
    before = comparable(client.replica.stale().copy(JOBS, now_ms))
    await client(method, path)
    cluster.apply(Expire(2))
    assert await states(cluster) == ["recording"]
    await cluster.members[0].restart()
    client.replica.clock_ms += 10_000
    cluster.expire(3)
    after = comparable(await rebuilt(cluster, now_ms))
    assert [item._replace(message=item.message._replace(deadline_ms=None)) for item in after.messages] == [
        item._replace(message=item.message._replace(deadline_ms=None)) for item in before.messages
    ]
    assert after._replace(messages=[], info=None, purged_groups=None) == before._replace(messages=[], info=None)
    assert (after.info.settings, after.info.options) == (before.info.settings, before.info.options)
    assert len(await cluster.messages("outcome=purged,queue-deleted&limit=5")) == 13


async def test_a_node_that_missed_a_purge_does_not_claim_its_remains(cluster: Cluster) -> None:
    client = await cluster.start(2)
    first, second = cluster.members
    await fill(cluster, {})
    second.is_down = True
    await client("POST", f"{PATH}/purge")
    await second.restart(first.copy_of_tables())
    cluster.expire(3)
    assert len(list((await rebuilt(cluster, 0, node=1)).messages)) == 13


async def test_a_purge_with_a_gap_is_incomplete(cluster: Cluster) -> None:
    client = await cluster.start()
    await fill(cluster, {})
    await client("POST", f"{PATH}/purge")
    await cluster.flush()
    cluster.apply(Expire(2))
    cluster.members[0].archive.lose(1)
    await cluster.flush()
    cluster.expire()
    assert await states(cluster) == ["incomplete"]


@pytest.mark.parametrize("settings", [{}, {"max_leased_per_group": 1}, {"fair": True}, {"partitions": 3}], ids=str)
async def test_whatever_a_gap_hides_the_messages_outside_it_are_rebuilt_in_order(
    cluster: Cluster, settings: Any
) -> None:
    client = await cluster.start()
    await fill(cluster, settings)
    await client("DELETE", PATH)
    cluster.expire()
    [member] = cluster.members
    reader = ArchiveReader(client.node, member.archive, member.machine.view(), JOBS)
    [purge] = await reader.purges(10)
    remains = [record async for _, record in reader.remains(purge)]
    whole = list(rebuild(JOBS, purge.events, remains, 0).messages)

    def fields(copies: Any) -> list[Any]:
        return [copy._replace(message=(copy.message.data, copy.message.due_ms)) for copy in copies]

    assert fields(rebuild(JOBS, purge.events, remains, 0, is_complete=False).messages) == fields(whole)
    for first, last in combinations_with_replacement(range(len(remains)), 2):
        kept = remains[:first] + remains[last + 1 :]
        blocks = [record for record in kept if isinstance(record, Messages)]
        numbers = {(block.queue_number, block.first + offset) for block in blocks for offset in range(block.count)}
        found = rebuild(JOBS, purge.events, kept, 0, is_complete=False).messages
        expected = [copy.message.data for copy in whole if (copy.queue_number, copy.message.number) in numbers]
        assert [copy.message.data for copy in found] == expected, (first, last)


async def test_a_purge_over_the_budget_is_marked_and_evicts_no_other(cluster: Cluster) -> None:
    client = await cluster.start(budget=BUDGET._replace(purged_bytes=100_000))
    for body in ("small", "x" * 90_000):
        await client.enqueue(body)
        await client("POST", f"{PATH}/purge")
        cluster.expire()
    assert (await states(cluster), await cluster.bodies()) == (["too-large", "complete"], ["small"])


async def test_a_message_acked_in_the_log_entry_of_a_purge_is_not_also_purged(cluster: Cluster) -> None:
    client = await cluster.start()
    [member] = cluster.members
    await client.enqueue("acked", "purged")
    leased = await client.lease()
    before = member.copy_of_tables()
    await cluster.flush()
    await cluster.settle("ack", leased)
    meta, ack = cluster.log[-1]
    await member.restart(before)
    for meta.position, command in enumerate((ack, PurgeQueue(JOBS), Expire())):
        member.machine.apply(meta, command, asked=False)
    member.machine.end_entry(meta)
    assert await cluster.bodies("outcome=purged") == ["purged"]


async def test_messages_that_are_moved_out_after_a_voided_purge_are_not_archived_as_purged(cluster: Cluster) -> None:
    client = await cluster.start()
    [member] = cluster.members
    await client.enqueue("moved")
    voided = QueueMachine(member.copy_of_tables(), archive=member.archive)
    client.replica.index += 1
    voided.apply(Meta(client.replica.index, 0, 1, *[client.replica.clock_ms] * 2), PurgeQueue(JOBS), asked=False)
    with patch.object(queue_moves, "_is_quarantined", lambda _state, key: key == JOBS):
        assert cluster.apply(MoveMessages(JOBS, "default/rescued")).reply.moved == 1
    cluster.expire()
    assert await cluster.bodies() == []


async def test_a_queue_that_a_move_creates_keeps_no_more_than_its_source(cluster: Cluster) -> None:
    client = await cluster.start()
    await client.enqueue("secret")
    await client("PUT", f"{PATH}/archive", {"mode": "no-bodies"})
    cluster.apply(MoveMessages(JOBS, "default/rescued"))
    await cluster.settle("ack", await client.lease("rescued"), "rescued")
    assert await cluster.bodies(queue="rescued") == [None]


async def test_the_cleanup_of_a_purge_slows_down_for_the_archive_unless_timers_are_late(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftq.node.archive.archive._BACKLOG_BYTES_MAX", 8000)
    client = await cluster.start()
    [member], released = cluster.members, threading.Event()
    await client.enqueue("leased", queue="other")
    await client.lease("other", lease_seconds=1)
    await client.enqueue("purged")
    await client("POST", f"{PATH}/purge")

    def limits(after_ms: int) -> list[int]:
        now_ms = client.replica.clock_ms + after_ms
        commands, *_ = member.machine.due(Clocks(now_ms, now_ms), has_room=True)
        return [command.limit for command in commands]

    assert [limits(0), limits(1)] == [[1000], [1000]]
    member.archive._writer.submit(released.wait)
    try:
        member.archive.flush()
        assert [limits(2), limits(21), limits(2000)] == [[], [100], [1000]]
    finally:
        released.set()
