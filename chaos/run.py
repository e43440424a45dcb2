"""Executes one chaos run: starts a cluster, runs clients and nemeses against it, and records the history.

The seed determines what clients do, and which faults hit which nodes for how long. Real timing varies, so the same seed
gives a similar run, not an identical one. `history.Phase` lists the phases.
"""

import asyncio
import itertools
import math
import random
import re
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from functools import partial
from pathlib import Path
from typing import Any, Final

import msgspec

import raftq
from raftq.chaos.alarms import find_alarms
from raftq.chaos.checkers import get_workload, ledgers, standby, transfers
from raftq.chaos.checkers.workload import Op, OpResult, Script
from raftq.chaos.clients import SHORT_TIMEOUTS, Client, drain_queue
from raftq.chaos.clusters import faketime
from raftq.chaos.clusters.cluster import Cluster, NodeExit, Unsupported
from raftq.chaos.clusters.local import LocalCluster
from raftq.chaos.clusters.packets.cluster import PacketCluster
from raftq.chaos.clusters.remote import RemoteCluster
from raftq.chaos.history import Fault, Phase, Run, Writer
from raftq.chaos.history import Final as LastLine
from raftq.chaos.ledger_deployment import LedgerDeployment
from raftq.chaos.nemeses import NEMESES
from raftq.chaos.nemeses.nemesis import Nemesis, NemesisContext, Restarter, Target
from raftq.chaos.plan import Plan, check_names, check_supported, parse_nemeses, wanted_capabilities
from raftq.chaos.probes import Probes
from raftq.chaos.programs import Programs
from raftq.chaos.standby_drill import StandbyDrill
from raftq.chaos.transfers import Transfers
from raftq.client.connection.request_retries import Patience
from raftq.client.errors import NotApplied, OutcomeUnknown
from raftq.common import defects

#: How long clients keep running after all faults are healed.
HEALED_SECONDS: Final = 3.0
READY_SECONDS: Final = 60.0
DRAIN_SECONDS: Final = 120.0
SAMPLE_SECONDS: Final = 0.5
#: Shortest and longest pause between two faults of one nemesis.
PAUSE_SECONDS: Final = (0.5, 2.5)

_LONG_TIMEOUTS = Patience(timeout_seconds=30.0, attempt_seconds=3.0, look_seconds=0.5)
_DEFECT = re.compile(rb"Traceback|please report it|should not have happened|never retrieved|never awaited")
# Matches what a node logs during a shutdown: from "stopping" to "stopped", or to the next start or the end of the log
# if the node was killed meanwhile.
_STOP = re.compile(rb"event=stopping.*?(event=stopped|event=started|\Z)", re.DOTALL)
_LINES_MAX = 20


async def run(plan: Plan, folder: Path, log: Callable[[str], None]) -> Path:
    """Run the plan in the existing `folder`, and return the path of the history. Raises Unsupported and ValueError."""
    check_names(plan)
    cluster = _cluster(plan, folder)
    with defects.collect() as take_defects:
        try:
            check_supported(plan, cluster)
            await cluster.set_up()
            path = folder / "history.jsonl"
            with closing(Writer(path)) as history:
                await Runner(plan, cluster, folder, history, log, take_defects).run()
            return path
        finally:
            await cluster.close()


def _cluster(plan: Plan, folder: Path) -> Cluster:
    """Create the kind of cluster that the plan names. Raises Unsupported."""
    if plan.cluster == "remote":
        return RemoteCluster(folder, plan.urls, plan.commands)
    with_clocks = "clocks" in wanted_capabilities(plan) and not faketime.why_unavailable()
    if plan.cluster == "local":
        with_defects = "defects" in wanted_capabilities(plan)
        create = LocalCluster if plan.network is None else partial(PacketCluster, layout=plan.network)
        return create(
            folder,
            plan.nodes,
            with_clocks=with_clocks,
            with_defects=with_defects,
            with_standby=plan.workload == standby.NAME,
            older=plan.upgrade_from,
        )
    from raftq.chaos.clusters.docker import DockerCluster  # imported late: it needs the docker library

    return DockerCluster(folder, plan.nodes, with_clocks=with_clocks, older=plan.upgrade_from)


