"""Records in the data folder that a node has found its data damaged, so that a restart does not forget it."""

import time
from pathlib import Path

import structlog

from raftq.storage import damage_record

_log = structlog.get_logger("raftq.node")


def remember(folder: Path, error: BaseException) -> None:
    """Write the damage record if the fatal `error` proves that `folder` is damaged."""
    damage = damage_record.damage_of(error, time.time_ns() // 1_000_000)
    if damage is None:
        return
    try:
        damage_record.write(folder, damage)
    except OSError as failure:
        _log.error(f"cannot record that {folder} is damaged: {failure.strerror}. Do not start a node on this folder")
