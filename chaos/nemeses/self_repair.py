"""The nemesis that flips bits in stored messages of one node, which must notice that and repair itself."""

import asyncio
import json
import mmap
import random
from collections.abc import AsyncIterator
from contextlib import suppress
from pathlib import Path
from typing import Final

from raftq.chaos.alarms import OF_DAMAGE
from raftq.chaos.nemeses.data_loss import RESEED_MARKER
from raftq.chaos.nemeses.nemesis import NemesisContext, nemesis
from raftq.chaos.nemeses.victim_queue import VictimQueue, retry_until, victim_queue

#: The state of the node in each fault of a run. Each hits another node, because a node repairs itself only once a day.
_STATES: Final = ("leads", "follows", "is stopped")
#: The file in which a node records that its data folder is damaged.
_DAMAGE_RECORD: Final = "damaged"
#: Bits are flipped again after this long, because a checkpoint may have rewritten the damaged records from memory.
#: It is longer than the interval between the verifications of a local cluster.
_DETECTION_SECONDS: Final = 30.0


@nemesis(
    "flipped bits in the messages of a leader, a follower and a stopped node, each of which must repair itself",
    seconds=(0.5, 1.0),
    times=len(_STATES),
    nodes=len(_STATES),
    needs=("live-data",),
    alarms=OF_DAMAGE,
)
async def damage_messages(context: NemesisContext) -> AsyncIterator[None]:
    state = _STATES[context.number]
    cluster = context.cluster
    async with context.data_loss_lock, victim_queue(context, f"damaged-{context.number + 1}") as victim:
        await retry_until("there is a leader", context.probes.leader)
        leader = await context.leader()
        intact = [node for node in context.unreserved_nodes() if _reseed_step(cluster.data(node)) is None]
        node = min(context.rng.sample(intact, len(intact)), key=lambda one: (one == leader) != (state == "leads"))
        with context.restarter.reserve(node) as exited:
            context.record_fault(f"flipped bits in the messages of {node} while it {state}", [node])
            await cluster.start(node)  # another nemesis may have killed it

            async def is_noticed() -> bool:
                return exited.done() or await _damage(context, victim, node, state)

            async def is_repaired() -> bool:
                return exited.done() or _reseed_step(cluster.data(node)) == "done"

            await retry_until(f"{node} notices the damage", is_noticed)
            yield
            await retry_until(f"{node} has copied the data again", is_repaired)
            if exited.done():
                raise TimeoutError(f"{node} ended with {exited.result().code}: {exited.result().last_line}")


async def _damage(context: NemesisContext, victim: VictimQueue, node: str, state: str) -> bool:
    """Flip bits, make the node read them, and return whether it has noticed the damage."""
    cluster = context.cluster
    folder = context.cluster.data(node)
    if _has_noticed(folder):
        return True
    bodies = context.rng.sample(victim.acknowledged, 3)
    if not all(body.encode() in (folder / "data.mdb").read_bytes() for body in bodies):
        return False  # the next checkpoint stores them
    # A running node is paused for a moment, so that it reuses no page between the search and the flip.
    await (cluster.kill(node) if state == "is stopped" else cluster.pause(node))
    flip_bodies(folder / "data.mdb", bodies, context.rng)
    await (cluster.start(node) if state == "is stopped" else cluster.resume(node))
    if state == "leads":  # a leader meets the damage while it serves a worker, which must get no wrong body
        await victim.lease(len(victim.acknowledged), 1.0)
    elif state == "follows":
        await victim.api.start_verification()
    else:  # the next automatic verification finds the damage
        while not _has_noticed(folder) and cluster.is_up(node) and await context.probes.get(node, "/readyz") is None:
            await asyncio.sleep(0.1)
    with suppress(TimeoutError):
        async with asyncio.timeout(_DETECTION_SECONDS):
            while not _has_noticed(folder):
                await asyncio.sleep(0.1)
    return _has_noticed(folder)


def flip_bodies(file: Path, bodies: list[str], rng: random.Random) -> None:
    """Flip one bit in every copy of each body. One copy is in the live record, and the others are in free pages."""
    with file.open("r+b") as opened, mmap.mmap(opened.fileno(), 0) as content:
        for body in map(str.encode, bodies):
            offset = rng.randrange(len(body))
            bit = 1 << rng.randrange(8)
            at = -1
            while (at := content.find(body, at + 1)) >= 0:
                content[at + offset] ^= bit


def _has_noticed(folder: Path) -> bool:
    return (folder / _DAMAGE_RECORD).exists() or _reseed_step(folder) is not None


def _reseed_step(folder: Path) -> str | None:
    """Return how far the node has got with copying its data again after damage, or None if it has not begun."""
    try:
        marker = json.loads((folder / RESEED_MARKER).read_bytes())
    except FileNotFoundError:
        return None
    return str(marker["step"]) if marker["started_ms"] else None
