"""A further pass of a finished undo is not reported as done while it still copies signals."""

# ruff: noqa: F811 - imported fixtures

import pytest

from raftq.api.archive.reader import ArchiveReader
from tests.cli.repairs_helpers import site  # noqa: F401 - a fixture


@pytest.mark.sweep
async def test_the_parts_return_although_the_old_name_has_got_a_signal_since(site):
    await site.cluster.client("PUT", "/v1/batches/b", {})
    await site.send()
    await site.send(batch="b")
    await site.cause_need_for("undo of a purge")
    await site.repair("undo of a purge", "--to", "eu")
    await site.client.signal("jobs", "paid")

    ended = await site.repair("undo of a purge", "--to", "eu", "--with-parts", "--json")

    assert (ended.json["enqueued"], site.copy("eu").info.ready) == (2, 2)


async def test_a_partial_undo_of_a_queue_with_signals_is_completed_by_one_command(site, monkeypatch):
    async def no_remains(*_):
        for record in ():
            yield record

    await site.send()
    await site.client.signal("jobs", "paid")
    await site.cause_need_for("undo of a deletion")
    with monkeypatch.context() as patch:
        patch.setattr(ArchiveReader, "has_gap", lambda *_: True)
        patch.setattr(ArchiveReader, "remains", no_remains)
        assert (await site.repair("undo of a deletion", "--partial", "--json")).json["enqueued"] == 0

    ended = await site.repair("undo of a deletion", "--json")

    assert (ended.json["enqueued"], site.copy("jobs").info.ready) == (1, 1)
