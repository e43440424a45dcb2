"""The manual's upgrade works as printed, from every release, under load, with old and new clients.

The releases come from the history of the repository, so a clone without it skips these tests.
`make test SUITE=upgrades` runs all of them; otherwise only those from 0.3.0 and from the newest release run.
"""

# ruff: noqa: F811 - imported fixtures

from __future__ import annotations

import json
import re
from pathlib import Path

import pytest
from packaging.version import Version

from raftq import Client
from raftq.node.exit_codes import Exit
from tests.released.upgrade_helpers import (  # noqa: F401 - fixtures
    NODES,
    RELEASES,
    ROOT,
    Installation,
    Nodes,
    nodes,
    old,
)

pytestmark = pytest.mark.slow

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
#: Acks each message of a queue with its next lease, until its input closes, and then twice more. Prints for each job
#: whether the nodes had refused the field `ack`.
ONE_AT_A_TIME = """
import json, select, sys
from raftq import Client
from raftq.client.connection import ack_with_lease
ack_with_lease.RETRY_FIELD_SECONDS = 0
refusals, record = [], ack_with_lease.AckFieldSupport.record_refusal
ack_with_lease.AckFieldSupport.record_refusal = lambda self: (refusals.append(1), record(self))
with Client(sys.argv[1].split(",")) as client:
    refused, receipts, left = [], [], 2
    while left:
        left -= bool(select.select([sys.stdin], [], [], 0.1)[0])
        client.queue("single").enqueue(len(refused))
        refusals.clear()
        messages = client.lease("single", lease_seconds=3600, ack=receipts)
        assert [message.body for message in messages] == [len(refused)]
        assert [result.status for result in messages.acked] == ["done"] * len(receipts)
        refused.append(bool(refusals))
        receipts = [messages[0].receipt]
        if len(refused) == 2:
            print("started", flush=True)
print(json.dumps(refused))
"""


def printed_commands(page: str, heading: str) -> list[str]:
    section = (ROOT / "docs" / page).read_text().partition(f"## {heading}")[2].partition("\n#")[0]
    return re.findall(r"^ *((?:until )?raftq .+)", section, re.MULTILINE)


def test_the_upgrade_of_the_manual_works_as_printed(old: Installation, nodes: Nodes, tmp_path: Path, request) -> None:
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
        count, refused = int(load.communicate()[0]), json.loads(worker.communicate()[0])
    lacks_ack_field = Version(request.node.callspec.params["old"]) < Version("0.8.0")
    assert (refused[1], refused[-1]) == (lacks_ack_field, False)
    versions = {node["version"] for node in json.loads(new.run("raftq cluster --json", everyone))["nodes"]}
    assert len(versions) == 1
    assert not versions & RELEASES.keys()
    bodies: list[str] = []
    with Client(list(nodes.urls.values())) as client:
        while leased := client.lease("jobs", max=1000, lease_seconds=3600):
            bodies += [message.body for message in leased]
        assert client.stats("single")["totals"]["acked"] == len(refused) - 1
    assert count > 0
    assert bodies == [str(number).ljust(2_000 * (number % 2)) for number in range(count)]
    new.run("raftq cluster verify", everyone)
    assert nodes.alarms() == []
