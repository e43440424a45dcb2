"""Keeps the module paths of 0.6.0, such as `raftq.client.delivery`, working for imports and for stored pickles."""

from __future__ import annotations

import sys
from importlib import import_module
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import TYPE_CHECKING, cast

if TYPE_CHECKING:  # slow to import
    from importlib.abc import Loader

#: Folder -> its modules that were directly in `raftq.client`.
_MOVED = {
    "blocking": ("background_loop", "sync_base"),
    "connection": (
        "discovery",
        "environment",
        "event_loop_binding",
        "request_coalescing",
        "request_retries",
        "shared_probes",
        "transport",
    ),
    "consuming": ("consumer", "current_delivery", "delivery", "leases", "progress_record", "settlements"),
    "encoding": ("body_encoding", "codec", "recipients", "tracebacks", "tracing"),
    "operations": ("archive", "backups", "replays", "stream"),
    "producing": ("batches", "chunked_enqueue", "dropped_message_warnings", "job_poller", "producer", "watch"),
    "testing": (
        "recorded_message",
        "recorder",
        "simulated_checkpoints",
        "simulated_cluster",
        "simulated_pauses",
        "simulated_routes",
        "simulated_worker",
    ),
}
_NEW_NAMES = {
    f"raftq.client.{name}": f"raftq.client.{folder}.{name}" for folder, names in _MOVED.items() for name in names
}


class MovedModules:
    """An import hook that makes an old name an alias of the module, so that `mock.patch` works with both names."""

    def find_spec(self, fullname: str, _path: object = None, _target: object = None) -> ModuleSpec | None:
        return ModuleSpec(fullname, cast("Loader", self)) if fullname in _NEW_NAMES else None

    def create_module(self, _spec: ModuleSpec) -> None:
        """Let Python create the module."""

    def exec_module(self, module: ModuleType) -> None:
        moved = import_module(_NEW_NAMES[module.__name__])
        # An import returns the entry of `sys.modules`, but a thread that waits for this import already holds `module`.
        vars(module)["__getattr__"] = moved.__getattribute__
        sys.modules[module.__name__] = moved
