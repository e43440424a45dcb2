"""How a program introduces itself to the nodes: its name, the version of its application, and its start time.

Nodes use these only for monitoring.
"""

import os
import socket
import time
from collections.abc import Iterable, Mapping
from operator import attrgetter
from typing import Final, NamedTuple
from urllib.parse import quote, urlencode

from raftq.client.connection import environment

WORKER_HEADER: Final = "Raftq-Worker"
APPLICATION_HEADER: Final = "Rq-Application"
RELEASE_HEADER: Final = "Rq-Release"
_KINDS_HEADER: Final = "Rq-Kinds"
_FAILING_HEADER: Final = "Rq-Failing"
#: With a host name of 64 characters and a process id, a name stays within the 128 characters that a node keeps.
_NAME_CHARACTERS_MAX: Final = 48
_VERSION_CHARACTERS_MAX: Final = 64
_HANDLER_CHARACTERS_MAX: Final = 64
#: Proxies refuse large headers.
_KINDS_CHARACTERS_MAX: Final = 2048
_FAILING_CHARACTERS_MAX: Final = 2048
_FAILING_HANDLERS_MAX: Final = 3
_LOCKS_PREFIX: Final = "locks="
#: Limits the name and the error of a failing handler.
_TEXT_CHARACTERS_MAX: Final = 200


class FailingHandler(NamedTuple):
    """A task or handler that fails only in this worker."""

    name: str
    #: Number of attempts that have failed in a row, and the wall times of the first and the last.
    failures: int
    since_ms: int
    last_ms: int
    #: The reason of the last failure.
    error: str


class LockReport(NamedTuple):
    """The locks that a worker keeps in one queue for timed-out jobs. All fields but `locks` describe the oldest."""

    name: str
    locks: int
    since_ms: int
    #: The text of its `TimeoutError`.
    error: str


def process_name() -> str:
    return f"{socket.gethostname()}:{os.getpid()}"


def check_identity(name: str | None, app_version: str | None) -> None:
    """Raises TypeError or ValueError unless both values fit into an HTTP header."""
    for field, value, limit in (
        ("name", name, _NAME_CHARACTERS_MAX),
        ("app_version", app_version, _VERSION_CHARACTERS_MAX),
    ):
        if value is not None and not isinstance(value, str):
            raise TypeError(f"the worker's {field} must be a string, not {value!r}")
        if value and not (len(value) <= limit and value.isascii() and value.isprintable() and value == value.strip()):
            rule = f"up to {limit} printable ASCII characters, without spaces at its ends"
            raise ValueError(f"the worker's {field} must have {rule}")


def worker_headers(name: str | None = None, app_version: str | None = None) -> dict[str, str]:
    """Return the request headers of a worker that starts now. Raises ValueError.

    The defaults are RAFTQ_WORKER_NAME and RAFTQ_APP_VERSION. Host and process id follow the name, because replicas
    share their code and environment, while `raftq leases end --worker` and the diagnosis must tell them apart.
    """
    name = name or environment.variable("RAFTQ_WORKER_NAME")
    app_version = app_version or environment.variable("RAFTQ_APP_VERSION")
    check_identity(name, app_version)
    started = f"started={time.time_ns() // 1_000_000}"
    return {
        WORKER_HEADER: f"{name}@{process_name()}" if name else process_name(),
        APPLICATION_HEADER: f"{started}; version={app_version}" if app_version else started,
    }


def with_handler(headers: Mapping[str, str], handler: str) -> dict[str, str]:
    """Return a worker's headers for the leases of a queue that has only this handler."""
    encoded = quote(handler[-_HANDLER_CHARACTERS_MAX:], errors="replace")
    return {**headers, APPLICATION_HEADER: f"handler={encoded}; {headers[APPLICATION_HEADER]}"}


def with_kinds(headers: Mapping[str, str], handlers: Mapping[str, str]) -> dict[str, str]:
    """Return a worker's headers for the leases of a queue. `handlers` maps each kind to the name of its function."""
    names = {kind: name[-_HANDLER_CHARACTERS_MAX:] for kind, name in handlers.items()}
    return {**headers, _KINDS_HEADER: urlencode(names, errors="replace")[:_KINDS_CHARACTERS_MAX]}


def with_failing(headers: Mapping[str, str], handlers: Iterable[FailingHandler]) -> dict[str, str]:
    """Return a worker's headers for the leases of a queue in which these handlers fail. They replace earlier ones."""
    items = [item for item in _failing_items(headers) if item.startswith(_LOCKS_PREFIX)]
    for handler in sorted(handlers, key=attrgetter("failures"), reverse=True)[:_FAILING_HANDLERS_MAX]:
        fields = {"failures": handler.failures, "since": handler.since_ms, "last": handler.last_ms}
        items.append(_failing_item(fields, handler.name, handler.error))
    return _with_failing_items(headers, items)


def with_locks(headers: Mapping[str, str], report: LockReport | None) -> dict[str, str]:
    """Return a worker's headers for the leases of a queue in which it keeps these locks. They replace earlier ones."""
    items = [item for item in _failing_items(headers) if not item.startswith(_LOCKS_PREFIX)]
    if report is not None:
        items.insert(0, _failing_item({"locks": report.locks, "since": report.since_ms}, report.name, report.error))
    return _with_failing_items(headers, items)


def _failing_item(numbers: Mapping[str, int], name: str, error: str) -> str:
    texts = {"handler": name[:_TEXT_CHARACTERS_MAX], "error": error[:_TEXT_CHARACTERS_MAX]}
    return urlencode({**numbers, **texts}, errors="replace")


def _failing_items(headers: Mapping[str, str]) -> list[str]:
    return [item for item in headers.get(_FAILING_HEADER, "").split(",") if item]


def _with_failing_items(headers: Mapping[str, str], items: list[str]) -> dict[str, str]:
    changed = {name: value for name, value in headers.items() if name != _FAILING_HEADER}
    if items:
        changed[_FAILING_HEADER] = ",".join(items)[:_FAILING_CHARACTERS_MAX]
    return changed


def with_changed_code(headers: Mapping[str, str]) -> dict[str, str]:
    """Return the headers of a worker whose handler processes no longer all run the code of its `app_version`."""
    started, separator, version = headers[APPLICATION_HEADER].partition("; version=")
    if not version:
        return dict(headers)
    suffix = "+changed"
    return {
        **headers,
        APPLICATION_HEADER: started + separator + version[: _VERSION_CHARACTERS_MAX - len(suffix)] + suffix,
    }
