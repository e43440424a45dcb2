"""A move, an undo and a restore copy stored signals before the messages, and wake no job of the target's own."""

from typing import Any

import pytest

from raftq.cli.common.left_out import left_out_lines
from raftq.node.exit_codes import Exit
from raftq.queues import message_format, versions
from raftq.queues.features import queue_moves, signal_copies, signals
from raftq.replication.commands import Void
from tests.api.archive.conftest import cluster  # noqa: F401 - a fixture
from tests.api.conftest import serve  # noqa: F401 - a fixture
from tests.cli.queue_copy_helpers import scene  # noqa: F401 - a fixture
from tests.cli.repairs_helpers import TOOLS, Site, site  # noqa: F401 - fixtures

pytestmark = pytest.mark.sweep

# ruff: noqa: F811

COPYING = [tool for tool in TOOLS if tool != "undo of a purge"]


@pytest.fixture(autouse=True)
def small_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(signal_copies, "STEP_SIGNALS_MAX", 2)
    monkeypatch.setattr(queue_moves, "STEP_MESSAGES_MAX", 1)


async def wait_for(site: Site, name: str, queue: str = "jobs") -> None:
    await site.send(queue, wait_for=name, delay_seconds=600)


async def send_signals(site: Site, names: str) -> None:
    for name in names:
        await site.client.signal("jobs", name, f"value of {name}")


async def stored(site: Site, queue: str) -> str:
    return "".join(item.name for item in await site.client.signals(queue))


async def outcomes(site: Site, queue: str) -> list[Any]:
    return [message.signal for message in await site.client.lease(queue, max=10)]


@pytest.mark.parametrize("tool", COPYING)
async def test_signals_keep_their_expiry_also_in_a_purged_partitioned_queue_without_messages(site, tool) -> None:
    await site.client.define_queue("jobs", {"partitions": 2})
    await wait_for(site, "b", "jobs.0")
    await send_signals(site, "abcde")
    await site.client.purge_queue("jobs")
    before = await site.client.signals("jobs")
    await site.client.signal("jobs", "brief", keep_seconds=10)
    await site.cause_need_for(tool)
    site.replica.clock_ms += 60_000
    assert "copied 5 stored signals" in (await site.repair(tool)).out
    site.cluster.expire()
    assert await site.client.signals(TOOLS[tool][1]) == await site.client.signals("jobs") == before


@pytest.mark.parametrize("tool", COPYING)
async def test_a_repair_stops_before_its_messages_if_a_job_of_the_target_waits_for_a_signal(site, tool) -> None:
    target = TOOLS[tool][1]
    await site.send()
    await send_signals(site, "abc")
    await site.cause_need_for(tool)
    await wait_for(site, "c", target)
    ended = await site.repair(tool)
    assert (ended.code, f"A job of {target} waits for the signal 'c'" in ended.error) == (Exit.REFUSED, True), ended
    assert await outcomes(site, target) == []
    await site.client.signal(target, "c", "its own")
    assert "another value" in (await site.repair(tool)).out
    assert await outcomes(site, target) == ["its own", None]


@pytest.mark.parametrize("tool", COPYING)
async def test_a_repair_stops_before_its_messages_if_the_store_is_full(site, tool, monkeypatch) -> None:
    monkeypatch.setattr(signals, "STORED_MAX", 2)
    target = TOOLS[tool][1]
    await site.send()
    await send_signals(site, "ab")
    await site.cause_need_for(tool)
    await site.client.define_queue(target, {})
    if tool != "move":
        await site.client.signal("other", "x")
    ended = await site.repair(tool)
    assert (ended.code, "A namespace stores at most" in ended.error) == (Exit.REFUSED, True), ended
    assert await outcomes(site, target) == []
    if tool != "move":
        assert "does not get them): 1" in (await site.repair(tool, "--partial")).out
        assert (await stored(site, target), await outcomes(site, target)) == ("a", [None])


