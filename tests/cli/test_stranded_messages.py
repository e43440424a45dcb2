"""`raftq restore --stranded` brings over the old site's messages that the recovered cluster lacks, and no others."""

from __future__ import annotations

import pytest

from raftq.api.state.member_reports import MemberReport
from raftq.cli.backups import restore_queue, stranded_messages
from raftq.client.models import NewMessage
from raftq.node.exit_codes import Exit
from tests.cli.conftest import Raftq
from tests.cli.queue_copy_helpers import Scene, scene  # noqa: F401 - a fixture
from tests.cli.restore_queue_helpers import BACKUP
from tests.cli.stranded_messages_helpers import recovery


async def test_only_stranded_messages_are_added_and_only_once(
    scene: Scene,  # noqa: F811
    raftq: Raftq,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    replica, client = raftq.node.replica, scene.client
    await scene.enqueue(NewMessage(body="old"))
    recovered = recovery(replica.clock_ms, replica.clock_ms + 2000)
    replica.later(1)  # enqueued before the recovery point, but acknowledged after it
    await scene.enqueue(NewMessage(body="stranded"), NewMessage(body="repeated", dedup_id="7"))
    await client.define_queue("parts", {"partitions": 2})
    await client.enqueue("parts", [NewMessage(body="in a new queue")])
    scene.back_up()
    monkeypatch.setattr(stranded_messages, "open_backup", restore_queue.open_backup)
    for queue in ("jobs", "parts"):
        await client.delete_queue(queue)
    await scene.enqueue(NewMessage(body="old"), NewMessage(body="repeated", dedup_id="7"))
    raftq.node.api.shared.members.own = lambda: MemberReport(recoveries=[recovered])

    for added in (1, 0):
        ended = await raftq("restore", str(BACKUP), "--stranded", "--json")
        assert (ended.code, ended.json["queues"]) == (0, {"jobs": added, "parts": added})
        assert scene.bodies() == [b'"old"', b'"repeated"', b'"stranded"']


async def test_a_backup_of_another_cluster_is_refused(raftq: Raftq) -> None:
    ended = await raftq("restore", str(BACKUP), "--stranded")
    assert (ended.code, "has no record of a recovery" in ended.error) == (Exit.REFUSED, True)


def test_the_millisecond_of_the_last_entry_is_copied_if_the_standby_may_lack_a_part_of_it() -> None:
    assert [stranded_messages.first_missing_ms(recovery(5000, point)) for point in (4999, 5001, 6000)] == [
        5000,
        5000,
        5001,
    ]
