"""The history of `raftq why` findings: which causes are recorded, for how long, and by which nodes."""

from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from raftq.api.diagnosis.cause_history import (
    CAUSES_MAX,
    ERASED_TEXT,
    ROWS_PER_TYPE_MAX,
    CauseHistory,
    PastCause,
    SavedCauses,
    condense,
)
from raftq.api.monitoring import diagnosis_routes
from raftq.api.trackers.monitoring_file import MonitoringFile
from raftq.replication.replica import PeerStatus
from tests.api.conftest import Client, Serve
from tests.api.fake_node import LocalNode

MINUTE = 60_000


def cause(minute: int, name: str = "mails", what: str = "no-consumer", **given: Any) -> PastCause:
    """Return a cause that is first observed at this minute."""
    at_ms = minute * MINUTE
    known = {"type": what, "stuck": True, "kind": "queue", "namespace": "default", "text": "", "name": name}
    return PastCause(**{**known, "since_ms": at_ms, "until_ms": at_ms, **given})


def seen(known: CauseHistory, since: int = 0, until: int = 10**6, queue: str | None = None) -> list[tuple[Any, ...]]:
    """Return (name, first minute, last minute, occurrences) for each recorded cause between two minutes."""
    found = known.between(since * MINUTE, until * MINUTE, queue)
    return [
        (one.name, one.since_ms // MINUTE, one.until_ms // MINUTE if one.is_over else None, one.times) for one in found
    ]


async def test_a_cause_that_is_over_is_known_with_its_time() -> None:
    known = CauseHistory(LocalNode())
    assert known.record([cause(5)])
    assert not known.record([cause(6, since_ms=5 * MINUTE)])
    assert known.record([cause(7, "reports")])
    assert seen(known) == [("mails", 5, 6, 1), ("reports", 7, None, 1)]
    assert seen(known, 7, 9) == [("reports", 7, None, 1)]
    assert seen(known, 6, 6) == [("mails", 5, 6, 1)]
    assert seen(known, queue="default/reports") == [("reports", 7, None, 1)]


async def test_what_lasts_is_no_change_unless_work_is_stuck() -> None:
    known = CauseHistory(LocalNode())
    known.record([cause(1, "mails.dead", "dead-letters", stuck=False), cause(1)])
    assert seen(known, 2, 3) == [("mails", 1, None, 1)]


async def test_a_cause_that_comes_and_goes_is_one_row() -> None:
    known = CauseHistory(LocalNode())
    for minute in range(0, 60, 2):
        known.record([cause(minute)])
        known.record([])
    known.record([cause(90)])
    assert seen(known) == [("mails", 0, 58, 30), ("mails", 90, None, 1)]


@pytest.mark.slow
async def test_many_queues_with_the_same_cause_hide_nothing() -> None:
    disk = cause(1, "n2", "disk", kind="node", namespace=None)
    known = CauseHistory(LocalNode())
    known.record([disk])
    for minute in range(2, CAUSES_MAX):
        known.record(condense([cause(minute, f"tenant-{minute}-{number}") for number in range(50)]))
    found = known.between(0, CAUSES_MAX * MINUTE)
    assert (found[0].name, found[0].is_over) == ("n2", True)
    assert len(found) == 1 + ROWS_PER_TYPE_MAX + 1
    assert found[-1].others > CAUSES_MAX / 2


def test_causes_that_are_condensed_in_parts_are_the_same_as_at_once() -> None:
    causes = [cause(minute, f"{minute}") for minute in range(100)]
    parts = [one for at in range(0, 100, 30) for one in condense(causes[at : at + 30])]
    once, in_parts = condense(causes), condense(parts)
    assert once[:-1] == in_parts[:-1] == causes[:ROWS_PER_TYPE_MAX]
    assert once[-1].others == in_parts[-1].others == 100 - ROWS_PER_TYPE_MAX - 1


async def test_a_node_that_restarts_goes_on(tmp_path: Path) -> None:
    MonitoringFile(tmp_path / "causes.msgpack", SavedCauses).write(
        SavedCauses([cause(1, "a", is_over=True), cause(2, "b")])
    )
    node = LocalNode(folder=tmp_path)
    known = CauseHistory(node)
    known.record([cause(4, "b")])
    assert seen(known) == [("a", 1, 1, 1), ("b", 2, None, 1)]


async def test_an_erasure_reaches_the_earlier_texts_of_its_queue_and_their_file(client: Client, tmp_path: Path) -> None:
    history = CauseHistory(SimpleNamespace(folder=tmp_path, replica=client.replica))
    await client("PUT", "/v1/queues/jobs.9", {})
    now = client.replica.clock_ms // MINUTE
    ongoing = [cause(now, "jobs", text="ada"), cause(now, "jobs.3", text="ada"), cause(now, "jobs.9", text="bob")]
    await history.update([*ongoing, cause(now, "jobs", namespace="shop", text="eve")])
    await history.update([])
    assert b"ada" in (tmp_path / "causes.msgpack").read_bytes()

    assert (await client("POST", "/v1/queues/jobs/archive/forget", {})).status == 200
    assert [each.text for each in history.between(0, 2**62)] == [ERASED_TEXT, "eve", ERASED_TEXT, "bob"]
    await history.update([])
    assert b"ada" not in (tmp_path / "causes.msgpack").read_bytes()

    await history.update([cause(now + 2, "jobs", text="later")])
    assert history.between(0, 2**62, "default/jobs")[0].text == "later"


async def test_a_summary_names_the_queue_of_its_text() -> None:
    history = CauseHistory(LocalNode())
    for name in ("a", "b"):
        history.record([cause(1, name, text=f"about {name}", others=5)])
    assert [(each.name, each.text) for each in history.between(0, 2**62)] == [("b", "about b")]


async def test_every_node_knows_what_the_leader_found(serve: Serve) -> None:
    follower, leader = await serve(), await serve()
    follower.node.follow(leader.node.url, leader.node)
    follower.replica.members = [PeerStatus("n2", "", "", "leader", True, True, None, None, None)]
    since_ms = leader.replica.clock_ms
    await leader.enqueue(1, 2)
    leader.replica.later(400)
    shared = follower.node.api.shared
    shared.cause_history.record(await diagnosis_routes.current_causes(shared))
    leader.replica.later(60)
    shared.cause_history.record([])
    follower.replica.take_over(leader.replica)
    query = f"since_ms={since_ms}&until_ms={leader.replica.clock_ms}"
    [found] = (await follower("GET", f"/v1/activity?causes=true&{query}")).json["actions"]
    assert found == {
        "at_ms": since_ms,
        "by": "-",
        "token": None,
        "did": "no-consumer",
        "kind": "queue",
        "namespace": "default",
        "name": "jobs",
        "changes": {"text": found["changes"]["text"], "ended_at_ms": since_ms + 400_000},
    }
    assert "2 messages wait" in found["changes"]["text"]
    assert (await follower("GET", f"/v1/activity?{query}")).json["actions"] == []


async def test_a_pause_is_an_action_and_no_cause(client: Client) -> None:
    await client.enqueue(1)
    await client("POST", "/v1/queues/jobs/pause")
    client.replica.later(400)
    assert await diagnosis_routes.current_causes(client.node.api.shared) == []
