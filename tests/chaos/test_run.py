"""Short chaos runs on real processes."""

import asyncio
import itertools
import random
import re
import shutil
import signal
import sys
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import ExitStack, asynccontextmanager
from pathlib import Path

import msgspec
import pytest

import raftq
from raftq.chaos import history, run_matrix
from raftq.chaos.checkers import check
from raftq.chaos.clusters import local
from raftq.chaos.clusters.cluster import DirectedLinks, NodeExit, Unsupported
from raftq.chaos.clusters.local import LocalCluster
from raftq.chaos.nemeses import machines, network
from raftq.chaos.nemeses.nemesis import NemesisContext, Restarter
from raftq.chaos.nemeses.network import links_between
from raftq.chaos.plan import Plan
from raftq.chaos.probes import Probes
from raftq.chaos.run import find_defects, run

pytestmark = pytest.mark.extended


def planned(workload: str, *nemeses: str, seconds: float = 4.0) -> Plan:
    return Plan(workload=workload, nemeses=nemeses, cluster="local", seconds=seconds, seed=7)


async def ran(plan: Plan, folder: Path) -> list[history.AnyLine]:
    return list(history.read(await run(plan, folder, print)))


async def test_every_message_is_accounted_for_while_leaders_are_killed(tmp_path: Path) -> None:
    lines = await ran(planned("queue", "kill:leader"), tmp_path)
    assert [line.name for line in lines if isinstance(line, history.Phase)] == ["faults", "healed", "drain", "end"]
    faults = Counter(line.phase for line in lines if isinstance(line, history.Fault))
    assert faults["begin"] == faults["end"] > 0
    asked = {line.id: line for line in lines if isinstance(line, history.Invoke)}
    done = {line.id: line for line in lines if isinstance(line, history.Complete) and line.outcome == "ok"}
    enqueued = {
        message["key"]
        for number in done
        if asked[number].op == "enqueue"
        for message in asked[number].given["messages"]
    }
    leased = {
        message["key"]
        for number, line in done.items()
        if asked[number].op == "lease"
        for message in line.got["messages"]
    }
    assert enqueued
    assert enqueued <= leased
    assert any("with_lease" in asked[number].given for number in done)
    [last] = [line for line in lines if isinstance(line, history.Final)]  # a sample of the nodes may come after it
    assert last.errors == []
    assert len(set(last.digests["nodes"].values())) == 1
    assert all(counts["jobs"] == {"ready": 0, "leased": 0, "delayed": 0} for counts in last.replicas.values())


@pytest.mark.parametrize(
    "workload",
    [
        "dead-letters",
        "rejects",
        "files",
        "cancelled-batches",
        pytest.param("fail-fast-batches", marks=pytest.mark.extended),
    ],
)
async def test_nothing_is_lost_or_doubled_while_leaders_are_killed(tmp_path: Path, workload: str) -> None:
    plan = msgspec.structs.replace(planned(workload, "kill:leader"), messages=1_000)
    judgement = check(await run(plan, tmp_path, print))
    # A busy machine may be slow.
    broken = {name: verdict for name, verdict in judgement.verdicts.items() if verdict.outcome != "valid"}
    assert broken.keys() <= {"availability"}, broken


async def test_the_real_client_and_worker_lose_nothing_while_the_leader_is_frozen(tmp_path: Path) -> None:
    """The pauses depend on the machine's speed, so only `make chaos` judges them."""
    verdicts = check(await run(planned("programs", "pause:leader", seconds=6.0), tmp_path, print)).verdicts
    for name in ("jobs", "late-attempts", "messages", "logs"):
        assert verdicts[name].outcome == "valid", verdicts[name]


def test_a_run_of_the_matrix_is_made_once(tmp_path: Path) -> None:
    plan, page = planned("reads", "none", seconds=1.0), tmp_path / "page.md"
    judgement = run_matrix.run_or_load(plan, folder := tmp_path / "run")
    assert judgement.outcome == "valid"
    assert (folder / "report.html").exists()
    (folder / "history.jsonl").unlink()
    assert run_matrix.run_or_load(plan, folder) == judgement

    page.write_text(f"before {run_matrix.BEGIN} old {run_matrix.END} after")
    run_matrix.write_table(page, run_matrix.summary_table([judgement]))
    text = page.read_text()
    assert "| local | 1 | " in text
    assert "| local | reads | none | 7 |" in run_matrix.format_row(judgement)
    assert "old" not in text


