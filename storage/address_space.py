"""Chooses the size of LMDB's memory map, which limits the size of the tables and never grows."""

import mmap
from contextlib import ExitStack
from functools import cache
from typing import Final

MAP_BYTES_MAX: Final = 1 << 40
_MAP_BYTES_MIN: Final = 1 << 30
#: The address space must have room for this many times the size of an LMDB memory map: one map for the node's tables,
#: one for a snapshot that is being loaded, and as much again for the rest of the process.
_MAPS: Final = 3
_PROT_NONE: Final = 0


@cache
def largest_map_bytes() -> int:
    """Return the size for all LMDB maps of this process: 1 TiB, or less if the kernel or `ulimit -v` does not allow
    that.

    For example, many kernels for Arm boards give a process 39 bits of address space (512 GiB). Three maps must fit, so
    the size is halved down to 128 GiB.
    """
    size = MAP_BYTES_MAX
    while size > _MAP_BYTES_MIN and not _fits(size):
        size //= 2
    return size


def _fits(size: int) -> bool:
    """Return whether `_MAPS` maps of this size fit, by briefly reserving the address space.

    A PROT_NONE map uses no memory.
    """
    try:
        with ExitStack() as maps:
            for _ in range(_MAPS):
                maps.enter_context(mmap.mmap(-1, size, flags=mmap.MAP_PRIVATE, prot=_PROT_NONE))
    except OSError, OverflowError:
        return False
    return True