async def test_a_second_move_brings_signals_to_the_jobs_of_the_first(site) -> None:
    await wait_for(site, "a")
    await site.repair("move")
    await send_signals(site, "a")
    await site.repair("move")
    assert await outcomes(site, "new") == ["value of a"]
    assert [item.delivered for item in await site.client.signals("jobs")] == [True]


@pytest.mark.parametrize(("tool", "option"), [("undo of a purge", "--to"), ("restore", "--as")])
async def test_a_move_brings_signals_to_the_jobs_that_were_restored_from_its_source(site, tool, option) -> None:
    await site.client.define_queue("jobs", {"partitions": 2})
    await wait_for(site, "a", "jobs.1")
    await site.cause_need_for(tool)
    await site.repair(tool, option, "new")
    await site.client.signal("unrelated", "a")
    assert (await site.raftq("move", "unrelated", "--to", "new")).code == Exit.REFUSED
    await send_signals(site, "a")
    await site.repair("move")
    assert await outcomes(site, "new.1") == ["value of a"]


@pytest.mark.parametrize(("tool", "option"), [("undo of a deletion", "--to"), ("restore", "--as")])
async def test_a_repair_brings_signals_to_the_jobs_of_an_earlier_undo(site, tool, option) -> None:
    await wait_for(site, "a")
    await site.cause_need_for("undo of a purge")
    await site.repair("undo of a purge", "--to", "new")
    await send_signals(site, "a")
    await site.cause_need_for(tool)
    await site.repair(tool, option, "new")
    assert await outcomes(site, "new") == ["value of a"]


async def test_a_full_store_does_not_block_the_way_out_of_a_quarantine(site, monkeypatch) -> None:
    monkeypatch.setattr(signals, "STORED_MAX", 4)
    await site.send()
    await send_signals(site, "abc")
    await site.client.signal("other", "x")
    site.cluster.apply(Void(1, "queue default/jobs", "KeyError", "leases.py:1"))
    assert "add --partial" in (await site.repair("move")).error
    assert "refused or unreadable, or have another value in new: 3" in (await site.repair("move", "--partial")).out
    assert await outcomes(site, "new") == [None]
    await site.client.delete_signal("other", "x")
    await site.repair("move", "--partial")
    assert await stored(site, "new") == "a"


@pytest.mark.parametrize(("large", "measured", "kept"), [("jobs", 9, ""), ("jobs", 1, ""), ("other", 9, "a")])
async def test_signals_beyond_the_budget_for_purges_give_way_to_messages(
    site, monkeypatch, large, measured, kept
) -> None:
    monkeypatch.setattr(signals, "_MEASURED_SIGNALS", measured)
    site.cluster.members[0].archive.purge_bytes_max = 2000
    await site.send()
    await send_signals(site, "a")
    await site.client.signal(large, "b", "x" * 3000)
    await site.cause_need_for("undo of a deletion")
    assert ("had no room for them" in (await site.repair("undo of a deletion")).out) == (not kept)
    assert (await stored(site, "jobs"), await outcomes(site, "jobs")) == (kept, [None])


async def test_a_move_copies_the_signals_that_arrive_between_its_steps(site) -> None:
    for name in "az":
        await wait_for(site, name)
    await send_signals(site, "mno")
    assert [(await site.client.move_messages("jobs", to="new")).moved for _ in range(2)] == [0, 1]
    await send_signals(site, "abcx")
    await site.client.delete_signal("jobs", "b")
    await site.repair("move")
    assert (await stored(site, "new"), await outcomes(site, "new")) == ("acmnox", ["value of a"])
    assert not [
        key for key in site.cluster.members[0].tables.values if key[:1] in (signals.COPY_CURSOR, signals.UNCOPIED)
    ]


async def test_an_unreadable_signal_does_not_block_the_way_out_of_a_quarantine(site) -> None:
    await site.send()
    await send_signals(site, "ab")
    tables = site.cluster.members[0].tables
    tables.put(min(key for key in tables.values if key[:1] == signals.SIGNAL), b"\xc1")
    site.cluster.apply(Void(1, "queue default/jobs", "KeyError", "leases.py:1"))
    assert "signals that are unreadable" in (await site.repair("move")).out
    assert (await stored(site, "new"), await outcomes(site, "new")) == ("b", [None])


