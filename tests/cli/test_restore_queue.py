"""`raftq restore --queue`: a queue that somebody deleted comes back from a backup."""

import signal
from collections.abc import Sequence
from typing import Any

import pytest

from raftq.api.repairs import queue_copy
from raftq.api.routes.queues import queue_response
from raftq.cli.backups import restore_queue
from raftq.cli.backups.restore_modes import QueueRestore
from raftq.cli.common.table_output import format_utc
from raftq.node.exit_codes import Exit
from raftq.queues import message_format
from raftq.queues.views.view import PeekedMessage, QueueInfo
from tests.cli.conftest import Raftq
from tests.cli.restore_queue_helpers import BACKUP


def shown(info: QueueInfo) -> Any:
    return queue_response("", info.settings, info.options, info.partitions)


def content(found: Sequence[PeekedMessage]) -> list[Any]:
    """Return what a message keeps. The time until a delayed one is ready counts by the clock of the client."""
    return [
        (one.priority, message_format.unpack_message(message_format.expand(one.data))[:4], one.due_ms is None)
        for one in found
    ]


@pytest.mark.sweep
@pytest.mark.parametrize("queue", ["jobs", "fair", "grouped", "later", "parted", "orders"])
async def test_a_queue_has_its_settings_and_messages_again(
    raftq: Raftq, monkeypatch: pytest.MonkeyPatch, queue: str
) -> None:
    # A page numbers its messages of one priority together. Two messages keep their order, whatever their priorities.
    monkeypatch.setattr(queue_copy, "PAGE_MESSAGES", 2)
    namespace = ["--namespace", "other"] if queue == "orders" else []
    key = f"{namespace[-1] if namespace else 'default'}/{queue}"
    with restore_queue.open_backup(BACKUP) as view:
        # The recorded delays have ended by the real clock.
        recorded_ms = view.wall_ms
        monkeypatch.setattr("time.time", lambda: recorded_ms / 1000)
        monkeypatch.setattr("time.time_ns", lambda: recorded_ms * 1_000_000)
        known = view.queue(key)
        assert known is not None
        keys = [key] if known.partitions is None else [f"{key}.{at}" for at in range(known.partitions)]
        expected = [view.peek(one, "any", 1_000)[0] for one in keys]
    count = sum(map(len, expected))
    ended = await raftq("restore", str(BACKUP), "--queue", queue, "--as", "again", *namespace)
    assert (ended.code, ended.out.startswith(f"restored again with {count} message")) == (0, True), ended
    restored = raftq.node.replica.stale()
    now = restored.queue(key.replace(queue, "again"))
    assert now is not None
    assert shown(now) == shown(known)
    found = [restored.peek(one.replace(queue, "again"), "any", 1_000)[0] for one in keys]
    assert [content(some) for some in found] == [content(some) for some in expected] or known.partitions
    ended = await raftq("restore", str(BACKUP), "--queue", queue, "--as", "again", *namespace)
    assert (ended.code, "--add" in ended.error) == (Exit.REFUSED, True)
    await raftq("restore", str(BACKUP), "--queue", queue, "--as", "again", "--add", *namespace)
    assert (now := restored.queue(now.key)) is not None
    assert now.ready + now.delayed == count, "an interrupted restore continues"


@pytest.mark.sweep
@pytest.mark.parametrize("queue", ["jobs", "parted"])
async def test_a_restored_queue_that_was_purged_can_be_restored_again(raftq: Raftq, queue: str) -> None:
    counts = []
    for _ in range(2):
        assert (await raftq("restore", str(BACKUP), "--queue", queue, "--add")).code == 0
        info = raftq.node.replica.stale().queue(f"default/{queue}")
        assert info is not None
        counts.append(info.ready + info.delayed)
        assert (await raftq("queues", "purge", queue, "--yes")).code == 0
    assert counts[1] == counts[0] > 0


@pytest.mark.sweep
async def test_a_restore_that_is_resumed_after_six_days_adds_nothing_twice(raftq):
    counts = []
    for _ in range(2):
        assert (await raftq("restore", str(BACKUP), "--queue", "jobs", "--add")).code == 0
        counts.append(raftq.node.replica.stale().queue("default/jobs").enqueued)
        raftq.node.replica.later(6 * 86_400)
    assert counts[0] == counts[1] > 0


@pytest.mark.sweep
async def test_a_partition_is_not_restored_as_a_plain_queue_of_its_name(raftq: Raftq) -> None:
    restore = ("restore", str(BACKUP), "--queue")
    ended = await raftq(*restore, "parted.0", "--add")
    assert (ended.code, "--queue parted." in ended.error, "--as NAME" in ended.error) == (Exit.REFUSED, True, True)
    for allowed in (["parted.0", "--as", "single"], ["parted"], ["parted.0", "--add"]):
        ended = await raftq(*restore, *allowed)
        assert ended.code == 0, ended


def test_sigterm_reports_an_incomplete_restore(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftq.node.offline.restore.verify_backup", lambda *_: signal.raise_signal(signal.SIGTERM))
    before = signal.signal(signal.SIGINT, signal.default_int_handler)  # a background job ignores it
    try:
        with pytest.raises(SystemExit) as ended:
            restore_queue.restore_queue(BACKUP, QueueRestore(queue="jobs", target="jobs"))
    finally:
        signal.signal(signal.SIGINT, before)
    assert ended.value.code == 128 + signal.SIGTERM
    assert "the restore of jobs is incomplete" in capsys.readouterr().err


async def test_what_cannot_be_restored_is_named(raftq: Raftq) -> None:
    ended = await raftq("restore", str(BACKUP), "--queue", "nothing")
    assert (ended.code, "the backup has no queue default/nothing" in ended.error) == (Exit.REFUSED, True)
    for wrong in (["--as", "a"], ["--queue", "jobs", "--data", "new"]):
        assert (await raftq("restore", str(BACKUP), *wrong)).code == Exit.USAGE


@pytest.mark.parametrize(
    ("given", "token", "namespace"),
    [(None, None, "default"), (None, "*", "default"), (None, "team", "team"), ("team", "*", "team")],
)
def test_the_queue_is_in_the_namespace_of_the_request(given: str | None, token: str | None, namespace: str) -> None:
    """A cluster token, which may make backups, is for all namespaces."""
    assert restore_queue.effective_namespace(given, None if token is None else {"namespace": token}) == namespace


@pytest.mark.sweep
@pytest.mark.parametrize(
    "how", [["--queue", "jobs"], ["--data", "new"], ["--data", "n1", "--node-id", "n1", "--cluster-id", "c2"]]
)
async def test_every_restore_prints_the_time_of_the_backup_and_a_warning(raftq: Raftq, how: list[str]) -> None:
    with restore_queue.open_backup(BACKUP) as view:
        when = format_utc(view.wall_ms)
    ended = await raftq("restore", str(BACKUP), *how)
    assert (ended.code, when in ended.out, "finished after that will run again" in ended.out) == (0, True, True), ended
    assert ("These tokens of the backup stay valid" in ended.out) == ("--queue" not in how)
    if "n1" in how:
        ended = await raftq("recover", "--data", "n1", "--yes")
        assert (ended.code, when in ended.out, "may run again" in ended.out) == (0, True, True), ended
