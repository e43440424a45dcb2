"""The archive files of released versions are read as they were written.

`python -m tests.storage.formats.real_archive` has recorded the files and the responses.
"""

import shutil
import sys
from pathlib import Path

import msgspec
import pytest

from raftq import Client
from raftq.node.archive.segment import SUFFIX, Segment
from raftq.queues import versions
from raftq.queues.archive.records import (
    EVENTS,
    FINISHED,
    LOGS,
    PURGED,
    REMAINS,
    TRACEBACKS,
    Cleared,
    Leftover,
    Logged,
    Messages,
)
from tests.node.helpers import AT, check
from tests.storage.formats.real_archive import FLAGS
from tests.storage.formats.real_node import Recorded, running
from tests.storage.helpers import FORMATS

RECORDED = sorted(file.parent for file in FORMATS.glob("*/archive/responses.json"))
TYPES = {FINISHED: Messages, PURGED: Messages, EVENTS: Cleared, REMAINS: Leftover, LOGS: Logged, TRACEBACKS: Logged}


@pytest.fixture(params=RECORDED, ids=[folder.parent.name for folder in RECORDED])
def released(request: pytest.FixtureRequest, tmp_path: Path) -> Path:
    """Return a copy with the name of its release, because reading a segment may rewrite it."""
    return Path(shutil.copytree(request.param, tmp_path / request.param.parent.name))


def test_released_segments_are_read_whole_with_and_without_their_summaries(released: Path) -> None:
    kinds = set()
    for path in (released / "n1" / "archive").glob(f"*{SUFFIX}"):
        written, summarized = path.read_bytes(), Segment.load(path)
        assert summarized is not None
        stored = summarized.read_summaries()
        assert {series: summarized.summary_of(series)[0] for series in stored} == stored
        path.with_suffix(".summary").unlink()
        segment = Segment.load(path)
        assert segment is not None
        assert (segment.span, segment.read_summaries()) == (summarized.span, stored)
        assert path.read_bytes() == written, "nothing is cut off as damaged"
        with path.open("rb") as file:
            for series in stored:
                for chunk in segment.chunks_of(series, file.fileno()):
                    payload = segment.read(series, chunk, file.fileno())
                    assert payload is not None
                    records = msgspec.msgpack.decode(payload, type=list[TYPES[series.kind]])
                    assert (records[0].index, records[-1].index) == (chunk.first_index, chunk.last_index)
                    kinds.add(series.kind)
        assert segment.damaged == []

    has_logs = versions.RELEASES[released.name] >= versions.JOB_LOGS
    assert kinds == (TYPES.keys() if has_logs else TYPES.keys() - {LOGS, TRACEBACKS})


@pytest.mark.slow  # starts a node
def test_a_node_searches_replays_and_undoes_from_a_released_archive(released: Path) -> None:
    recorded = msgspec.json.decode((released / "responses.json").read_bytes(), type=Recorded)
    raftq = [sys.executable, "-P", "-c", AT, str(recorded.at)]
    with running(raftq, released / "n1", *FLAGS) as (port, _), Client(f"http://127.0.0.1:{port}") as client:
        check(port, recorded.requests)
        client.replay_archived("mails")
        assert [one.body for one in client.lease("mails", max=10)] == [{"to": 0}, {"to": 1}, {"to": 2}, "new state"]
        for queue in ("purged", "deleted"):
            client.undelete_queue(queue)
            stats = client.stats(queue)
            assert (stats["ready"], stats["delayed"]) == (4, 1)
