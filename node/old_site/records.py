"""The files in which a data folder remembers its cluster's recoveries, and that its cluster has been replaced.

They are not part of the replicated state, so they outlast a re-seed, and releases that do not know them ignore them.
"""

from collections.abc import Sequence
from pathlib import Path
from typing import Final

import msgspec
import structlog

from raftq.node.credentials import secret_file
from raftq.replication.network.wire import Recovery
from raftq.storage.fsync import sync_folder

#: The recoveries from which the cluster descends, the oldest first.
RECOVERIES: Final = "recoveries.json"
#: The recovery that has stopped this node from serving clients.
REPLACED: Final = "replaced.json"
#: A Unix time in milliseconds. An operator has overruled the recoveries up to this time, so they do not stop this node.
SERVE_AGAIN: Final = "serve-again"

_log = structlog.get_logger("raftq.node")


def read_recoveries(folder: Path, cluster_id: str) -> list[Recovery]:
    """Return the recoveries that have led to this cluster, without those that were interrupted."""
    recoveries = _read(folder / RECOVERIES, list[Recovery]) or []
    while recoveries and recoveries[-1].cluster_id != cluster_id:
        recoveries.pop()
    return recoveries


def write_recoveries(folder: Path, recoveries: Sequence[Recovery]) -> None:
    """Raises OSError."""
    _write(folder / RECOVERIES, msgspec.json.encode(recoveries))


def read_replaced(folder: Path, cluster_id: str) -> Recovery | None:
    recovery = _read(folder / REPLACED, Recovery)
    return recovery if recovery is not None and recovery.old_cluster_id == cluster_id else None


def write_replaced(folder: Path, recovery: Recovery) -> None:
    """Raises OSError."""
    _write(folder / REPLACED, msgspec.json.encode(recovery))


def may_serve_again(folder: Path, recovery: Recovery) -> bool:
    return recovery.at_ms <= _overruled_until_ms(folder)


def allow_serving(folder: Path, now_ms: int) -> Recovery | None:
    """Overrule the recovery that has stopped this node, and return it. Raises OSError.

    A node that is not stopped may yet learn of the stop, so there all recoveries up to `now_ms` are overruled.
    """
    recovery = _read(folder / REPLACED, Recovery)
    if recovery is not None and may_serve_again(folder, recovery):
        recovery = None
    until_ms = max(now_ms if recovery is None else recovery.at_ms, _overruled_until_ms(folder))
    _write(folder / SERVE_AGAIN, msgspec.json.encode(until_ms))
    return recovery


def _overruled_until_ms(folder: Path) -> int:
    path = folder / SERVE_AGAIN
    try:
        return int(path.read_bytes() or 1000 * path.stat().st_mtime)  # 0.6.0 wrote an empty file
    except OSError, ValueError:
        return -1


def forget_replacement(folder: Path) -> None:
    """Delete what concerns only the folder's previous cluster. Raises OSError."""
    for name in (REPLACED, SERVE_AGAIN):
        (folder / name).unlink(missing_ok=True)


def _write(path: Path, content: bytes) -> None:
    """Root may run this in a folder of the service user, so the temporary file must be new, and not a link."""
    secret_file.replace(path, content)
    sync_folder(path.parent)


def _read[T](path: Path, kind: type[T]) -> T | None:
    try:
        return msgspec.json.decode(path.read_bytes(), type=kind)
    except FileNotFoundError:
        return None
    except (OSError, ValueError) as error:
        _log.warning("the record of a recovery cannot be read, and is ignored", file=str(path), reason=str(error))
        return None
