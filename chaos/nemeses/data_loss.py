"""Nemeses that damage a node's data or remove the node, and then add it again with an empty data folder.

The node returns as with `raftq cluster replace`. Only one node is affected at a time, because Raft guarantees nothing
once a majority has lost data. A node must refuse to run on a damaged folder.
"""

import asyncio
import os
import random
import shutil
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Final

import lmdb

from raftq.chaos.alarms import Alarm
from raftq.chaos.clusters.cluster import NodeExit
from raftq.chaos.nemeses.nemesis import Nemesis, NemesisContext, nemesis
from raftq.client.client import AsyncClient
from raftq.client.connection.request_retries import Patience
from raftq.client.errors import NotApplied, OutcomeUnknown

#: Exit codes of a node whose data folder is damaged (13), and of a node that the cluster refuses as a member (21).
EXIT_CODES: Final = (13, 21)
_PAGE_BYTES: Final = 4096
#: An LMDB file begins with these.
_META_PAGES: Final = 2
#: At least the number of tables in that file.
_TABLES_MAX: Final = 16
#: The file that a node creates in its data folder when it starts again without its old data.
RESEED_MARKER: Final = "reseed.json"
#: Timeout for a node to detect that it must not use its data folder, and to exit.
_DETECTION_SECONDS: Final = 20.0
#: Timeout for a membership change, and for a new node to catch up.
_CHANGE_SECONDS: Final = 60.0
_PATIENCE: Final = Patience(timeout_seconds=5.0, attempt_seconds=2.0, look_seconds=0.5)


@asynccontextmanager
async def _reserve_and_replace(context: NemesisContext) -> AsyncIterator[tuple[str, str, asyncio.Future[NodeExit]]]:
    """Pick one node and keep other nemeses away from it. After the `with` block, kill it and add it again without data.

    Yield (a description of the node for the report, the node's name, a future that resolves if the node exits on its
    own).
    """
    async with context.data_loss_lock:
        target_name, [node] = await context.choose_targets("one", "leader")
        with context.restarter.reserve(node) as exited:
            yield target_name, node, exited
            await context.cluster.kill(node)
            await _replace(context, node)


async def _replace(context: NemesisContext, node: str) -> None:
    """Start a dead node with an empty data folder, and wait until it is a voter. Raises TimeoutError."""
    address = await context.cluster.start_empty(node)
    was_asked = False

    async def add(client: AsyncClient) -> bool:
        nonlocal was_asked
        # An earlier request with an unknown outcome may have added the node. Another one would exclude its new folder.
        if was_asked and await _has_joined(context, client, node):
            return True
        was_asked = True
        await client.add_node(node, address, replaces=node if node in await _members(client) else None)
        return True

    async def votes(_: AsyncClient) -> bool:
        return node in (await context.probes.voters() or ())

    async with _client(context, node) as client:
        await _retry_until(f"{node} is asked in", client, add)
        await _retry_until(f"{node} votes again", client, votes)


async def _has_joined(context: NemesisContext, client: AsyncClient, node: str) -> bool:
    """Return whether the cluster has accepted the node's new folder: the node is a learner, or is ready."""
    members = (await client.cluster(of_leader=True)).nodes
    is_learner = any(member.id == node and not member.voter for member in members)
    return is_learner or await context.probes.get(node, "/readyz") is not None


async def _members(client: AsyncClient) -> list[str]:
    return [member.id for member in (await client.cluster(of_leader=True)).nodes]


async def _retry_until(what: str, client: AsyncClient, done: Callable[[AsyncClient], Awaitable[bool]]) -> None:
    """Call `done` until it returns True.

    The cluster may refuse a membership change during another change or an election. Raises TimeoutError with the last
    refusal.
    """
    refusal: object = "nothing was refused"
    try:
        async with asyncio.timeout(_CHANGE_SECONDS):
            while True:
                try:
                    if await done(client):
                        return
                except (NotApplied, OutcomeUnknown) as error:
                    refusal = error
                await asyncio.sleep(0.1)
    except TimeoutError:
        raise TimeoutError(f"not within {_CHANGE_SECONDS:.0f} s: {what}; {refusal}") from None


def _client(context: NemesisContext, node: str) -> AsyncClient:
    """Return a client that connects to all nodes except `node`."""
    urls = [context.cluster.direct_url(other) for other in context.cluster.nodes if other != node]
    return AsyncClient(urls, patience=_PATIENCE)


@nemesis("a node removed, and added again with an empty folder", needs=("data",), exits=EXIT_CODES)
async def change_members(context: NemesisContext) -> AsyncIterator[None]:
    """Remove a node, possibly the leader, from the cluster, and add it again as a new member."""
    async with _reserve_and_replace(context) as (target_name, node, _):
        context.record_fault(f"{target_name} is removed, and comes back empty", [node])

        async def gone(client: AsyncClient) -> bool:
            if node not in await _members(client):
                return True
            await client.remove_node(node)
            return False

        async with _client(context, node) as client:
            await _retry_until(f"{node} is removed", client, gone)
        yield


