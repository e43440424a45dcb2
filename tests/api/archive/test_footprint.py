"""The archive's memory does not grow with the number of queues, and purges are stored compressed."""

import gc
import random
import tracemalloc
import zlib

import msgspec
import pytest

from raftq.node.archive import archive, compression, scan, segment, store, summaries
from raftq.queues import versions
from raftq.queues.archive.queries import Span
from raftq.queues.archive.records import FINISHED, Messages, Series
from raftq.queues.replicated_machine import QueueMachine
from tests.api.archive.conftest import BUDGET
from tests.api.archive.helpers import finish, flip
from tests.api.archive.purges_helpers import PATH, fill, rebuilt, states
from tests.api.repairs.replays_helpers import UNDO

BODIES = [{"order": number, "address": "12 Example Street, Springfield"} for number in range(100)]


@pytest.mark.slow
def test_full_files_keep_only_a_filter_in_memory(tmp_path, monkeypatch):
    monkeypatch.setattr(store, "_SEGMENT_CHUNKS_MAX", 500)

    def open_store():
        return store.Store(tmp_path, BUDGET, lambda: 1 << 40, lambda: 0)

    tracemalloc.start()
    try:
        written = open_store()
        for index in range(1, 6):
            record = Messages(index, 1, "acked", "", 1, None, 0, 1, 1, b"", True)
            records = [(Series(FINISHED, f"default/{index}-{number}"), record) for number in range(500)]
            written.write(store.Batch(Span(index - 1, 1, index, 1), records), FINISHED, {})
        written.close(FINISHED)
        loaded = open_store()
        gc.collect()
        held = tracemalloc.take_snapshot().filter_traces([tracemalloc.Filter(True, "*/node/archive/*")])
    finally:
        tracemalloc.stop()
    assert len(loaded.segments[FINISHED]) == 5
    assert sum(trace.size for trace in held.traces) < 2 * 5 * 8192


def test_a_summary_is_found_whatever_its_name_and_numbers():
    dice = random.Random(1)
    known = {
        Series(kind, "a/" + "q" * size): summaries.Summary(*(dice.getrandbits(dice.randint(1, 63)) for _ in range(8)))
        for kind in range(3)
        for size in range(1, 300, 7)
    }
    encoded = summaries.encode(9, known)
    assert {series: summaries.find(encoded, series) for series in known} == known
    assert summaries.find(encoded, Series(0, "a/qq")) is summaries.find(encoded, Series(3, "a/q")) is None


@pytest.mark.sweep
@pytest.mark.parametrize("damage", [lambda _: None, lambda path: path.unlink(), lambda path: flip(path, 9)])
async def test_full_files_are_searched_and_erased_whatever_happens_to_their_summaries(cluster, monkeypatch, damage):
    monkeypatch.setattr(store, "_SEGMENT_CHUNKS_MAX", 1)
    monkeypatch.setattr(scan, "_WORK_MAX", 1)
    monkeypatch.setattr(summaries.QueueFilter, "__contains__", lambda *_: True)
    client = await cluster.start()
    for number in range(6):
        await cluster.run_jobs(f"secret {number}", queue="other" if number % 2 else "jobs")
        await cluster.flush()
    for path in cluster.members[0].files()[:-1]:
        damage(path.with_suffix(".summary"))
    assert await cluster.bodies() == ["secret 4", "secret 2", "secret 0"]
    assert await cluster.bodies("order=oldest") == ["secret 0", "secret 2", "secret 4"]
    assert [queue["messages"] for queue in (await client("GET", "/v1/archive")).json["queues"]] == [3, 3]
    await client("POST", f"{PATH}/archive/forget")
    assert cluster.members[0].content().count(b"secret") == 3


async def test_nothing_of_a_deleted_queue_stays_in_memory_and_an_undo_still_finds_it(cluster):
    client = await cluster.start()
    [member] = cluster.members
    for method, path in (("POST", f"{PATH}/purge"), ("DELETE", PATH)):
        await client.enqueue(method)
        await client(method, path)
        cluster.expire()
    for _ in range(2):
        member.archive.before_checkpoint()
    assert not any(vars(member.archive.purges).values())
    await member.restart()
    assert not any(vars(member.archive.purges).values())
    assert await states(cluster) == ["complete", "complete"]
    assert (await finish(cluster, UNDO))["enqueued"] == 1


async def test_a_node_that_goes_back_to_its_checkpoint_records_the_rest_of_a_purge_again(cluster):
    client = await cluster.start()
    [member] = cluster.members
    await fill(cluster, {})
    await client("DELETE", PATH)
    checkpoint, applied = member.copy_of_tables(), len(cluster.log)
    member.archive.before_checkpoint()
    cluster.expire()
    member.archive.before_checkpoint()
    member.machine = client.replica.machine = QueueMachine(checkpoint, archive=member.archive)
    for meta, command in cluster.log[applied:]:
        member.apply(meta, command)
    assert len(list((await rebuilt(cluster, 0)).messages)) == 13


async def purge_bodies(cluster):
    await cluster.client.enqueue(*BODIES)
    await cluster.client("POST", f"{PATH}/purge")
    cluster.expire()
    await cluster.flush()


async def test_a_compressed_purge_is_searched_undone_and_erased(cluster):
    client = await cluster.start()
    [member] = cluster.members
    await purge_bodies(cluster)
    await member.restart()
    [path] = member.files("purged")
    assert path.stat().st_size < len(str(BODIES)) / 2
    assert len(await cluster.bodies("outcome=purged&text=Springfield")) == 100
    await finish(cluster, UNDO)
    assert [message["body"] for message in await client.lease(max=100)] == BODIES
    await client("POST", f"{PATH}/archive/forget")
    with path.open("rb") as file:
        chunks = list(segment.Segment.load(path)._walk(file.fileno()))
    assert {byte for _, chunk, end in chunks for byte in path.read_bytes()[end - chunk.size : end]} == {0}


async def test_nothing_is_compressed_while_a_node_can_be_rolled_back(cluster, monkeypatch):
    monkeypatch.setattr("tests.api.archive.conftest.VERSION_MAX", versions.ARCHIVE_COMPRESSION - 1)
    await cluster.start()
    await purge_bodies(cluster)
    assert cluster.members[0].content().count(b"Springfield") == 100


async def test_a_writer_that_falls_behind_stops_compressing(cluster):
    await cluster.start()
    cluster.members[0].archive._submitted_bytes += archive._BACKLOG_BYTES_MAX // 2
    await purge_bodies(cluster)
    assert cluster.members[0].content().count(b"Springfield") == 100


def test_random_bytes_are_stored_as_they_are():
    payload = b"\x91" + random.Random(1).randbytes(50_000)
    assert compression.compress(payload) == compression.decompress(payload) == payload


def test_compressed_bodies_that_resemble_each_other_are_compressed_together():
    rng = random.Random(1)
    shared = rng.randbytes(4000)
    payload = b"\x91" + b"".join(shared + rng.randbytes(500) for _ in range(30))
    stored = compression.compress(payload)
    assert (len(stored) < len(payload) / 4, compression.decompress(stored)) == (True, payload)


@pytest.mark.parametrize("window_bits", [9, 13, 15])
def test_a_zlib_stream_is_recognized_whatever_its_window(window_bits):
    payload = b"\x91" + b"body" * 1000
    assert compression.decompress(zlib.compress(payload, 1, window_bits)) == payload


@pytest.mark.parametrize("count", [1, 15, 16, 70_000])
def test_a_plain_payload_is_recognized_whatever_its_length(count):
    payload = msgspec.msgpack.encode([0] * count)
    assert compression.decompress(payload) == payload
