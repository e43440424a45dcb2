"""Makes full garbage collections rarer in a worker whose many waiting jobs they would visit in vain.

Garbage in reference cycles, with its buffers and open files, piles up for as long as a collection is put off. It must
at most double. So the young generations keep their thresholds, and that of the oldest rises only by half.
"""

from __future__ import annotations

import gc

from raftq.client.worker.worker import Worker

#: With fewer jobs at once, Python's own settings are good.
SLOTS_MIN = 500
OLDEST_THRESHOLD = 15
#: The default thresholds of the supported versions of Python. An incremental collector has no third one.
_DEFAULTS = {(700, 10, 10), (2000, 10, 10)}


def tune_after_start(worker: Worker) -> None:
    """Add a last start hook, so that the settings of the program's own hooks win."""

    async def tune_garbage_collection() -> None:
        assert worker._run is not None
        has_own_settings = gc.get_threshold() not in _DEFAULTS or not gc.isenabled()
        if worker._run.slot_count >= SLOTS_MIN and not has_own_settings:
            youngest, middle, _ = gc.get_threshold()
            gc.set_threshold(youngest, middle, OLDEST_THRESHOLD)

    worker.on_start(tune_garbage_collection)
