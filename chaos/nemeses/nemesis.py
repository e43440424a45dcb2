"""The interface of a nemesis, which injects one kind of fault: its context, and how it chooses target nodes."""

import asyncio
import random
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager, contextmanager, suppress
from typing import Any, Final, Literal

import msgspec

from raftq.chaos.alarms import Alarm
from raftq.chaos.clients import Client
from raftq.chaos.clusters.cluster import Capability, Cluster, NodeExit
from raftq.chaos.probes import Probes
from raftq.client.connection.request_retries import Patience

Target = Literal["one", "leader", "minority", "majority", "all"]
TARGETS: Final[tuple[Target, ...]] = ("one", "leader", "minority", "majority", "all")
#: Delay before a node that exited is restarted.
RESTART_SECONDS: Final = 1.0


class Restarter:
    """Restarts nodes that exited on their own, like a service manager, except nodes that a nemesis has reserved."""

    def __init__(self, cluster: Cluster, on_exit: Callable[[NodeExit], None]) -> None:
        """on_exit: called for each unreserved node that exited on its own, and for each node that was stopped and
        exited with a code other than 0.
        """
        self._cluster = cluster
        self.on_exit = on_exit
        self._reserved: dict[str, asyncio.Future[NodeExit]] = {}

    @contextmanager
    def reserve(self, node: str) -> Iterator[asyncio.Future[NodeExit]]:
        """Reserve the node until the `with` block exits: no other nemesis targets it, and it is not restarted.

        Yield a future that resolves if the node exits on its own.
        """
        assert node not in self._reserved, f"{node} is reserved already"
        self._reserved[node] = asyncio.get_running_loop().create_future()
        try:
            yield self._reserved[node]
        finally:
            del self._reserved[node]

    def is_reserved(self, node: str) -> bool:
        return node in self._reserved

    async def start(self, node: str) -> None:
        """Start the node unless it is reserved."""
        if not self.is_reserved(node):
            await self._cluster.start(node)

    async def run(self) -> None:
        """Poll for nodes that exited and restart them, until cancelled."""
        while True:
            for node_exit in await self._cluster.poll_exits():
                reserved = self._reserved.get(node_exit.node)
                if reserved is None:
                    self.on_exit(node_exit)
                    await asyncio.sleep(RESTART_SECONDS)
                    await self.start(node_exit.node)
                elif not reserved.done():
                    reserved.set_result(node_exit)
            await asyncio.sleep(0.1)


class NemesisContext(msgspec.Struct):
    cluster: Cluster
    probes: Probes
    restarter: Restarter
    rng: random.Random
    #: Records a fault in the history. Call it just before the fault begins, with a description and the affected nodes.
    record_fault: Callable[[str, list[str]], None]
    #: Reports that a node misbehaved, which fails the run.
    report_error: Callable[[str], None]
    #: Which nodes to target. None: choose at random for each fault.
    target: Target | None
    #: Lock held by nemeses that destroy a node's data or change the membership.
    data_loss_lock: asyncio.Lock
    #: Returns a client with the given name, whose operations the history records.
    new_client: Callable[[str, Patience], Client]
    #: Number of faults that this nemesis has injected before in this run.
    number: int = 0

    async def leader(self) -> str:
        """Return the leader, or a random unreserved node if there is no leader or it is reserved."""
        leader = await self.probes.leader()
        return leader if leader and not self.restarter.is_reserved(leader) else self.rng.choice(self.unreserved_nodes())

    def unreserved_nodes(self) -> list[str]:
        """Return the nodes that no nemesis has reserved."""
        return [node for node in self.cluster.nodes if not self.restarter.is_reserved(node)]

    async def choose_targets(self, *choices: Target) -> tuple[str, list[str]]:
        """Choose the nodes that a fault hits. Return (a description such as "the leader", the nodes' names).

        The kind of target is `self.target` if the user set one, as in `kill:leader`. Otherwise it is picked at random
        from `choices`.
        """
        word: str = self.target or self.rng.choice(choices or TARGETS)
        free = self.unreserved_nodes()
        count = len(self.cluster.nodes)
        nodes = self.rng.sample(free, len(free))
        if word == "leader":
            return "the leader", [await self.leader()]
        if word == "one":
            return nodes[0], nodes[:1]
        size = {"minority": (count - 1) // 2, "majority": count // 2 + 1, "all": count}[word]
        return "all nodes" if word == "all" else f"a {word}", sorted(nodes[:size])


@asynccontextmanager
async def flapping(toggle: Callable[[bool], Awaitable[None]], seconds: Callable[[], float]) -> AsyncIterator[None]:
    """Toggle a fault on and off until the `with` block exits.

    A call of `toggle` is never cancelled, because it could otherwise take effect after all faults were healed.
    """
    over = asyncio.Event()

    async def go_on() -> None:
        on = False
        while on or not over.is_set():
            on = not on
            await toggle(on)
            with suppress(TimeoutError):
                await asyncio.wait_for(over.wait(), seconds())

    task = asyncio.create_task(go_on())
    try:
        yield
    finally:
        over.set()
        await task


#: Returns a context manager that injects a fault on entry and undoes it on exit.
InjectFault = Callable[[NemesisContext], AbstractAsyncContextManager[None]]


class Nemesis(msgspec.Struct, frozen=True, kw_only=True):
    summary: str
    inject: InjectFault
    #: Shortest and longest duration of one fault.
    seconds: tuple[float, float] = (1.0, 5.0)
    #: The exact number of faults in a run, which is extended if necessary. None: as many as fit into the run.
    times: int | None = None
    needs: tuple[Capability, ...] = ()
    #: Capabilities that the nemesis uses if the cluster has them, but does not require.
    uses: tuple[Capability, ...] = ()
    #: Minimum size of the cluster.
    nodes: int = 1
    #: Exit codes with which nodes are expected to exit during this fault.
    exits: tuple[int, ...] = ()
    #: Alarms that nodes may raise because of this fault. Any other alarm fails the run.
    alarms: tuple[Alarm, ...] = ()


def nemesis(summary: str, **options: Any) -> Callable[[Callable[[NemesisContext], AsyncIterator[None]]], Nemesis]:
    """Decorator that makes a `Nemesis` from an async generator, which injects the fault before its `yield` and undoes
    it afterwards. options: further fields of `Nemesis`.
    """
    return lambda generator: Nemesis(summary=summary, inject=asynccontextmanager(generator), **options)
