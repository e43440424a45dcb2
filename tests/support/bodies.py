"""Bodies for tests that fill a disk, a log or a frame, or that search raw files."""

import random


def incompressible(characters: int) -> str:
    """Return a text that the nodes store as it is. Equal lengths give equal texts."""
    return random.Random(characters).randbytes(characters // 2 + 1).hex()[:characters]
