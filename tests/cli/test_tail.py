"""`raftq tail` while messages are enqueued, leased and deleted."""

import signal

import msgspec
import pytest

from raftq.queues.commands import DeleteMessage, Enqueue, EnqueuePart
from tests.cli.conftest import Raftq
from tests.client.fake_nodes import without_delays
from tests.queues.conftest import blob


@pytest.mark.slow
async def test_new_messages_are_shown_and_stay(raftq: Raftq) -> None:
    await raftq("enqueue", "jobs", "old")
    process = await raftq.start("tail", "jobs", "--all")
    assert process.stdout is not None
    assert (await process.stdout.readline()).endswith(b"1-0-1  old\n")
    await raftq("lease", "jobs")
    await raftq("enqueue", "jobs", "two\nlines", "--priority", "9")
    assert (await process.stdout.readline()).endswith(b"1-9-2  two\\nlines\n")
    process.send_signal(signal.SIGINT)
    _, error = await process.communicate()
    assert (process.returncode, without_delays(error.decode()).strip()) == (130, "")
    stats = (await raftq("stats", "jobs", "--json")).json
    assert (stats["ready"], stats["leased"]) == (1, 1)


async def test_missed_messages_are_counted(raftq: Raftq) -> None:
    await raftq("enqueue", "jobs", "old")
    process = await raftq.start("tail", "jobs", "--all", "--json")
    assert process.stdout is not None
    assert msgspec.json.decode(await process.stdout.readline())["body"] == "old"
    # In one pass of the event loop, so that `tail` cannot read in between.
    raftq.node.replica.apply(Enqueue("default/jobs", [EnqueuePart(0, None, blob(b'"a"', b'"b"', b'"c"'))]))
    for number in (2, 4):
        raftq.node.replica.apply(DeleteMessage("default/jobs", 1, 0, number))
    assert msgspec.json.decode(await process.stdout.readline())["body"] == "b"
    assert await process.stdout.readline() == b'{"missed":2}\n'
    process.kill()
    await process.wait()
