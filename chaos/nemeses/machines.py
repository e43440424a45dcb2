"""Nemeses for machine faults: they kill, pause, restart or starve nodes, and disturb their clocks and disks."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from typing import Any, Final

from raftq.chaos.nemeses.nemesis import NemesisContext, flapping, nemesis

#: Exit codes of a node that cannot commit to its disk.
DISK_EXIT_CODES: Final = (12, 18)
#: Exit code of a node that the kernel killed for lack of memory.
OUT_OF_MEMORY: Final = 137
#: How long to wait for a restarted node to find a leader.
RESTART_WAIT_SECONDS: Final = 5.0


@nemesis("SIGKILL, and a start after it", seconds=(0.5, 4.0), needs=("kill",))
async def kill(context: NemesisContext) -> AsyncIterator[None]:
    target_name, nodes = await context.choose_targets()
    context.record_fault(f"SIGKILL of {target_name}", nodes)
    await asyncio.gather(*map(context.cluster.kill, nodes))
    try:
        yield
    finally:
        await asyncio.gather(*map(context.restarter.start, nodes))


@nemesis("SIGSTOP for longer than every timeout", seconds=(2.0, 6.0), needs=("pause",))
async def pause(context: NemesisContext) -> AsyncIterator[None]:
    target_name, nodes = await context.choose_targets()
    context.record_fault(f"SIGSTOP of {target_name}", nodes)
    await asyncio.gather(*map(context.cluster.pause, nodes))
    try:
        yield
    finally:
        await asyncio.gather(*map(context.cluster.resume, nodes))


@nemesis("SIGTERM and a start, one node after the other", seconds=(0.0, 0.1), needs=("stop",))
async def rolling_restart(context: NemesisContext) -> AsyncIterator[None]:
    """Restart the nodes one at a time.

    Continue when the restarted node has found a leader, or after RESTART_WAIT_SECONDS: a node that another fault has
    cut off may find no leader before this fault ends.
    """
    nodes = context.unreserved_nodes()
    context.record_fault("a rolling restart", nodes)
    for node in context.rng.sample(nodes, len(nodes)):
        await _restart(context, node)
    yield


@nemesis("SIGTERM of a node of an older version, and a start in this one", seconds=(3.0, 12.0), needs=("older",))
async def upgrade(context: NemesisContext) -> AsyncIterator[None]:
    """Upgrade one node each time. When no node with the older version is left, do a rolling restart instead."""
    older = [node for node in context.unreserved_nodes() if node in context.cluster.old_version_nodes]
    if not older:
        async with rolling_restart.inject(context):
            yield
        return
    node = context.rng.choice(older)
    context.record_fault(f"{node} upgraded", [node])
    # Mark the node as upgraded before stopping it, because another nemesis may start it as soon as it is down.
    context.cluster.old_version_nodes.remove(node)
    await _restart(context, node)
    yield


async def _restart(context: NemesisContext, node: str) -> None:
    """Restart the node with SIGTERM, unless another nemesis has meanwhile reserved it for its own fault.

    A nonzero exit code is reported only if the node was responding to requests. A node that is still starting has no
    signal handler yet, so SIGTERM simply kills it.
    """
    responds = await context.probes.get(node, "/healthz") is not None
    if context.restarter.is_reserved(node):
        return
    node_exit = await context.cluster.stop(node)
    if responds and node_exit and node_exit.code:
        context.restarter.on_exit(node_exit)
    await context.restarter.start(node)
    with suppress(TimeoutError):
        await context.probes.wait_ready(node, RESTART_WAIT_SECONDS)


@nemesis("little CPU", needs=("squeeze",))
async def squeeze(context: NemesisContext) -> AsyncIterator[None]:
    target_name, nodes = await context.choose_targets("one", "leader", "all")
    cpus = context.rng.choice((0.05, 0.1, 0.3))
    async with _limited(context, f"{target_name} with {cpus:g} of a CPU", nodes, cpus=cpus):
        yield


@nemesis(
    "as little memory as a node has in use, or less: the kernel may end it", needs=("squeeze",), exits=(OUT_OF_MEMORY,)
)
async def squeeze_memory(context: NemesisContext) -> AsyncIterator[None]:
    """Limit memory to what an idle node uses, or less.

    The kernel then evicts pages of the node's data file, or kills the node.
    """
    target_name, nodes = await context.choose_targets("one", "leader", "all")
    memory_mib = context.rng.choice((24, 48, 80))
    async with _limited(
        context, f"{target_name} with {memory_mib} MiB of memory", nodes, memory_bytes=memory_mib << 20
    ):
        yield


@asynccontextmanager
async def _limited(context: NemesisContext, what: str, nodes: list[str], **limits: Any) -> AsyncIterator[None]:
    context.record_fault(what, nodes)
    try:
        for node in nodes:
            await context.cluster.limit_resources(node, **limits)
        yield
    finally:
        for node in nodes:
            await context.cluster.limit_resources(node)


@nemesis("a wall clock that jumps by up to an hour", needs=("clocks",))
async def jump_clock(context: NemesisContext) -> AsyncIterator[None]:
    """Set the clock up to an hour ahead or back."""
    seconds = context.rng.choice((-1, 1)) * round(10 ** context.rng.uniform(0, 3.5), 1)
    target_name, nodes = await context.choose_targets("one", "leader")
    context.record_fault(f"the clock of {target_name} jumps by {seconds:+g} s", nodes)
    async with _clock(context, nodes, seconds, 1.0):
        yield


@nemesis("a wall clock too fast or too slow", needs=("clocks",))
async def drift_clock(context: NemesisContext) -> AsyncIterator[None]:
    speed = context.rng.choice((0.5, 0.9, 1.1, 2.0))
    target_name, nodes = await context.choose_targets("one", "leader")
    context.record_fault(f"the clock of {target_name} goes {speed:g} times as fast", nodes)
    async with _clock(context, nodes, 0.0, speed):
        yield


@asynccontextmanager
async def _clock(context: NemesisContext, nodes: list[str], ahead_seconds: float, speed: float) -> AsyncIterator[None]:
    try:
        for node in nodes:
            await context.cluster.set_clock(node, ahead_seconds, speed)
        yield
    finally:
        for node in nodes:
            await context.cluster.set_clock(node, 0.0)


@nemesis("a disk that is full, or nearly", needs=("disks",), exits=DISK_EXIT_CODES)
async def fill_disk(context: NemesisContext) -> AsyncIterator[None]:
    """Fill the disks of some nodes, either nearly or completely.

    With less free space than its configured reserve, a node refuses enqueues. With no free space, it exits.
    """
    target_name, nodes = await context.choose_targets("one", "leader", "majority")
    leave_bytes = context.rng.choice((0, 4 << 20))
    context.record_fault(f"the disk of {target_name} has {leave_bytes >> 20} MiB left", nodes)
    try:
        await asyncio.gather(*(context.cluster.fill_disk(node, leave_bytes=leave_bytes) for node in nodes))
        yield
    finally:
        await asyncio.gather(*map(context.cluster.free_disk, nodes))


@nemesis("a disk that hangs", needs=("disks",), exits=DISK_EXIT_CODES)
async def hang_disk(context: NemesisContext) -> AsyncIterator[None]:
    """Freeze and unfreeze the disk repeatedly, for milliseconds or for seconds at a time."""
    target_name, nodes = await context.choose_targets("one", "leader", "majority")
    longest = context.rng.choice((0.05, 0.3, 3.0))
    context.record_fault(f"the disk of {target_name} hangs, up to {longest:g} s at a time", nodes)

    async def turn(hangs: bool) -> None:
        await asyncio.gather(*(context.cluster.hang_disk(node, hangs=hangs) for node in nodes))

    async with flapping(turn, lambda: context.rng.uniform(0, longest)):
        yield
