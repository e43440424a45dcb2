"""The interface of a fault (nemesis): what it can use, and which nodes it strikes."""

from __future__ import annotations

import asyncio
import random
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager, contextmanager, suppress
from typing import Any, Final, Literal

import msgspec

from raftq.chaos.clusters.cluster import Capability, Cluster, NodeExit
from raftq.chaos.probes import Probes

Target = Literal["one", "leader", "minority", "majority", "all"]
TARGETS: Final[tuple[Target, ...]] = ("one", "leader", "minority", "majority", "all")
#: Time until a node is started again.
RESTART_SECONDS: Final = 1.0


class Restarter:
    """Restarts nodes that ended by themselves, like a service manager, except nodes that a fault has reserved."""

    def __init__(self, cluster: Cluster, on_exit: Callable[[NodeExit], None]) -> None:
        """on_end: called for each unreserved node that ended, and for each node that stopped with an exit code other
        than 0."""
        self._cluster, self.on_exit = cluster, on_exit
        self._reserved: dict[str, asyncio.Future[NodeExit]] = {}

    @contextmanager
    def reserve(self, node: str) -> Iterator[asyncio.Future[NodeExit]]:
        """Reserve the node until the end of the block: no other fault strikes it, and it is not restarted. Yield a
        future for how it ends by itself."""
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
        """Run until cancelled."""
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
    #: Called just before a fault begins, with a description and the nodes that it strikes.
    tell: Callable[[str, list[str]], None]
    #: Reports an error of a node.
    blame: Callable[[str], None]
    #: None: chosen again for each strike.
    target: Target | None
    #: Held by faults that cost a node its data or change the members.
    one_at_a_time: asyncio.Lock

    async def leader(self) -> str:
        """Return the leader, or any free node if there is no free leader."""
        leader = await self.probes.leader()
        return leader if leader and not self.restarter.is_reserved(leader) else self.rng.choice(self.unreserved_nodes())

    def unreserved_nodes(self) -> list[str]:
        """Return the nodes that no other fault has reserved."""
        return [node for node in self.cluster.nodes if not self.restarter.is_reserved(node)]

    async def choose_targets(self, *choices: Target) -> tuple[str, list[str]]:
        """Return a description of the target and its nodes. It is chosen from `words`."""
        word: str = self.target or self.rng.choice(choices or TARGETS)
        free, count = self.unreserved_nodes(), len(self.cluster.nodes)
        nodes = self.rng.sample(free, len(free))
        if word == "leader":
            return "the leader", [await self.leader()]
        if word == "one":
            return nodes[0], nodes[:1]
        size = {"minority": (count - 1) // 2, "majority": count // 2 + 1, "all": count}[word]
        return "all nodes" if word == "all" else f"a {word}", sorted(nodes[:size])


@asynccontextmanager
async def flapping(toggle: Callable[[bool], Awaitable[None]], seconds: Callable[[], float]) -> AsyncIterator[None]:
    """Turn a fault on and off until the end of the block. A turn is never cancelled: otherwise it could take effect
    after everything else was repaired."""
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


#: A context manager: the fault begins when it is entered, and ends when it is left.
InjectFault = Callable[[NemesisContext], AbstractAsyncContextManager[None]]


class Nemesis(msgspec.Struct, frozen=True, kw_only=True):
    summary: str
    strike: InjectFault
    #: Shortest and longest duration.
    seconds: tuple[float, float] = (1.0, 5.0)
    needs: tuple[Capability, ...] = ()
    #: Abilities that it uses if the cluster has them.
    uses: tuple[Capability, ...] = ()
    #: Smallest number of nodes.
    nodes: int = 1
    #: Exit codes with which nodes may end by themselves.
    exits: tuple[int, ...] = ()


def nemesis(summary: str, **options: Any) -> Callable[[Callable[[NemesisContext], AsyncIterator[None]]], Nemesis]:
    """Make a fault of a generator, which begins it before its `yield` and ends it afterwards. more: see `Nemesis`."""
    return lambda generator: Nemesis(summary=summary, strike=asynccontextmanager(generator), **options)
