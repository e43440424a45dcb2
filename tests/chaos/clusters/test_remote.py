"""Faults on other machines, caused by commands. Here the commands act on local processes, or only say what they do."""

import asyncio
import sys
from pathlib import Path

import msgspec
import pytest

from raftq.chaos import history
from raftq.chaos.checkers import check
from raftq.chaos.clusters.cluster import Unsupported
from raftq.chaos.clusters.remote import RemoteCluster
from raftq.chaos.plan import Plan
from raftq.chaos.run import run
from raftq.client.client import AsyncClient
from raftq.common.free_ports import free_port_range
from raftq.common.node_process import RAFTQ
from raftq.node.local.local_cluster import PEER_PORT_OFFSET
from tests.cluster.up import READY, Up

pytestmark = pytest.mark.sweep

NODES = ("n1", "n2", "n3")
NAMES = ("kill", "stop", "start", "pause", "resume", "cut", "reconnect")


def remote(folder: Path, **commands: str) -> RemoteCluster:
    """Return a cluster whose commands write what they do to the file `did`."""
    says = {name: f"echo {name} {{node}} {{host}} {{from}} >> {folder / 'did'}" for name in NAMES}
    return RemoteCluster(folder, {node: f"https://{node}.test:7701" for node in NODES}, says | commands)


def did(folder: Path) -> list[str]:
    return (folder / "did").read_text().replace(" {from}", "").splitlines()


async def test_commands_name_the_node_its_host_and_the_other_host_of_a_link(tmp_path: Path) -> None:
    cluster = remote(tmp_path)
    await cluster.kill("n1")
    await cluster.cut([("n2", "n3")])
    await cluster.heal()
    assert did(tmp_path) == ["kill n1 n1.test", "cut n3 n3.test n2.test", "reconnect n3 n3.test n2.test"]


async def test_a_fault_that_is_there_is_not_caused_again(tmp_path: Path) -> None:
    cluster = remote(tmp_path)
    for _ in range(2):
        await cluster.pause("n1")
    for _ in range(2):
        await cluster.kill("n1")
    await cluster.pause("n1")
    assert not cluster.is_up("n1")
    await cluster.resume("n1")
    for _ in range(2):
        await cluster.start("n1")
    assert cluster.is_up("n1")
    assert [line.split()[0] for line in did(tmp_path)] == ["pause", "kill", "start"]


async def test_the_cluster_is_left_without_faults(tmp_path: Path) -> None:
    """Also without one whose command was running when the run was broken off."""
    begun = tmp_path / "begun"
    cluster = remote(tmp_path, kill=f"touch {begun}; sleep 0.3; echo kill {{node}} >> {tmp_path / 'did'}")
    await cluster.pause("n1")
    await cluster.cut([("n1", "n2"), ("n2", "n1")])
    killing = asyncio.create_task(cluster.kill("n3"))
    while not begun.exists():
        await asyncio.sleep(0.01)
    killing.cancel()
    await cluster.close()
    await cluster.kill("n2")
    lines = did(tmp_path)
    assert lines.index("kill n3") < lines.index("start n3 n3.test")
    assert sorted(line.split()[0] for line in lines) == [
        "cut",
        "cut",
        "kill",
        "pause",
        "reconnect",
        "reconnect",
        "resume",
        "start",
    ]


async def test_a_command_that_fails_ends_the_run_and_the_other_faults(tmp_path: Path) -> None:
    cluster = remote(tmp_path, resume="echo no such host; exit 3")
    await cluster.pause("n1")
    await cluster.kill("n2")
    with pytest.raises(Unsupported, match=r"--resume ended with 3: .*: no such host"):
        await cluster.close()
    assert "start n2 n2.test" in did(tmp_path)


def test_a_fault_without_its_commands_is_refused(tmp_path: Path) -> None:
    cluster = RemoteCluster(tmp_path, {"n1": "http://n1.test:7701"}, {"kill": "true"})
    assert cluster.why_unsupported("kill") == "add --start"
    assert cluster.why_unsupported("links") == "add --cut and --reconnect"
    assert cluster.why_unsupported("disks") == "no option has a command for that"


@pytest.mark.extended
async def test_a_running_cluster_is_killed_and_paused_by_commands(tmp_path: Path) -> None:
    data = tmp_path / "data"
    up = await asyncio.to_thread(Up, data, f"--port={free_port_range(3, PEER_PORT_OFFSET)}")
    try:
        await asyncio.to_thread(up.wait_for, READY)
        raftq = " ".join(RAFTQ)
        process = (
            f"$({sys.executable} -c 'from pathlib import Path; from raftq.node.local.cluster_file import ClusterFile; "
        )
        process += f'print(*[n.pid for n in ClusterFile(Path("{data}")).read().nodes if n.id == "{{node}}"])\')'
        commands = {
            "kill": f"{raftq} kill {{node}} --data {data}",
            "start": f"{raftq} start {{node}} --data {data}",
            "pause": f"kill -STOP {process}",
            "resume": f"kill -CONT {process}",
        }
        urls = {node.id: node.api_url for node in up.nodes()}
        plan = Plan(
            workload="groups",
            nemeses=("kill", "pause"),
            cluster="remote",
            seconds=6,
            seed=7,
            urls=urls,
            commands=commands,
        )
        folder = tmp_path / "run"
        folder.mkdir()
        path = await run(plan, folder, print)
        assert {line.nemesis for line in history.read(path) if isinstance(line, history.Fault)} == {"kill", "pause"}
        broken = {name for name, verdict in check(path).verdicts.items() if verdict.outcome != "valid"}
        assert broken <= {"availability"}  # a busy machine may be slow

        async with AsyncClient(list(urls.values())) as client:
            assert await client.queues() == []
            await client.define_queue("ordered")
        partly = msgspec.structs.replace(plan, urls={"n1": urls["n1"]})
        for other, why in (plan, "has a queue ordered: delete it"), (partly, "give the URL of each with --node"):
            with pytest.raises(Unsupported, match=why):
                await run(other, folder, print)
    finally:
        await asyncio.to_thread(up.interrupt)
        assert up.process.stdout is not None
        up.process.stdout.close()
