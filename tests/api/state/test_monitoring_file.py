"""The file in which a node saves its monitoring data."""

from __future__ import annotations

from pathlib import Path
from threading import Event, Thread

import pytest

from raftq.api.state import monitoring_file
from raftq.api.state.consumer_records import SavedConsumers
from raftq.api.state.monitoring_file import MonitoringFile


def test_a_node_that_stops_during_a_write_keeps_the_newer_data(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The thread of the first write keeps running although its task was cancelled."""
    file, digest = MonitoringFile(tmp_path / "kept", SavedConsumers), monitoring_file.xxh3_64_digest
    begun, proceed = Event(), Event()

    def slow(body: bytes) -> bytes:
        if not begun.is_set():
            begun.set()
            assert proceed.wait(30)
        return digest(body)

    monkeypatch.setattr(monitoring_file, "xxh3_64_digest", slow)
    writes = [Thread(target=file.write, args=[SavedConsumers(since, {})]) for since in (1.0, 2.0)]
    writes[0].start()
    assert begun.wait(30)
    writes[1].start()
    writes[1].join(0.2)  # the second write must wait for the first
    proceed.set()
    for write in writes:
        write.join(30)
    kept = file.read()
    assert kept is not None
    assert kept.since == 2.0
