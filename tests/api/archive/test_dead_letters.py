"""A dead-letter queue archives no more of a dead letter than the queue that it came from."""

import pytest

from raftq.node.archive import compression
from raftq.queues.commands import Expire
from tests.api.archive.helpers import finish
from tests.api.archive.purges_helpers import PATH
from tests.api.repairs.replays_helpers import REPLAY, UNDO

CARDS = "/v1/queues/cards"


@pytest.fixture(autouse=True)
def searchable_files(monkeypatch):
    monkeypatch.setattr(compression, "compress", bytes)


async def reject(cluster, queue, body, group="g", **settings):
    """Send a dead letter to the queue `jobs`."""
    await cluster.client("PUT", f"/v1/queues/{queue}", {"dead_letter_queue": "jobs", **settings})
    then = [{"queue": "next", "body": body}]
    message = {"body": body, "group": group, "attributes": {"of": f"shop of {queue}"}, "then": then}
    assert (await cluster.client("POST", f"/v1/queues/{queue}/messages", message)).status == 201
    await cluster.settle("reject", await cluster.client.lease(queue), queue)


@pytest.mark.sweep
@pytest.mark.parametrize("mode", ["no-bodies", "off"])
@pytest.mark.parametrize("path", [REPLAY, UNDO])
@pytest.mark.parametrize("settings", [{}, {"partitions": 2}], ids=str)
@pytest.mark.parametrize("is_deleted", [False, True])
async def test_a_shared_dead_letter_queue_withholds_only_excluded_messages(cluster, mode, path, settings, is_deleted):
    client = await cluster.start()
    await client("PUT", PATH, {"max_leased_per_group": 3} if settings else {})
    await client("PUT", CARDS, settings)
    await client("PUT", f"{CARDS}/archive", {"mode": mode})
    await reject(cluster, "mails", "first")
    await reject(cluster, "cards", "secret", **settings)
    await reject(cluster, "mails", "last")
    if is_deleted:
        await client("DELETE", CARDS)
        cluster.expire()
        await cluster.members[0].restart()
    await (client("POST", f"{PATH}/purge") if path == UNDO else cluster.settle("ack", await client.lease(max=3)))
    cluster.expire()
    listed = [(item["body"], item["has_body"]) for item in await cluster.messages("outcome=acked,purged")]
    assert listed == [("last", True), *[(None, False)] * (mode == "no-bodies"), ("first", True)]
    content = cluster.members[0].content()
    assert (b"secret" in content, b"shop of cards" in content) == (False, mode == "no-bodies")
    result = await finish(cluster, path)
    assert ("body" in result["left_out"]) == (path == UNDO or mode == "no-bodies")
    assert [message["body"] for message in await client.lease(max=3)] == ["first", "last"]


@pytest.mark.sweep
@pytest.mark.parametrize("is_purged", [False, True])
async def test_a_dead_letter_keeps_its_mode_in_a_second_dead_letter_queue(cluster, is_purged):
    client = await cluster.start()
    await client("PUT", "/v1/queues/retries", {"dead_letter_queue": "jobs"})
    await reject(cluster, "cards", "secret", dead_letter_queue="retries")
    await reject(cluster, "mails", "public", dead_letter_queue="retries")
    await client("PUT", f"{CARDS}/archive", {"mode": "no-bodies"})
    await cluster.settle("reject", await client.lease("retries", max=2), "retries")
    await (client("POST", f"{PATH}/purge") if is_purged else cluster.settle("ack", await client.lease(max=2)))
    cluster.expire()
    assert await cluster.bodies("outcome=acked,purged") == ["public", None]


@pytest.mark.parametrize("is_purged", [False, True])
async def test_a_dead_letter_keeps_its_mode_after_a_move(cluster, is_purged):
    client = await cluster.start()
    await reject(cluster, "cards", "secret", dead_letter_queue="dead")
    await reject(cluster, "mails", "public", dead_letter_queue="dead")
    await client("PUT", f"{CARDS}/archive", {"mode": "no-bodies"})
    assert (await client("POST", "/v1/queues/dead/move", {"to": "jobs"})).json["moved"] == 2
    await (client("POST", f"{PATH}/purge") if is_purged else cluster.settle("ack", await client.lease(max=2)))
    cluster.expire()
    assert await cluster.bodies("outcome=acked,purged") == ["public", None]


@pytest.mark.sweep
@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize(
    "settings", [{}, {"max_leased_per_group": 1}, {"fair": True}, {"fair": True, "max_leased_per_group": 1}], ids=str
)
async def test_a_purge_keeps_no_detail_of_an_excluded_dead_letter(cluster, settings, restarts):
    client = await cluster.start()
    assert (await client("PUT", PATH, settings)).status == 201
    await client("PUT", CARDS, {})
    await client("PUT", f"{CARDS}/archive", {"mode": "off"})
    for queue, word in [("cards", "secret"), ("mails", "public")] * 2:
        await reject(cluster, queue, word, group=f"{word} group")
    for message in await client.lease(max=2):
        await cluster.settle("extend", [message], progress=f"{message['body']} checkpoint")
        await cluster.settle("nack", [message], reason=f"{message['body']} reason", delay_seconds=0)
    await client("POST", f"{PATH}/purge")
    for _ in range(4):  # one step for each block
        cluster.apply(Expire(1))
    if restarts:
        await cluster.members[0].restart()
    cluster.expire()
    await cluster.flush()
    content = cluster.members[0].content()
    assert (b"secret" in content, b"public checkpoint" in content, b"public reason" in content) == (False, True, True)
    await finish(cluster, UNDO)
    for _ in range(2):
        [message] = await client.lease()
        assert (message["body"], message["group"]) == ("public", "public group")
        await cluster.settle("ack", [message])
    assert not await client.lease()


@pytest.mark.sweep
@pytest.mark.parametrize("mode", ["no-bodies", "off"])
@pytest.mark.parametrize("route", ["move", "redrive"])
async def test_a_restart_during_a_purge_withholds_the_details_of_moved_but_not_of_redriven_jobs(cluster, route, mode):
    client = await cluster.start()
    await client("PUT", CARDS, {})
    await client("PUT", f"{CARDS}/archive", {"mode": mode})
    await reject(cluster, "cards", "secret", dead_letter_queue="dead")
    await reject(cluster, "mails", "public", dead_letter_queue="dead")
    await client("PUT", PATH, {})
    assert (await client("POST", f"/v1/queues/dead/{route}", {"to": "jobs"})).status < 300
    cluster.expire()
    for message in await client.lease(max=2):
        await cluster.settle("extend", [message], progress=f"{message['body']} checkpoint")
        await cluster.settle("nack", [message], reason=f"{message['body']} reason", delay_seconds=0)
    await client("POST", f"{PATH}/purge")
    for _ in range(2):  # one step for each block
        cluster.apply(Expire(1))
    await cluster.members[0].restart()
    cluster.expire()
    await cluster.flush()
    content = cluster.members[0].content()
    assert b"public checkpoint" in content
    assert (b"secret checkpoint" in content) == (route == "redrive")
    assert (b"secret" in content) == (route == "redrive" or mode == "no-bodies")


async def test_a_new_queue_does_not_inherit_the_mode_of_a_deleted_one(cluster):
    client = await cluster.start()
    await reject(cluster, "cards", "old")
    await client("PUT", f"{CARDS}/archive", {"mode": "no-bodies"})
    await client("DELETE", CARDS)
    await reject(cluster, "cards", "new")
    await cluster.settle("ack", await client.lease(max=2))
    assert await cluster.bodies() == ["new", None]