def test_defects_of_an_older_version_while_it_stops_are_ignored() -> None:
    stop, start = [b"event=stopping", b"2 Traceback"], [b"3 Traceback", b"event=started", b"4 Traceback"]
    log = b"\n".join([b"event=started", b"1 Traceback", *stop, b"event=stopped", *start, *stop, *start, *stop])
    assert b"".join(line[:1] for line in find_defects(log)) == b"12342342"
    assert (
        b"".join(line[:1] for line in find_defects(log, older=True)) == b"1344"
    )  # of a stop that broke off no end is told


async def test_unsupported_faults_are_refused_before_the_cluster_starts(tmp_path: Path) -> None:
    with pytest.raises(Unsupported, match="5 nodes or more"):
        await run(planned("queue", "ring"), tmp_path, print)
    with pytest.raises(Unsupported, match="name the Python of an older installation with --upgrade-from"):
        await run(planned("queue", "upgrade"), tmp_path, print)
    with pytest.raises(Unsupported, match="nowhere/python runs no node of raftq"):
        LocalCluster(tmp_path, 3, older="nowhere/python")
    with pytest.raises(Unsupported, match="runs this very version"):
        LocalCluster(tmp_path, 3, older=sys.executable)
    assert not (tmp_path / "n1.log").exists()


def context_of(cluster: LocalCluster) -> tuple[NemesisContext, list[list[str]]]:
    """Return a context, and the list to which the nodes of each fault are added."""
    told = list[list[str]]()
    restarter = Restarter(cluster, lambda _: None)
    rng, lock = random.Random(7), asyncio.Lock()
    return NemesisContext(
        cluster,
        Probes(cluster),
        restarter,
        rng,
        record_fault=lambda _, nodes: told.append(nodes),
        report_error=lambda _: None,
        target=None,
        data_loss_lock=lock,
        new_client=lambda *_: pytest.fail("these faults use no queue"),
    ), told


@asynccontextmanager
async def struck(cluster: LocalCluster) -> AsyncIterator[tuple[NemesisContext, list[list[str]]]]:
    """Start the cluster, and yield a context."""
    context, told = context_of(cluster)
    try:
        await cluster.set_up()
        for node in cluster.nodes:
            await context.probes.wait_ready(node)
        yield context, told
    finally:
        await context.probes.close()
        await cluster.close()


async def test_a_rolling_restart_goes_on_past_a_node_that_is_cut_off(tmp_path: Path) -> None:
    """The restart must not wait for a node that is cut off: the cut may end only after the restart."""
    async with struck(cluster := LocalCluster(tmp_path, 3)) as (context, told):
        await cluster.cut(links_between(["n1"], ["n2", "n3"]))
        async with machines.rolling_restart.inject(context):
            assert told == [cluster.nodes]
            while await context.probes.leader() not in ("n2", "n3"):
                await asyncio.sleep(0.1)


