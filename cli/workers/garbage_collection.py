"""Lets Python's garbage collector run half as often in a worker whose many waiting jobs it would visit in vain.

A higher factor saves more CPU time, but garbage in reference cycles, with its buffers and open files, grows by it too.
"""

from __future__ import annotations

import gc

from raftq.client.worker.worker import Worker

#: With fewer jobs at once, Python's own settings are good.
SLOTS_MIN = 500
FACTOR = 2
#: The default thresholds of the supported versions of Python.
_DEFAULTS = {(700, 10, 10), (2000, 10, 10), (2000, 10, 0)}


def tune_after_start(worker: Worker) -> None:
    """Add a last start hook, so that the settings of the program's own hooks win."""

    async def tune_garbage_collection() -> None:
        assert worker._run is not None
        has_own_settings = gc.get_threshold() not in _DEFAULTS or not gc.isenabled()
        if worker._run.slot_count >= SLOTS_MIN and not has_own_settings:
            gc.set_threshold(FACTOR * gc.get_threshold()[0])

    worker.on_start(tune_garbage_collection)
