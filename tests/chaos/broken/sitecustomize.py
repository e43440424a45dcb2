"""Python loads this file at startup when its folder is in PYTHONPATH. BROKEN is a JSON list of [module, old, new]: in
these modules the source text `old` is replaced with `new`."""

import json
import os
from functools import partial

from raftq.chaos.simulation import import_hook


def _replaced(module: str, source: str) -> str:
    for name, old, new in _EDITS:
        if name == module:
            assert source.count(old) == 1, f"{module} holds {source.count(old)} times, not once: {old!r}"
            source = source.replace(old, new)
    return source


_EDITS = json.loads(os.environ["BROKEN"])
import_hook.install({module: partial(_replaced, module) for module, _, _ in _EDITS})
