"""A fault that cuts the power of all nodes, so that data that was not synced is lost. It needs FUSE for the file system
of `tests.power`, so it is not part of raftq."""

import asyncio
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from pathlib import Path

from raftq.chaos.nemeses import NEMESES
from raftq.chaos.nemeses.nemesis import Nemesis, NemesisContext
from raftq.storage.fsync import sync_folder
from tests.power.mount import Mount

_NODES = ("n1", "n2", "n3")
#: Changes on disk until the cut.
_CHANGES = 50


@contextmanager
def power(folder: Path, run: Path) -> Iterator[None]:
    """Add the nemesis `power` until the end of the block, and create the folder `run` for the run."""
    run.mkdir(parents=True)
    with Mount(folder) as mount:
        mount.mount()
        for node in _NODES:
            (run / node).symlink_to(mount.point / node)
            (mount.point / node).mkdir()
        sync_folder(mount.point)

        @asynccontextmanager
        async def inject(context: NemesisContext) -> AsyncIterator[None]:
            context.record_fault("the power fails", list(_NODES))
            seed = context.rng.randrange(1 << 32)
            await asyncio.to_thread(mount.cut, after=context.rng.randint(1, _CHANGES), survives=0.0, seed=seed)
            ending = [asyncio.create_task(context.cluster.kill(node)) for node in _NODES]
            await asyncio.sleep(0)  # all have their signal; they end when the file system answers
            await asyncio.to_thread(mount.settle)
            await asyncio.gather(*ending)
            await asyncio.to_thread(mount.mount)
            try:
                yield
            finally:
                await asyncio.gather(*map(context.cluster.start, _NODES))

        NEMESES["power"] = Nemesis(summary="all that was not synced is lost", inject=inject, seconds=(0.1, 0.5))
        try:
            yield
        finally:
            del NEMESES["power"]
