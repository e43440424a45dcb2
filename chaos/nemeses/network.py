"""Nemeses for network faults: partitions, packet loss, delay and limited bandwidth.

Each kind of partition is a list of (source, target) links to cut.
"""

import asyncio
import itertools
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Sequence
from contextlib import asynccontextmanager
from typing import Final

from raftq.chaos.clusters.cluster import CLIENTS, Capability, LinkDegradation
from raftq.chaos.nemeses.nemesis import Nemesis, NemesisContext, flapping, nemesis

DirectedLinks = list[tuple[str, str]]
#: A kind of network partition: returns a description, and the links to cut.
PartitionKind = Callable[[NemesisContext], Awaitable[tuple[str, DirectedLinks]]]

_FLAP_SECONDS = (0.1, 1.0)


def links_between(some: Iterable[str], others: Sequence[str]) -> DirectedLinks:
    return [link for pair in itertools.product(some, others) for link in (pair, pair[::-1])]


async def halves(context: NemesisContext) -> tuple[str, DirectedLinks]:
    nodes = context.rng.sample(context.cluster.nodes, len(context.cluster.nodes))
    few = nodes[: len(nodes) // 2]
    many = nodes[len(nodes) // 2 :]
    return f"{', '.join(sorted(few))} cut off from the others", links_between(few, many)


async def isolate(context: NemesisContext) -> tuple[str, DirectedLinks]:
    """Cut the leader off from the other nodes, but not from clients."""
    leader = await context.leader()
    others = [node for node in context.cluster.nodes if node != leader]
    return f"the leader {leader} cut off from the others", links_between([leader], others)


async def bridge(context: NemesisContext) -> tuple[str, DirectedLinks]:
    """Split the cluster into two sides, with one node that can reach both."""
    middle, *others = context.rng.sample(context.cluster.nodes, len(context.cluster.nodes))
    half = len(others) // 2
    return f"{middle} alone sees both sides", links_between(others[:half], others[half:])


async def ring(context: NemesisContext) -> tuple[str, DirectedLinks]:
    """Arrange the nodes in a ring, so that each reaches a different majority."""
    nodes = context.rng.sample(context.cluster.nodes, len(context.cluster.nodes))
    size = len(nodes)
    cut = [
        (one, other)
        for (at, one), (to, other) in itertools.permutations(enumerate(nodes), 2)
        if min((at - to) % size, (to - at) % size) > (size // 2 + 1) // 2
    ]
    return "each node sees only its neighbours in a ring", cut


async def one_way(context: NemesisContext) -> tuple[str, DirectedLinks]:
    """Cut one direction between a node, usually the leader, and all other nodes."""
    node = await context.leader() if context.rng.random() < 0.7 else context.rng.choice(context.cluster.nodes)
    others = [other for other in context.cluster.nodes if other != node]
    if context.rng.random() < 0.5:
        return f"{node} is not heard, and hears", [(node, other) for other in others]
    return f"{node} hears nothing, and is heard", [(other, node) for other in others]


async def from_clients(context: NemesisContext) -> tuple[str, DirectedLinks]:
    """Cut clients off from some nodes. The nodes still reach each other."""
    target_name, nodes = await context.choose_targets("leader", "minority", "majority")
    return f"clients cut off from {target_name}", links_between([CLIENTS], nodes)


#: Kinds of partition that work with three or more nodes.
PARTITIONS: Final[tuple[PartitionKind, ...]] = (halves, isolate, bridge, one_way)


def partition_nemesis(
    summary: str, *kinds: PartitionKind, needs: tuple[Capability, ...] = ("links",), nodes: int = 1
) -> Nemesis:
    """Return a nemesis that applies one of the `kinds` of partition, chosen at random each time."""

    @nemesis(summary, needs=needs, nodes=nodes)
    async def fault(context: NemesisContext) -> AsyncIterator[None]:
        what, links = await context.rng.choice(kinds)(context)
        context.record_fault(what, _nodes(links))
        async with _cut(context, links):
            yield

    return fault


@nemesis("a cut that comes and goes", needs=("links",))
async def flap(context: NemesisContext) -> AsyncIterator[None]:
    what, links = await context.rng.choice(PARTITIONS)(context)
    context.record_fault(f"{what}, on and off", _nodes(links))

    async def turn(cuts: bool) -> None:
        await (context.cluster.cut(links) if cuts else context.cluster.reconnect(links))

    async with flapping(turn, lambda: context.rng.uniform(*_FLAP_SECONDS)):
        yield


@asynccontextmanager
async def _cut(context: NemesisContext, links: DirectedLinks) -> AsyncIterator[None]:
    try:
        await context.cluster.cut(links)
        yield
    finally:
        await context.cluster.reconnect(links)


@nemesis("nodes without any network", needs=("unplug",))
async def unplug(context: NemesisContext) -> AsyncIterator[None]:
    target_name, nodes = await context.choose_targets()
    context.record_fault(f"{target_name} without any network", nodes)
    try:
        await asyncio.gather(*map(context.cluster.unplug, nodes))
        yield
    finally:
        await asyncio.gather(*map(context.cluster.plug_in, nodes))


@nemesis("packets between nodes lost", needs=("loss",))
async def loss(context: NemesisContext) -> AsyncIterator[None]:
    share = context.rng.choice((0.02, 0.1, 0.3))
    async with _degraded(context, f"{share:.0%} of the packets between all nodes lost", LinkDegradation(loss=share)):
        yield


@nemesis("packets between nodes late", needs=("delay",))
async def delay(context: NemesisContext) -> AsyncIterator[None]:
    seconds = context.rng.choice((0.02, 0.1, 0.3))
    async with _degraded(context, f"{seconds * 1000:.0f} ms between all nodes", LinkDegradation(delay_seconds=seconds)):
        yield


@nemesis("few bytes a second between nodes", needs=("throttle",))
async def throttle(context: NemesisContext) -> AsyncIterator[None]:
    rate = context.rng.choice((16, 64, 256)) << 10
    async with _degraded(context, f"{rate >> 10} KiB/s between all nodes", LinkDegradation(bytes_per_second=rate)):
        yield


@asynccontextmanager
async def _degraded(context: NemesisContext, what: str, degradation: LinkDegradation) -> AsyncIterator[None]:
    links = list(itertools.permutations(context.cluster.nodes, 2))
    context.record_fault(what, context.cluster.nodes)
    await context.cluster.degrade(links, degradation)
    try:
        yield
    finally:
        await context.cluster.degrade(links, LinkDegradation())


def _nodes(links: DirectedLinks) -> list[str]:
    return sorted({end for link in links for end in link} - {CLIENTS})
