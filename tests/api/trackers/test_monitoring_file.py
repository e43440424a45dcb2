"""The file in which a node saves its monitoring data."""

from pathlib import Path
from threading import Event, Thread

import pytest
from structlog.testing import capture_logs

from raftq.api.trackers import monitoring_file
from raftq.api.trackers.consumer_records import SavedConsumers
from raftq.api.trackers.monitoring_file import MonitoringFile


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


@pytest.mark.parametrize(
    ("content", "reason"),
    [
        *[(torn, "it is damaged") for torn in (b"", b"raftq his", b"raftq history 1", bytes(20))],
        (b"raftq history 2\n", "another version of raftq has written it"),
    ],
)
def test_only_a_complete_header_is_blamed_on_another_version(tmp_path: Path, content: bytes, reason: str) -> None:
    (tmp_path / "kept").write_bytes(content)
    with capture_logs() as logs:
        assert MonitoringFile(tmp_path / "kept", SavedConsumers).read() is None
    assert [line["reason"] for line in logs] == [reason]
