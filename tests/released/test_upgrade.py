"""The manual's upgrades work as printed: node by node from the previous release, and with all nodes stopped from any.

The releases come from the history of the repository, so a clone without it skips these tests. The previous release
runs on its own version of Python, with its locked dependencies.
`make test SUITE=upgrades` upgrades from every release. Other runs take one older release as a sample.
"""

# ruff: noqa: F811 - imported fixtures

import json
import os
import re
from contextlib import closing
from pathlib import Path

import pytest
from packaging.version import Version

from raftq import Client
from raftq.node.exit_codes import Exit
from raftq.node.local.polling import wait_until
from raftq.queues.versions import VERSION_MAX, VERSION_MIN
from tests.cluster.client import ask
from tests.released.upgrade_helpers import (  # noqa: F401 - fixtures
    NEWEST,
    NODES,
    RELEASES,
    ROOT,
    Installation,
    Nodes,
    install,
    nodes,
    old,
)

pytestmark = pytest.mark.slow

OLDER = sorted(RELEASES.keys() - {NEWEST}, key=Version)
STOPPED_UPGRADES = OLDER if os.environ.get("UPGRADE_TESTS") == "all" else ["0.3.0"]

#: Enqueues 0, 1, 2, ... and reads the cluster until its input closes. Prints the number of messages.
LOAD = """
import select, sys
from raftq import Client
with Client(sys.argv[1].split(",")) as client:
    count = 0
    while not select.select([sys.stdin], [], [], 0.02)[0]:
        client.queue("jobs").enqueue(str(count).ljust(2_000 * (count % 2)))  # every second body is compressible
        client.cluster()
        count += 1
print(count)
"""
#: Acks each message of a queue with its next lease, until its input closes. Prints the number of acks.
ONE_AT_A_TIME = """
import select, sys
from raftq import Client
with Client(sys.argv[1].split(",")) as client:
    count, receipts = 0, []
    while count < 2 or not select.select([sys.stdin], [], [], 0.1)[0]:
        client.queue("single").enqueue(count)
        messages = client.lease("single", lease_seconds=3600, ack=receipts)
        assert [message.body for message in messages] == [count]
        assert [result.status for result in messages.acked] == ["done"] * len(receipts)
        receipts = [messages[0].receipt]
        count += 1
        if count == 2:
            print("started", flush=True)
print(count - 1)
"""
#: Enqueues from eight coroutines without a pause, until its input closes. Prints the confirmed bodies.
BUSY = """
import asyncio, contextlib, itertools, json, select, sys
from raftq import AsyncClient, OutcomeUnknown, Unavailable
numbers, confirmed = itertools.count(), []
async def send(client):
    while not select.select([sys.stdin], [], [], 0)[0]:
        with contextlib.suppress(OutcomeUnknown, Unavailable):  # two of three nodes have no majority during a restart
            await client.queue("jobs").enqueue(number := next(numbers))
            confirmed.append(number)
            if len(confirmed) == 1:
                print("started", flush=True)
async def main():
    async with AsyncClient(sys.argv[1].split(",")) as client:
        await asyncio.gather(*[send(client) for _ in range(8)])
asyncio.run(main())
print(json.dumps(confirmed))
"""
#: Enqueues 0 to 29, and acks the first ten.
FILL = """
import sys
from raftq import Client
with Client(sys.argv[1].split(",")) as client:
    for number in range(30):
        client.queue("jobs").enqueue(number)
    client.ack("jobs", [message.receipt for message in client.lease("jobs", max=10)])
"""


def printed_commands(page: str, heading: str) -> list[str]:
    section = (ROOT / "docs" / page).read_text().partition(f"## {heading}")[2].partition("\n#")[0]
    return re.findall(r"^ *((?:until )?raftq .+)", section, re.MULTILINE)


def drain(nodes: Nodes) -> list:
    bodies = []
    with Client(list(nodes.urls.values())) as client:
        while leased := client.lease("jobs", max=1000, lease_seconds=3600):
            bodies += [message.body for message in leased]
    return bodies


def fill(installation: Installation, nodes: Nodes) -> None:
    with installation.start(FILL, ",".join(nodes.urls.values())) as program:
        program.communicate()
    assert program.returncode == 0


def restart(nodes: Nodes, node: str, installation: Installation) -> None:
    nodes.stop(node)
    nodes.start(node, installation)
    nodes.wait_until_ready()


