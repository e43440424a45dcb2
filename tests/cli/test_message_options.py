"""Options that few messages have, from the command line and from files."""

import pytest

from tests.cli.conftest import Raftq


async def ready(raftq: Raftq) -> int:
    return int((await raftq("stats", "jobs", "--json")).json["ready"])


async def test_messages_expire_after_the_time_of_their_command_or_line(raftq: Raftq) -> None:
    assert (await raftq("enqueue", "jobs", "a", "b", "--expires", "2m")).code == 0
    (raftq.folder / "in.jsonl").write_text('{"body":1,"expires_seconds":60}\n{"body":2}\n')
    assert (await raftq("write", "jobs", "in.jsonl", "--json-lines")).code == 0
    left = []
    for _ in range(3):
        left.append(await ready(raftq))
        raftq.node.replica.later(60)
    assert left == [4, 3, 1]


@pytest.mark.sweep
async def test_a_message_says_when_it_expires_only_if_it_does(raftq: Raftq) -> None:
    await raftq("enqueue", "jobs", "kept")
    assert "expires" not in (await raftq("messages", "peek", "jobs")).out.lower()
    await raftq("enqueue", "jobs", "short", "--expires", "1h")
    assert "expires" in (await raftq("messages", "peek", "jobs")).out.lower()
    assert "expires" not in (await raftq("messages", "show", "jobs", "1-0-1")).out
    assert "expires" in (await raftq("messages", "show", "jobs", "1-0-2")).out
    shown = (await raftq("messages", "show", "jobs", "1-0-2", "--json")).json
    assert shown["expires_at_ms"] == shown["enqueued_at_ms"] + 3_600_000


async def test_an_id_can_count_until_its_message_is_leased(raftq: Raftq) -> None:
    refresh = ("enqueue", "jobs", "refresh", "--dedup-id", "cache", "--dedup-until", "leased")
    assert [(await raftq(*refresh)).out for _ in range(2)] == ["1-0-1\n", "1-0-1  duplicate\n"]
    await raftq("lease", "jobs")
    assert (await raftq(*refresh)).out == "1-0-2\n"
    assert "dedup_id" in (await raftq("enqueue", "jobs", "refresh", "--dedup-until", "leased")).error


async def test_a_schedule_can_wait_for_its_last_message(raftq: Raftq) -> None:
    times = ("--every", "60", "--queue", "jobs", "--dedup-until", "done")
    assert (await raftq("schedules", "set", "often", "report", *times)).code == 0
    raftq.node.replica.later(60)
    raftq.node.replica.later(60)
    assert await ready(raftq) == 1