class Runner:
    """Drives a chaos run through its phases: setup, faults, healing, drain, and final comparison."""

    def __init__(
        self,
        plan: Plan,
        cluster: Cluster,
        folder: Path,
        history: Writer,
        log: Callable[[str], None],
        take_defects: Callable[[], list[str]] = list,
    ) -> None:
        """folder: contains the files that clients copy. take_defects: see `defects.collect`."""
        self._take_defects = take_defects
        self.plan = plan
        self._cluster = cluster
        self._folder = folder
        self._history = history
        self._log = log
        self._workload = get_workload(plan.workload, plan.messages)
        #: Number of messages that clients have enqueued successfully so far. Each line of a copied file counts as one.
        self._enqueued = 0
        self._probes = Probes(cluster)
        #: All nodes of the run. After a recovery, `cluster.nodes` lacks the lost ones.
        self._all_nodes = [*cluster.nodes, *cluster.standbys]
        self._drill: StandbyDrill | None = None
        if isinstance(cluster, LocalCluster) and cluster.standbys:
            self._drill = StandbyDrill(cluster, self._probes, history, log)
        self._operations = itertools.count(1)
        self._faults = itertools.count(1)
        #: Name of a nemesis -> number of faults that it has injected.
        self._injected: Counter[str] = Counter()
        self._restarter = Restarter(cluster, self._on_exit)
        self._data_loss_lock = asyncio.Lock()
        self._unrecovered = asyncio.Event()
        self._is_stopping = False
        self._errors: list[str] = []
        self._expected_exit_codes = {code for _, nemesis, _ in parse_nemeses(plan) for code in nemesis.exits}
        self._expected_alarms = {alarm for _, nemesis, _ in parse_nemeses(plan) for alarm in nemesis.alarms}

    async def run(self) -> None:
        """Run all phases on a cluster that is already started, and leave it running."""
        await self._wait_for_leader()
        self._history.write(self._first_line())
        setup = self._client("setup", _LONG_TIMEOUTS)
        drain = self._client("drain", _LONG_TIMEOUTS)
        tasks = [asyncio.create_task(self._sample()), asyncio.create_task(self._restarter.run())]
        try:
            if self._drill is not None:
                await self._drill.add_standby()
            await self._define_queues(setup)
            await _invoke_all(setup, self._workload.first)
            self._enter_phase("faults")
            clients = [asyncio.create_task(self._run_client(name, script)) for name, script in self._scripts()]
            if self._workload.program_queues:
                create = Transfers if self.plan.workload == transfers.NAME else Programs
                programs = create(self._cluster, self._history, self._operations, lambda: self._is_stopping)
                clients.append(asyncio.create_task(programs.run(DRAIN_SECONDS)))
            tasks += clients
            if self.plan.workload == ledgers.NAME:
                deployment = self._ledger_deployment()
                clients.append(asyncio.create_task(deployment.run(DRAIN_SECONDS)))
                tasks.append(clients[-1])
                await deployment.is_deployed.wait()
            await self._run_nemeses()
            if not await self._heal():
                self._history.write(LastLine(errors=[*self._errors, *self._defects()]))
                return
            self._enter_phase("healed")
            if self._drill is not None:
                await self._drill.delay_links()  # healing has removed the delay
                await asyncio.sleep(HEALED_SECONDS)
                await self._drill.lose_site(next(self._faults))
            await asyncio.sleep(HEALED_SECONDS)
            self._is_stopping = True
            await asyncio.gather(*clients)
            self._enter_phase("drain")
            await _invoke_all(setup, self._workload.last)
            await self._drain(drain)
            if self._drill is not None:
                self._errors += await self._drill.return_old_site()
            self._enter_phase("end")
            await self._finish(drain)
            with suppress(NotApplied, OutcomeUnknown):  # if a queue remains, the next run on this cluster reports it
                of_programs = *self._workload.program_queues, *self._workload.unprepared_queues
                for queue in (*await self._drained_queues(setup), *of_programs):
                    await setup.client.delete_queue(queue)
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
            await asyncio.gather(setup.close(), drain.close(), self._probes.close())

    def _first_line(self) -> Run:
        plan = self.plan
        return Run(
            workload=plan.workload,
            nemeses=list(plan.nemeses),
            cluster=plan.cluster,
            seconds=plan.seconds,
            seed=plan.seed,
            command=plan.command,
            raftq=raftq.__version__,
            started_at_ms=int(time.time() * 1000),
            nodes=self._all_nodes,
            queues={queue: dict(settings) for queue, settings in self._workload.queues.items()},
        )

    def _enter_phase(self, name: Any) -> None:
        self._log(name)
        self._history.write(Phase(name=name))

    async def _define_queues(self, setup: Client) -> None:
        """Create the workload's queues.

        Raises Unsupported if one already exists, since someone may need its messages.
        """
        queues = {**self._workload.queues, **{queue: {} for queue in self._workload.program_queues}}
        names = {*queues, *self._workload.implicit_queues, *self._workload.unprepared_queues}
        if existing := names & await _queue_names(setup):
            raise Unsupported(f"the cluster has a queue {min(existing)}: delete it, or use another cluster")
        for queue, settings in queues.items():
            await setup.client.define_queue(queue, settings)

    # Clients

    def _client(self, name: str, patience: Patience = SHORT_TIMEOUTS) -> Client:
        return Client(
            name,
            self._cluster,
            self._history,
            self._operations,
            folder=self._folder,
            patience=patience,
            to_followers=self.plan.clients == "followers",
        )

    def _ledger_deployment(self) -> LedgerDeployment:
        async def kill_leader() -> None:
            if self._cluster.why_unsupported("kill") is None:
                await self._inject_fault("failover", NEMESES["kill"], "leader", random.Random(self.plan.seed), 1.0)

        shared = self._cluster, self._history, self._operations
        return LedgerDeployment(*shared, lambda: self._is_stopping, seed=self.plan.seed, kill_leader=kill_leader)

    def _scripts(self) -> Iterator[tuple[str, Script]]:
        for prefix, (count, script) in self._workload.clients.items():
            for number in range(count):
                yield f"{prefix}{number}", script

    async def _run_client(self, name: str, script: Script) -> None:
        client = self._client(name)
        steps = script(name, random.Random(f"{self.plan.seed}/{name}"))
        try:
            step = next(steps)
            while not self._is_stopping:
                if isinstance(step, Op):
                    response = await client.invoke(step)
                    self._enqueued += _message_count(step) if response.outcome == "ok" else 0
                else:
                    await asyncio.sleep(step.seconds)
                    response = OpResult("ok")
                step = steps.send(response)
        except StopIteration:
            pass  # the script has finished
        finally:
            await client.close()

    # Faults

    async def _run_nemeses(self) -> None:
        rngs = {name: random.Random(f"{self.plan.seed}/{name}") for name, _, _ in parse_nemeses(self.plan)}
        while True:
            end = time.monotonic() + self.plan.seconds
            nemeses = [
                self._run_nemesis(end, rngs[name], name, nemesis, target)
                for name, nemesis, target in parse_nemeses(self.plan)
            ]
            await asyncio.gather(self._wait(self.plan.seconds), *nemeses)
            if self._enqueued >= self.plan.messages or self._unrecovered.is_set():
                return
            # On a slow machine, clients may make no progress during faults, so let the cluster recover before the next
            # round.
            with suppress(TimeoutError):
                await self._wait_for_leader()

    async def _wait(self, seconds: float) -> None:
        """Sleep for `seconds`, or until the cluster fails to recover from a fault."""
        with suppress(TimeoutError):
            await asyncio.wait_for(self._unrecovered.wait(), seconds)

    async def _run_nemesis(
        self, end: float, rng: random.Random, name: str, nemesis: Nemesis, target: Target | None
    ) -> None:
        """Inject faults repeatedly until the monotonic time `end`, or as often as `nemesis.times` says.

        Stop early if the cluster has failed to recover from a fault, because one more fault would then exceed the
        number of failures that the cluster tolerates.
        """
        await asyncio.sleep(rng.uniform(*PAUSE_SECONDS))
        while not self._unrecovered.is_set():
            left = end - time.monotonic() if nemesis.times is None else math.inf
            if left <= nemesis.seconds[0] or self._injected[name] == nemesis.times:
                return
            await self._inject_fault(name, nemesis, target, rng, min(rng.uniform(*nemesis.seconds), left))
            await asyncio.sleep(rng.uniform(*PAUSE_SECONDS))

    async def _inject_fault(
        self, name: str, nemesis: Nemesis, target: Target | None, rng: random.Random, seconds: float
    ) -> None:
        begun: list[Fault] = []

        def record_fault(what: str, nodes: list[str]) -> None:
            self._log(f"  {name}: {what} ({', '.join(nodes)})")
            fault = Fault(id=next(self._faults), nemesis=name, what=what, nodes=nodes, phase="begin")
            begun.append(self._history.write(fault))

        context = NemesisContext(
            self._cluster,
            self._probes,
            self._restarter,
            rng,
            record_fault,
            self._errors.append,
            target,
            self._data_loss_lock,
            self._client,
            self._injected[name],
        )
        self._injected[name] += 1
        try:
            async with nemesis.inject(context):
                await asyncio.sleep(seconds)
        except TimeoutError as error:
            what = begun[-1].what if begun else "it"
            self._errors.append(f"{name}: the cluster did not recover from {what}: {error}")
            self._log(f"  {self._errors[-1]}")
            self._unrecovered.set()
        finally:
            for fault in begun:
                self._history.write(msgspec.structs.replace(fault, phase="end"))

    async def _heal(self) -> bool:
        """Undo all faults, and upgrade the nodes that still run the older version.

        Return whether the cluster works again.
        """
        await self._cluster.heal()
        for node in self._cluster.nodes:
            await self._cluster.resume(node)
            await self._cluster.start(node)
        try:
            await self._wait_for_leader()
            while self._cluster.old_version_nodes:  # nodes that the upgrade nemesis did not reach
                await self._inject_fault("upgrade", NEMESES["upgrade"], None, random.Random(self.plan.seed), 0.0)
                await self._wait_for_leader()
        except TimeoutError:
            self._errors.append(f"the nodes agree on no leader {READY_SECONDS:.0f} s after the last fault")
            return False
        return True

    async def _wait_for_leader(self) -> None:
        """Wait until every node reports the same leader. Raises TimeoutError."""
        async with asyncio.timeout(READY_SECONDS):
            while True:
                views = [await self._probes.describe(node) for node in self._cluster.nodes]
                leaders = {view["leader"] if view else None for view in views}
                if len(leaders) == 1 and None not in leaders:
                    return
                await asyncio.sleep(0.1)

    def _on_exit(self, node_exit: NodeExit) -> None:
        text = f"{node_exit.node} ended with {node_exit.code}: {node_exit.last_line}"
        self._log(f"  {text}")
        if node_exit.code not in self._expected_exit_codes:
            self._errors.append(text)

    async def _sample(self) -> None:
        while True:
            for sample in await asyncio.gather(*map(self._probes.sample, self._all_nodes)):
                self._history.write(sample)
            await asyncio.sleep(SAMPLE_SECONDS)

    # Draining the queues and comparing the nodes

    async def _drained_queues(self, client: Client) -> list[str]:
        """Return the workload's queues, and those of its implicit ones that the cluster has created."""
        implicit = self._workload.implicit_queues
        existing = await _queue_names(client) if implicit else set()
        return [*self._workload.queues, *(queue for queue in implicit if queue in existing)]

    async def _drain(self, client: Client) -> None:
        """Lease and ack all messages until the queues are empty, for at most DRAIN_SECONDS."""
        with suppress(TimeoutError):
            async with asyncio.timeout(DRAIN_SECONDS):
                # all queues must be empty twice in a row, since a message may move to another queue between two checks
                seen_empty = 0
                while seen_empty < 2:
                    found = [
                        await drain_queue(client, queue, by_redrive=queue in self._workload.redriven_queues)
                        for queue in await self._drained_queues(client)
                    ]
                    seen_empty = 0 if any(found) else seen_empty + 1

    async def _finish(self, client: Client) -> None:
        digests = await self._probes.digests()
        replicas = {node: await self._probes.counts(node) or {} for node in self._cluster.nodes}
        stats = {queue: await client.client.stats(queue) for queue in await self._drained_queues(client)}
        errors = [*self._errors, *self._defects()]
        self._history.write(LastLine(digests=digests, replicas=replicas, stats=stats, errors=errors))

    def _defects(self) -> Iterator[str]:
        """Yield the first defects and unexpected alarms in each node's log, and the defects of the programs."""
        yield from self._take_defects()[:_LINES_MAX]
        for node in self._all_nodes:
            log = self._cluster.log(node).read_bytes()
            for line in find_defects(log, older=self.plan.upgrade_from is not None):
                yield f"{node}: {line.decode(errors='replace')}"
            for alarm in find_alarms(log, self._expected_alarms):
                yield f"{node}: {alarm}"


def find_defects(log: bytes, *, older: bool = False) -> list[bytes]:
    """Return the first log lines that report a defect. older: ignore what the node logged while shutting down, since an
    older version may have shutdown bugs that are fixed now.
    """
    if older:
        log = _STOP.sub(b"", log)
    return list(itertools.islice(filter(_DEFECT.search, log.splitlines()), _LINES_MAX))


async def _queue_names(client: Client) -> set[str]:
    return {queue["name"] for queue in await client.client.queues()}


def _message_count(op: Op) -> int:
    return int(op.given["lines"]) if op.op == "write_file" else len(op.given.get("messages", ()))


async def _invoke_all(client: Client, ops: tuple[Op, ...]) -> None:
    for op in ops:
        response = await client.invoke(op)
        assert response.outcome == "ok", f"{op.op} of {op.queue}: {response.outcome}"
