"""Keeps released module paths, such as `raftq.client.delivery`, working for imports and for stored pickles.

Type checkers do not see these aliases, so a path that a manual has named also needs a stub, like `client/stream.pyi`.
"""

from __future__ import annotations

import sys
from importlib import import_module
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import TYPE_CHECKING, cast

if TYPE_CHECKING:  # slow to import
    from importlib.abc import Loader

#: Folder -> its modules that a release had directly in the folder above.
_MOVED = {
    "common": (
        "cpu_cores",
        "defects",
        "disk_errors",
        "encoding",
        "free_ports",
        "node_process",
        "percentiles",
        "restart_safety",
        "shielding",
        "systemd_journal",
        "terminals",
        "text_files",
        "tls_trust",
        "units",
        "urls",
    ),
    "api": ("reference_cycles",),
    "client.blocking": ("background_loop", "sync_base"),
    "client.connection": (
        "discovery",
        "environment",
        "event_loop_binding",
        "request_coalescing",
        "request_retries",
        "shared_probes",
        "transport",
    ),
    "client.connection.http": (
        "connection_pool",
        "direct_connection",
        "direct_pool",
        "loop_lag",
        "open_sockets",
        "plain_http",
        "resolver",
        "traffic",
        "transport",
    ),
    "client.connection.nodes": ("cluster_identity", "discovery", "failure_detector", "proxy_watch", "shared_probes"),
    "client.consuming": ("consumer", "current_delivery", "delivery", "leases", "progress_record", "settlements"),
    "client.encoding": ("body_encoding", "codec", "recipients", "tracebacks", "tracing"),
    "client.operations": ("archive", "backups", "replays", "stream"),
    "client.producing": ("batches", "chunked_enqueue", "dropped_message_warnings", "job_poller", "producer", "watch"),
    "client.testing": (
        "recorded_message",
        "recorder",
        "simulated_checkpoints",
        "simulated_cluster",
        "simulated_pauses",
        "simulated_routes",
        "simulated_worker",
    ),
    "node.local": ("child_process", "cluster_file", "local_cluster", "local_credentials", "http_probe", "polling"),
    "node.offline": ("restore", "recovery", "offline_backup", "offline_replay"),
    "node.credentials": (
        "certificate_authority",
        "certificate_checks",
        "certificates",
        "cluster_secrets",
        "first_token",
        "secret_file",
        "security",
    ),
    "node.settings": ("addresses", "config", "config_file", "config_sources", "config_table"),
    "client.worker.arguments": (
        "parameters",
        "kind_routing",
        "checkpoint_results",
    ),
    "client.worker.calls": ("hanging_jobs", "per_job_context", "shared_timer", "unawaited_coroutines"),
    "client.worker.declaring": ("bindings", "schedules"),
    "client.worker.enqueuing": ("worker_client",),
    "client.worker.jobs": ("handler", "handler_context", "isolation", "job_attempt", "settler"),
    "client.worker.running": ("idle_diagnostics", "lease_pacing", "run_loop"),
    "client.worker.threads": ("thread_pool", "executor_threads", "forks", "thread_timeouts"),
    "client.worker.failures": (
        "decision",
        "circuit_breaker",
        "poison",
        "queue_setup",
        "settings_cache",
        "failure_log",
        "pause_log",
    ),
}
_NEW_NAMES = {
    ".".join(["raftq", *folder.split(".")[:-1], name]): f"raftq.{folder}.{name}"
    for folder, names in _MOVED.items()
    for name in names
}
#: Folder in `api/` -> its modules that a release had in `api/monitoring/`.
_FROM_MONITORING = {
    "history": ("action_aggregation", "activity_log", "stats_history", "time_series"),
    "inspection": ("group_stats", "message_history", "message_holds", "pending_batch_parts"),
    "request": ("peer_client",),
    "routes.messages": ("failure_reasons", "message_search"),
}
_NEW_NAMES |= {
    f"raftq.api.monitoring.{name}": f"raftq.api.{folder}.{name}"
    for folder, names in _FROM_MONITORING.items()
    for name in names
}
_NEW_NAMES |= {
    "raftq.api.monitoring.causes": "raftq.api.diagnosis",
    "raftq.client.connection.enqueue_connection": "raftq.client.connection.http.direct_pool",
    "raftq.client.worker.arguments.pydantic_types": "raftq.client.values.type_facts",
    "raftq.client.worker.dumped_fields": "raftq.client.values.dumped_fields",
    "raftq.client.worker.handler_methods": "raftq.client.worker.enqueuing.method_objects",
    "raftq.client.worker.json_round_trip": "raftq.client.values.losses",
    "raftq.client.worker.pydantic_types": "raftq.client.values.type_facts",
    "raftq.client.worker.signals": "raftq.client.worker.os_signals",
    "raftq.client.worker.type_conversion": "raftq.client.values.reading",
    "raftq.client.worker.unseen_signals": "raftq.client.worker.arguments.wait_for_warnings",
}


def _new_name(old: str) -> str | None:
    """Return the current name of a module that has moved, alone or with its package."""
    package, _, name = old.rpartition(".")
    return f"{_NEW_NAMES[package]}.{name}" if package in _NEW_NAMES else _NEW_NAMES.get(old)


class MovedModules:
    """An import hook that makes an old name an alias of the module, so that `mock.patch` works with both names."""

    def find_spec(self, fullname: str, _path: object = None, _target: object = None) -> ModuleSpec | None:
        new_name = _new_name(fullname)
        return ModuleSpec(fullname, cast("Loader", self), loader_state=new_name) if new_name else None

    def create_module(self, _spec: ModuleSpec) -> None:
        """Let Python create the module."""

    def exec_module(self, module: ModuleType) -> None:
        moved = import_module(cast("ModuleSpec", module.__spec__).loader_state)
        # An import returns the entry of `sys.modules`, but a thread that waits for this import already holds `module`.
        vars(module)["__getattr__"] = moved.__getattribute__
        sys.modules[module.__name__] = moved


def install() -> None:
    if not any(isinstance(finder, MovedModules) for finder in sys.meta_path):
        # Python's own finder would load the modules of a moved package a second time.
        sys.meta_path.insert(0, MovedModules())