async def test_a_rolling_restart_skips_a_node_that_another_fault_has_reserved(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(machines, "RESTART_WAIT_SECONDS", 60.0)
    async with struck(cluster := LocalCluster(tmp_path, 3)) as (context, _):
        with ExitStack() as others:
            context.record_fault = lambda *_: others.enter_context(context.restarter.reserve("n2"))
            async with machines.rolling_restart.inject(context):
                starts = {node: cluster.log(node).read_text().count("event=started") for node in cluster.nodes}
        assert starts == {"n1": 2, "n2": 1, "n3": 2}


async def test_a_node_that_does_not_stop_on_sigterm_is_reported(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A node that another fault kills meanwhile is not reported."""
    async with struck(cluster := LocalCluster(tmp_path, 1)) as (context, _):
        reported: list[NodeExit] = []
        context.restarter.on_exit = reported.append
        while True:
            stopping = asyncio.create_task(cluster.stop("n1"))
            await asyncio.sleep(0)  # it has begun
            if not stopping.done():  # on a busy machine, the node may exit before this test runs again
                break
            await cluster.start("n1")
        await cluster.kill("n1")
        assert await stopping is None
        await cluster.start("n1")
        await context.probes.wait_ready("n1")
        async with machines.rolling_restart.inject(context):
            assert not reported
        await context.probes.wait_ready("n1")
        monkeypatch.setattr(machines, "RESTART_WAIT_SECONDS", 60.0)
        monkeypatch.setattr(local, "_STOP_SECONDS", 0.0)
        while not reported:  # on a busy machine the node may not respond yet
            async with machines.rolling_restart.inject(context):
                pass
        assert [(ended.node, ended.code) for ended in reported] == [("n1", -signal.SIGKILL)]


def older_installation(folder: Path) -> tuple[str, Path]:
    """Return the interpreter of an installation with a copy of this version, and a file that records each of its
    starts."""
    package = Path(raftq.__file__).parent
    shutil.copytree(package, folder / "older" / "raftq", ignore=shutil.ignore_patterns("__pycache__"))
    python, starts = folder / "python", folder / "starts"
    path = f"PYTHONPATH={folder / 'older'}"
    python.write_text(f'#!/bin/sh\necho "$*" >> {starts}\n{path} exec {sys.executable} "$@"\n')
    python.chmod(0o755)
    return str(python), starts


async def test_no_node_is_left_in_the_older_version(tmp_path: Path) -> None:
    """Nodes that the nemesis did not upgrade are upgraded when the faults end."""
    older, _ = older_installation(tmp_path)
    lines = await ran(msgspec.structs.replace(planned("queue", "upgrade", seconds=1.0), upgrade_from=older), tmp_path)
    before = itertools.takewhile(lambda line: not (isinstance(line, history.Phase) and line.name == "healed"), lines)
    faults = [line for line in before if isinstance(line, history.Fault) and line.phase == "end"]
    assert sorted(node for fault in faults for node in fault.nodes) == ["n1", "n2", "n3"]


async def test_an_upgrade_takes_one_node_at_a_time_to_this_version(tmp_path: Path) -> None:
    older, starts = older_installation(tmp_path)

    def started() -> Counter[str]:
        """Return node -> starts in the older version."""
        return Counter(re.findall(r"--node-id=(\w+)", starts.read_text()))

    async with struck(cluster := LocalCluster(tmp_path, 3, older=older)) as (context, told):
        assert started() == {"n1": 1, "n2": 1, "n3": 1}
        async with machines.upgrade.inject(context):
            [first] = told[0]
            [second, third] = sorted(cluster.old_version_nodes)
        for node in (first, second):  # each comes back in the version that it had
            await cluster.kill(node)
            await cluster.start(node)
            await context.probes.wait_ready(node)
        assert started() == {first: 1, second: 2, third: 1}
        for _ in range(3):
            async with machines.upgrade.inject(context):
                await asyncio.gather(*map(context.probes.wait_ready, cluster.nodes))
        assert sorted(map(len, told)) == [1, 1, 1, 3]
        assert not cluster.old_version_nodes
        assert started() == {first: 1, second: 2, third: 1}


class SlowDisks(LocalCluster):
    """A cluster whose disks hang a moment after the request, and continue at once."""

    def __init__(self, folder: Path) -> None:
        super().__init__(folder, 3)
        self.hanging: Counter[str] = Counter()

    async def hang_disk(self, node: str, *, hangs: bool) -> None:
        seconds = 0.01 if hangs else 0
        asyncio.get_running_loop().call_later(seconds, self.hanging.update, {node: 1 if hangs else -self.hanging[node]})
        await asyncio.sleep(seconds)


async def test_no_disk_hangs_when_the_fault_is_over(tmp_path: Path) -> None:
    """A disk must not keep hanging when the fault ends while it is being applied."""
    cluster = SlowDisks(tmp_path)
    context, _ = context_of(cluster)
    for steps in range(20):
        async with machines.hang_disk.inject(context):
            for _ in range(steps):
                await asyncio.sleep(0)
        await asyncio.sleep(0.02)
        assert cluster.hanging.total() == 0
    await context.probes.close()


class SlowFilters(LocalCluster):
    """A cluster that reports cuts and their end a moment late, and only to a caller that still waits."""

    def __init__(self, folder: Path) -> None:
        super().__init__(folder, 3)
        self.cuts = 0
        self.mending = asyncio.Event()

    async def cut(self, ways: DirectedLinks) -> None:
        await asyncio.sleep(0)
        self.cuts += 1

    async def reconnect(self, ways: DirectedLinks) -> None:
        self.mending.set()
        await asyncio.sleep(0)
        self.cuts -= 1


async def test_nothing_is_cut_when_a_flapping_fault_is_over(tmp_path: Path) -> None:
    """A cut must end even if the fault ends while the link is being restored."""
    cluster = SlowFilters(tmp_path)
    context, _ = context_of(cluster)
    async with network.flap.inject(context):
        await cluster.mending.wait()
    assert cluster.cuts == 0
    await context.probes.close()
