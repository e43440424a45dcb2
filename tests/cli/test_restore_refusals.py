"""A restore reports what the nodes or the token cannot take. Any other refusal stops it."""

# ruff: noqa: F811 - imported fixtures

import pytest

from raftq import AsyncClient, NewMessage, NextMessage
from raftq.cli.backups.queue_copy import QueueCopier
from raftq.client.errors import Forbidden, error_for_refusal
from raftq.queues import message_format
from tests.api.token_helpers import bearer
from tests.cli.queue_copy_helpers import PROVENANCE, scene  # noqa: F401 - fixtures


def refuse_once(monkeypatch, method, status):
    original = getattr(AsyncClient, method)

    async def refuse(*_arguments, **_options):
        monkeypatch.setattr(AsyncClient, method, original)
        raise error_for_refusal(status, {"detail": "not here"})

    monkeypatch.setattr(AsyncClient, method, refuse)


@pytest.fixture
async def lost(scene):
    await scene.enqueue(NewMessage(body=1))
    await scene.client.pause("jobs", seconds=60)
    await scene.client.initialize_notes("jobs", {"ReceiveMessageWaitTimeSeconds": "5"})
    await scene.client.define_topic("sales")
    await scene.client.subscribe("sales", "jobs")
    await scene.client.signal("jobs", "paid", 1)
    await scene.lose()
    return scene


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("method", "status", "left_out"),
    [
        ("subscribe", 403, {"subscription": ["sales: not here"]}),
        ("copy_signals", 403, {"signal": ["not here"]}),
    ],
)
async def test_a_known_refusal_is_reported_and_the_rest_is_restored(lost, monkeypatch, method, status, left_out):
    refuse_once(monkeypatch, method, status)
    assert await lost.restore("--partial") == left_out
    assert (lost.bodies(), lost.copy().info.settings.paused) == ([b"1"], True)


@pytest.mark.sweep
@pytest.mark.parametrize("method", ["pause", "initialize_notes", "subscribe", "copy_signals", "enqueue_copies"])
async def test_another_refusal_stops_the_restore(lost, monkeypatch, method):
    refuse_once(monkeypatch, method, 507)
    ended = await lost.run("--partial")
    assert ended.code != 0
    assert "not here" in ended.error


async def test_an_existing_queue_keeps_its_archive_mode(scene):
    await scene.enqueue(NewMessage(body=1))
    await scene.client.set_archive_mode("jobs", "no-bodies")
    scene.back_up()
    await scene.client.define_queue("other", {})
    assert await scene.restore("--as", "other", "--add") == {"setting": ["archive was no-bodies"]}
    assert await scene.restore("--add") == {}


async def test_a_token_that_may_not_read_counts_what_it_has_added(scene, raftq):
    await scene.enqueue(NewMessage(body=1), NewMessage(body=2))
    await scene.client.enqueue("other", [NewMessage(body=3)])
    token = bearer(raftq.node, "produce:other", "admin:other")["Authorization"].removeprefix("Bearer ")
    raftq.node.tokens_required = True
    async with AsyncClient(raftq.node.url, token=token) as client:
        for expected in (2, 0), (0, 2):
            copier = QueueCopier(client, scene.copy(), "other", PROVENANCE)
            await copier.add()
            assert (copier.report.messages, copier.report.restored_before) == expected


async def restore_dead_letters(scene, raftq, *queues, is_admin=True):
    """Restore `jobs` as `other`, with a token that may also send to these queues. Return the report."""
    grants = ["read:other", *(f"produce:{name}" for name in ["other", *queues]), *["admin:other"] * is_admin]
    token = bearer(raftq.node, *grants)["Authorization"].removeprefix("Bearer ")
    raftq.node.tokens_required = True
    async with AsyncClient(raftq.node.url, token=token) as client:
        copier = QueueCopier(client, scene.copy(), "other", PROVENANCE)
        await copier.add()
    return copier.report


async def reject_two(scene, then):
    await scene.client.define_queue("orders", {"dead_letter_queue": "jobs"})
    await scene.client.define_queue("other", {})
    await scene.client.enqueue("orders", [NewMessage(body=1, then=then), NewMessage(body=2)])
    await scene.client.reject("orders", [each.receipt for each in await scene.client.lease("orders", max=2)])


def origins(scene):
    extensions = [message_format.extension_of(copy.message.data) for copy in scene.copy("default/other").messages]
    return [extension.dead and extension.dead.queue for extension in extensions]


async def test_a_token_for_a_queue_and_its_dead_letters_restores_them(scene, raftq):
    await reject_two(scene, then=[])

    await restore_dead_letters(scene, raftq, "orders")
    assert origins(scene) == ["default/orders"] * 2


@pytest.mark.sweep
@pytest.mark.parametrize("page_messages", [1, 100])
async def test_a_narrow_token_restores_no_dead_letter_without_its_origin(scene, raftq, monkeypatch, page_messages):
    monkeypatch.setattr("raftq.api.repairs.queue_copy.PAGE_MESSAGES", page_messages)
    await scene.enqueue(NewMessage(body=0))
    await reject_two(scene, then=[])

    with pytest.raises(Forbidden, match="lacks admin"):
        await restore_dead_letters(scene, raftq, "orders", is_admin=False)
    assert origins(scene) == []

    with pytest.raises(Forbidden, match=r"lacks .* To keep its origin, .* run the same command with --add"):
        await restore_dead_letters(scene, raftq)
    assert origins(scene) == ([None] if page_messages == 1 else [])

    await restore_dead_letters(scene, raftq, "orders")
    assert origins(scene) == [None, "default/orders", "default/orders"]


@pytest.mark.sweep
@pytest.mark.parametrize(("queues", "is_admin"), [(["orders"], True), (["mails"], True), (["orders", "mails"], False)])
async def test_a_token_that_would_lose_the_chain_of_a_dead_letter_is_refused_and_a_better_one_continues(
    scene, raftq, queues, is_admin
):
    await reject_two(scene, then=[NextMessage(queue="mails", body=3)])

    with pytest.raises(Forbidden, match=r"lacks (admin|produce on (orders|mails))"):
        await restore_dead_letters(scene, raftq, *queues, is_admin=is_admin)

    report = await restore_dead_letters(scene, raftq, "orders", "mails")
    assert (report.messages, origins(scene)) == (2, ["default/orders"] * 2)
    assert [bool(copy.then) for copy in scene.copy("default/other").messages] == [True, False]
