"""A schedule does each tick exactly once, while leaders are killed and while there is no leader."""

import time
from typing import Any

import pytest

from raftq.node.local.local_cluster import LocalCluster
from raftq.node.local.polling import wait_until
from tests.cluster.client import ask

pytestmark = pytest.mark.slow

INTERVAL_MS = 200


def attributes(cluster: LocalCluster, node: str) -> list[dict[str, Any]]:
    """Return the attributes of all messages, in order."""
    found: list[dict[str, Any]] = []
    url = f"{cluster.url(node)}/v1/queues/jobs/messages?limit=500"
    cursor: str | None = ""
    while cursor is not None:
        page = ask("GET", url + (f"&cursor={cursor}" if cursor else "")).json()
        found += [message["attributes"] for message in page["messages"]]
        cursor = page["cursor"]
    return found


def more_ticks(cluster: LocalCluster, schedule: str) -> str:
    """Wait until the schedule has ticked 5 more times. Return the leader."""
    leader = cluster.wait_ready()
    ticks = lambda: ask("GET", cluster.url(leader) + schedule).json()["ticks"]  # noqa: E731
    least = ticks() + 5
    wait_until(lambda: ticks() >= least, 90, "5 more ticks")
    return leader


def test_each_tick_is_done_once_while_leaders_are_killed(cluster: LocalCluster) -> None:
    """Kill one leader after another, and then all nodes at once. No tick is a minute late, so none may be missed."""
    leader = cluster.wait_ready()
    schedule = "/v1/schedules/often"
    given: dict[str, Any] = {"interval_seconds": INTERVAL_MS / 1000, "queue": "jobs", "message": {"body": "tick"}}
    first_ms = ask("PUT", cluster.url(leader) + schedule, given).json()["next_at_ms"]
    for count in (1, 1, 3):
        leader = more_ticks(cluster, schedule)
        killed = [leader] if count == 1 else list(cluster.running)
        for node in killed:
            cluster.kill(node)
        time.sleep(1.0)  # ticks are due meanwhile
        for node in killed:
            cluster.start(node)
    leader = more_ticks(cluster, schedule)
    state = ask("PUT", cluster.url(leader) + schedule, given | {"paused": True}).json()
    found = attributes(cluster, leader)
    count = len(found)
    assert count > 15
    assert [one["tick"] for one in found] == list(range(1, count + 1))
    assert [one["tick_at_ms"] for one in found] == [first_ms + INTERVAL_MS * at for at in range(count)]
    assert (state["ticks"], state["skipped"], state["failed"]) == (count, 0, 0)
    assert state["last_at_ms"] == found[-1]["tick_at_ms"]