def damage_nemesis(
    summary: str,
    what: str,
    damage: Callable[[Path, random.Random], None],
    *,
    refused: bool = True,
    alarms: tuple[Alarm, ...] = (),
) -> Nemesis:
    """Return a nemesis that applies `damage` to the data folder of a stopped node.

    refused: the restarted node must exit on its own. If False, it may run until it reads the damaged data.
    """

    @nemesis(summary, needs=("data",), exits=EXIT_CODES, alarms=alarms)
    async def fault(context: NemesisContext) -> AsyncIterator[None]:
        async with _reserve_and_replace(context) as (target_name, node, exited):
            context.record_fault(f"{what} of {target_name}", [node])
            await context.cluster.kill(node)
            await asyncio.to_thread(damage, context.cluster.data(node), context.rng)
            await context.cluster.start(node)
            yield
            if refused:
                await _expect_refusal(context, node, exited)

    return fault


async def _expect_refusal(context: NemesisContext, node: str, exited: asyncio.Future[NodeExit]) -> None:
    """Wait for the node to detect that its data folder is unusable, and to exit.

    Report an error if it becomes ready instead, or exits for another reason. It is not an error if the node keeps
    running without becoming ready: a node that was replaced earlier starts with `--join`, and may just wait to be
    added. Nor is it an error if the node gives up the folder by itself, to be re-seeded.
    """
    marker = context.cluster.data(node) / RESEED_MARKER
    try:
        async with asyncio.timeout(_DETECTION_SECONDS):
            while not (await asyncio.wait([exited], timeout=0.1))[0]:
                if marker.exists():
                    return
    except TimeoutError:
        if await context.probes.get(node, "/readyz") is not None:
            context.report_error(f"{node} went on with a folder that it may not use")
        return
    if (code := exited.result().code) not in EXIT_CODES:
        context.report_error(f"{node} ended with {code}, and not for its folder")


def flip_bits(folder: Path, rng: random.Random) -> None:
    """Flip one bit in every eighth page of the LMDB file."""
    path = folder / "data.mdb"
    with path.open("r+b") as file:
        for page in range(_META_PAGES, _used_pages(path), 8):
            at = page * _PAGE_BYTES + rng.randrange(_PAGE_BYTES)
            file.seek(at)
            byte = file.read(1)[0] ^ (1 << rng.randrange(8))
            file.seek(at)
            file.write(bytes([byte]))


def truncate(folder: Path, rng: random.Random) -> None:
    """Keep fewer pages than the tables need. The file may end with free pages, which a node does not miss."""
    data_pages_kept = rng.randrange(_table_pages(folder))
    os.truncate(folder / "data.mdb", (_META_PAGES + data_pages_kept) * _PAGE_BYTES)


def delete_folder(folder: Path, _rng: random.Random) -> None:
    shutil.rmtree(folder)


def _used_pages(path: Path) -> int:
    """Return the number of pages that LMDB uses. The file may be longer after an interrupted commit."""
    with lmdb.open(str(path.parent), readonly=True, lock=False) as data:
        pages: int = data.info()["last_pgno"] + 1
    return pages


def _table_pages(folder: Path) -> int:
    """Return the number of pages that hold LMDB's tables."""
    with lmdb.open(str(folder), readonly=True, lock=False, max_dbs=_TABLES_MAX) as data:
        tables = [data.open_db(name, create=False) for name in data.dbs()]
        with data.begin() as txn:
            stats = [data.stat(), *map(txn.stat, tables)]
    return sum(stat["branch_pages"] + stat["leaf_pages"] + stat["overflow_pages"] for stat in stats)


@nemesis("the folder of a stopped node replaced by an old copy", needs=("data",), exits=EXIT_CODES)
async def restore_old(context: NemesisContext) -> AsyncIterator[None]:
    """Replace a node's data folder with a copy that is a few seconds old.

    First wait until the other nodes have all committed entries. Otherwise an entry that only this node and a crashed
    node had stored could be lost, which would be beyond what Raft tolerates, and not a bug.
    """
    async with _reserve_and_replace(context) as (target_name, node, exited):
        await context.cluster.kill(node)
        folder = context.cluster.data(node)
        copy = folder.with_name(f"{folder.name}.old")
        await asyncio.to_thread(shutil.rmtree, copy, ignore_errors=True)  # left over from an interrupted fault
        await asyncio.to_thread(shutil.copytree, folder, copy)
        await context.cluster.start(node)
        await context.probes.wait_ready(node)  # entries that the node acknowledges from now on are not in the copy
        await asyncio.sleep(context.rng.uniform(1, 3))
        context.record_fault(f"the folder of {target_name} restored from an old copy", [node])
        await context.cluster.kill(node)
        await context.probes.wait_caught_up([other for other in context.cluster.nodes if other != node])
        await asyncio.to_thread(_restore_copy, copy, folder)
        await context.cluster.start(node)
        yield
        await _expect_refusal(context, node, exited)


def _restore_copy(copy: Path, folder: Path) -> None:
    shutil.rmtree(folder)
    copy.rename(folder)