def test_the_upgrade_of_the_manual_works_as_printed(old: Installation, nodes: Nodes, tmp_path: Path) -> None:
    new, everyone = Installation(ROOT, tmp_path / "new"), ",".join(nodes.urls.values())
    backup, show, _deploy = printed_commands("operating/operations.md", "Rolling upgrade and restart")
    [wait] = printed_commands("operating/by-hand.md", "Restart the nodes one at a time")
    with old.start(LOAD, everyone) as load, new.start(ONE_AT_A_TIME, everyone) as worker:
        assert worker.stdout.readline() == b"started\n"
        assert re.search(r"n\d leads", new.run(f"{backup} && {show}", everyone))
        remaining = list(NODES)
        while remaining:
            leader = nodes.leader()
            node = min(remaining, key=lambda one: one == leader)
            remaining.remove(node)
            new.run(wait.replace("n2", node), everyone)
            nodes.stop(node)
            is_first = len(remaining) == len(NODES) - 1
            if is_first:
                leader = nodes.leader()
                nodes.wait_until_missed(node, leader)
                assert "must work" in new.run(f"raftq cluster can-restart {leader}", everyone, Exit.NEEDED)
            nodes.start(node, new)
            nodes.wait_until_ready()
            if is_first:  # the versions are mixed, and the commands reach only the upgraded node
                nodes.leader()
                for installation in (old, new):
                    installation.run(f"{show} && {backup}", nodes.urls[node])
        count, ack_count = int(load.communicate()[0]), int(worker.communicate()[0])
    versions = {node["version"] for node in json.loads(new.run("raftq cluster --json", everyone))["nodes"]}
    assert len(versions) == 1
    assert not versions & RELEASES.keys()
    with Client(list(nodes.urls.values())) as client:
        assert client.stats("single")["totals"]["acked"] == ack_count
    assert count > 0
    assert drain(nodes) == [str(number).ljust(2_000 * (number % 2)) for number in range(count)]
    new.run("raftq cluster verify", everyone)
    assert nodes.alarms() == []


@pytest.mark.parametrize("old", STOPPED_UPGRADES, indirect=True)
def test_an_older_release_upgrades_with_all_nodes_stopped(old: Installation, nodes: Nodes, tmp_path: Path) -> None:
    new = Installation(ROOT, tmp_path / "new")
    fill(old, nodes)
    for node in NODES:
        nodes.stop(node)

    for node in NODES:
        nodes.start(node, new)
    nodes.wait_until_ready()

    nodes.wait_for_machine_version(VERSION_MAX)
    assert drain(nodes) == list(range(10, 30))
    new.run("raftq cluster verify", ",".join(nodes.urls.values()))
    assert nodes.alarms() == []


@pytest.mark.extended
def test_a_node_can_go_back_until_the_last_one_is_upgraded(old: Installation, nodes: Nodes, tmp_path: Path) -> None:
    new = Installation(ROOT, tmp_path / "new")
    for node in ("n1", "n2"):
        restart(nodes, node, new)
    new.run("raftq cluster transfer n1", nodes.urls["n1"])
    fill(new, nodes)
    nodes.wait_for_machine_version(VERSION_MIN)

    restart(nodes, "n2", old)
    for node in ("n2", "n3"):
        restart(nodes, node, new)

    nodes.wait_for_machine_version(VERSION_MAX)
    assert drain(nodes) == list(range(10, 30))
    assert nodes.alarms() == []


@pytest.mark.extended
def test_a_cluster_with_an_absent_member_upgrades_node_by_node(old: Installation, tmp_path: Path) -> None:
    new = Installation(ROOT, tmp_path / "new")
    with closing(Nodes(tmp_path)) as nodes:
        for node in ("n1", "n2"):
            nodes.start(node, old)
        nodes.wait_until_ready()

        # Under load, the first upgraded node always lags a little behind the leader from which it must take over.
        with old.start(BUSY, ",".join(nodes.urls.values())) as load:
            assert load.stdout.readline() == b"started\n"
            leader = nodes.leader()
            for node in sorted(("n1", "n2"), key=lambda node: node == leader):
                restart(nodes, node, new)
                nodes.wait_for_machine_version(VERSION_MIN, node)
            confirmed = json.loads(load.communicate()[0])

        # The member can still start with the previous release.
        nodes.start("n3", old)
        nodes.wait_until_ready()
        restart(nodes, "n3", new)

        nodes.wait_for_machine_version(VERSION_MAX)
        bodies = drain(nodes)
        assert len(bodies) == len(set(bodies))
        assert set(bodies) >= set(confirmed)
        assert nodes.alarms() == []


@pytest.mark.extended
@pytest.mark.parametrize("old", [OLDER[0], OLDER[-1]], indirect=True)
def test_a_new_node_among_older_ones_is_refused_and_the_previous_release_opens_its_folder(
    old: Installation, nodes: Nodes, tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    nodes.stop("n1")
    nodes.start("n1", Installation(ROOT, tmp_path / "new"))
    for node in NODES:
        wait_until(lambda node=node: "too old to run beside" in nodes.log(node), 120, f"{node} to log the refusal")

    assert not ask("GET", f"{nodes.urls['n1']}/v1/cluster").json()["ready"]
    fill(old, nodes)

    if request.node.callspec.params["old"] == OLDER[-1]:
        restart(nodes, "n1", install(NEWEST, tmp_path))
    else:  # the previous release refuses these nodes too
        previous = install(NEWEST, tmp_path)
        for node in NODES:
            nodes.stop(node)
        for node in NODES:
            nodes.start(node, previous)
        nodes.wait_until_ready()
    assert drain(nodes) == list(range(10, 30))