async def test_a_stranded_signal_reaches_a_job_that_the_standby_had_and_no_deleted_signal_returns(site) -> None:
    await wait_for(site, "a")
    await send_signals(site, "b")
    site.lose_standby()
    standby = site.cluster.members[0].copy_of_tables()
    await send_signals(site, "a")
    site.back_up()
    await site.cluster.members[0].restart(standby)
    await site.client.delete_signal("jobs", "b")
    await site.repair("restore --stranded")
    assert (await stored(site, "jobs"), await outcomes(site, "jobs")) == ("a", ["value of a"])


@pytest.mark.parametrize("tool", ["undo of a purge", "undo of a deletion"])
async def test_an_undo_into_another_queue_brings_the_signals_that_the_old_name_has_got_since(site, tool) -> None:
    await wait_for(site, "e")
    await send_signals(site, "ab")
    await site.cause_need_for(tool)
    await send_signals(site, "cde")
    await site.repair(tool, "--to", "new")
    assert (await stored(site, "new"), await outcomes(site, "new")) == ("abcde", ["value of e"])


@pytest.mark.parametrize("mode", ["on", "no-bodies", "off"])
async def test_the_archive_keeps_signals_only_with_bodies_and_erases_them(site, mode, monkeypatch) -> None:
    monkeypatch.setattr(versions, "ARCHIVE_COMPRESSION", versions.VERSION_MAX + 1)
    await send_signals(site, "a")
    await site.client.set_archive_mode("jobs", mode)
    await site.cause_need_for("undo of a deletion")
    await site.cluster.flush()
    assert (b"value of a" in site.cluster.members[0].content()) == (mode == "on")
    if mode == "no-bodies":
        assert "stored signals" in (await site.repair("undo of a deletion", "--partial")).out
    assert (await site.cluster.client("POST", "/v1/queues/jobs/archive/forget", {})).status == 200
    await site.cluster.flush()
    assert b"value of a" not in site.cluster.members[0].content()


@pytest.mark.parametrize(("timeout", "keep"), [(60, 3600), (3600, 60)], ids=["wait ended", "signal expired"])
@pytest.mark.parametrize("dedup_id", [None, "order-1"])
async def test_a_job_that_has_got_its_signal_returns_although_a_restore_has_brought_it_without(
    site, timeout, keep, dedup_id
):
    await site.send(wait_for="approval", delay_seconds=timeout, dedup_id=dedup_id)
    site.back_up()
    await site.client.signal("jobs", "approval", "yes", keep_seconds=keep)
    await site.client.delete_queue("jobs")
    site.replica.clock_ms += 120_000
    site.cluster.expire()
    for tool in "restore", "undo of a deletion":
        await site.repair(tool)
    signals = [message_format.extension_of(copy.message.data).signal for copy in site.copy("jobs").messages]
    assert signals.count(b'"yes"') == 1


async def test_a_job_with_its_signal_is_recognized_also_as_the_copy_of_a_copy(site) -> None:
    await wait_for(site, "a")
    await send_signals(site, "a")
    site.back_up()
    for _ in range(2):
        await site.client.purge_queue("jobs")
        site.cluster.expire()
        await site.repair("undo of a purge")
    assert (await site.client.stats("jobs"))["ready"] == 1
    assert (await site.repair("restore")).code == 0
    assert await outcomes(site, "jobs") == ["value of a"]


@pytest.mark.parametrize("tool", [tool for tool in TOOLS if tool != "move"])
async def test_only_json_counts_the_jobs_that_can_return_from_before_and_after_their_signal(site, tool) -> None:
    await site.send()
    for name in "ab":
        await wait_for(site, name)
    await send_signals(site, "a")
    await site.cause_need_for(tool)
    left_out = (await site.repair(tool, "--json")).json["left_out"]
    assert left_out["signal_repeat"]["count"] == 2
    assert "signal" not in "".join(left_out_lines(left_out))
