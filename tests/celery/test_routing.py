"""Bindings and temporary queues, in virtual time."""

import asyncio
import gc

import pytest

from raftq import NewMessage, Refused
from raftq.celery import routing, temporary_queues
from raftq.celery.temporary_queues import RENEWAL_SECONDS, TemporaryQueue, register_of
from tests.worker.memory_worker import with_memory_node


async def names(client):
    return [each["name"] for each in (*await client.queues(), *await client.topics())]


def listener(client, name="listener"):
    queue = TemporaryQueue(client, name)
    queue.bindings = frozenset([("shop", "topic", "order.*")])
    return queue


@with_memory_node
async def test_any_names_get_separate_queues_and_exchanges(client):
    valid = [routing.valid_name(name) for name in ("a-B", "a@B", "a:B", "x" * 120, "x" * 300, "x" * 301)]
    for name in valid:
        await routing.bind(client, name, "topic", name, "#")
    assert [await routing.route(client, name, "") for name in valid] == [[name] for name in valid]
    assert (len(set(valid)), valid[0]) == (6, "a-B")


def test_a_worker_finds_the_queues_that_an_older_producer_has_named():
    assert routing.valid_name("celery@Host.dq2") == "celery-Host.dq2-2d748d11"
    assert routing.valid_name("x" * 300) == "x" * 100 + "-1b432d13"


@pytest.mark.parametrize(
    ("kind", "binding_key", "matching"),
    [("fanout", "a", ["", "a", "*"]), ("direct", "*", ["*"]), ("topic", "", [""]), ("topic", "#", ["", "a", "*"])],
)
def test_each_type_of_exchange_reads_a_key_in_its_own_way(kind, binding_key, matching):
    assert [key for key in ("", "a", "*") if routing.matches(kind, binding_key, key)] == matching


@with_memory_node
async def test_a_fanout_exchange_has_one_binding_for_a_queue_whatever_its_key(client):
    for key in "a", "b":
        await routing.bind(client, "news", "fanout", "jobs", key)
    assert await names(client) == ["jobs", "news"]
    assert await routing.unbind(client, "news", "jobs", "c") == [("news", "fanout", "")]
    with pytest.raises(routing.NoRoute):
        await routing.route(client, "news", "a")


@with_memory_node
async def test_a_later_route_reads_only_the_topics_that_may_match(client, monkeypatch):
    async def subscriptions(topic, real=client.subscriptions):
        read.append(topic)
        return await real(topic)

    read = []
    for key in "a", "b", "c", "mail":
        await routing.bind(client, "mail", "direct", key, key)
    await routing.route(client, "mail", "a")
    monkeypatch.setattr(client, "subscriptions", subscriptions)
    assert await routing.route(client, "mail", "b") == ["b"]
    assert len(read) == 2


@with_memory_node
async def test_a_refused_binding_raises(client):
    with pytest.raises(Refused):
        await routing.bind(client, "shop", "topic", "jobs", "a" * 100_000)


@with_memory_node
async def test_a_declaration_keeps_the_settings_of_a_queue_that_was_created_meanwhile(client, monkeypatch):
    async def define_late(queue, real=client.define_queue, **options):
        await real(queue, {"max_failures": 7})
        await real(queue, **options)

    monkeypatch.setattr(client, "define_queue", define_late)
    assert await routing.declare_queue(client, "jobs") == 0
    await listener(client).declare()
    for queue in "jobs", "listener", register_of("listener"):
        assert (await client.queue_settings(queue))["max_failures"] == 7


@pytest.mark.sweep
@pytest.mark.parametrize("is_held_first", [False, True])
@with_memory_node
async def test_a_temporary_queue_is_restored_until_its_last_consumer_leaves_and_never_after(client, is_held_first):
    queue = listener(client)
    if is_held_first:
        await queue.hold()
    for _ in range(2):
        for _ in range(3):
            await queue.join()
        for _ in range(2):
            await queue.leave()
        await client.delete_queue("listener")
        await asyncio.sleep(2 * RENEWAL_SECONDS - 1)
        assert await routing.route(client, "shop", "order.new") == ["listener"]
        register = await client.stats(register_of("listener"))
        assert (register["leased"], register["ready"], register["totals"]["expired"]) == (1, 0, 0)
        await queue.leave()
        await asyncio.sleep(RENEWAL_SECONDS + 1)
        assert await names(client) == []


async def leave_behind(client, name, monkeypatch):
    """Create a temporary queue whose consumer was killed."""
    with monkeypatch.context() as patch:
        patch.setattr(temporary_queues, "ABSENCE_SECONDS", 1)
        await listener(client, name).renew()


@pytest.mark.sweep
@with_memory_node
async def test_a_sweep_removes_any_number_of_abandoned_queues(client, monkeypatch):
    for number in range(12):
        await leave_behind(client, f"killed{number}", monkeypatch)
        await client.define_queue(f"tasks{number}")
    await asyncio.sleep(2)
    await temporary_queues.sweep(client)
    assert [name for name in await names(client) if not name.startswith("tasks")] == []


@with_memory_node
async def test_a_listener_sweeps_and_ignores_tokens_that_do_not_belong_to_their_register(client, monkeypatch):
    await leave_behind(client, "killed", monkeypatch)
    await client.queue(register_of("foreign")).enqueue("no token")
    await client.queue(register_of("misplaced")).enqueue({"queue": "starting", "exchanges": []})
    await client.lease(register_of("misplaced"), lease_seconds=1)
    await listener(client, "starting").declare()
    await asyncio.sleep(2)
    await listener(client).join()
    await asyncio.sleep(1)
    assert [name for name in await names(client) if "killed" in name or name == "starting"] == ["starting"]
    assert len(await client.topics()) == 1


@with_memory_node
async def test_a_new_consumer_clears_the_tokens_of_killed_consumers(client, monkeypatch):
    for _ in range(3):
        await leave_behind(client, "listener", monkeypatch)
    await asyncio.sleep(2)
    await listener(client).renew()
    register = await client.stats(register_of("listener"))
    assert (register["leased"], register["ready"]) == (1, 0)


@pytest.mark.parametrize("has_task", [False, True])
@with_memory_node
async def test_a_task_behind_many_other_messages_keeps_its_temporary_queue(client, monkeypatch, has_task):
    async def peek_one(name, real=client.peek, **options):
        """A node ends a filtered page after a limited number of messages."""
        wanted = {each.id for each in (await real(name, **options)).messages}
        page = await real(name, **options | {"filter": None})
        page.messages[:] = [each for each in page.messages if each.id in wanted]
        return page

    queue = listener(client)
    await queue.join()
    await client.enqueue("listener", [NewMessage(body="event")] * 3)
    if has_task:
        await client.queue("listener").enqueue("", attributes={"task": "job"})
    monkeypatch.setattr(client, "peek", peek_one)
    await queue.leave()
    assert ("listener" in await names(client)) == has_task


@with_memory_node
async def test_a_temporary_queue_that_someone_has_deleted_leaves_nothing_behind(client):
    queue = listener(client)
    await queue.join()
    await client.delete_queue("listener")
    await queue.leave()
    assert await names(client) == []


@with_memory_node
async def test_a_queue_whose_removal_was_called_off_leaves_nothing_behind_later(client, monkeypatch):
    async def unbind_late(*arguments):
        monkeypatch.undo()
        await client.queue("listener").enqueue("", attributes={"task": "job"})
        return await routing.unbind(*arguments)

    queue = listener(client)
    await queue.join()
    monkeypatch.setattr(routing, "unbind", unbind_late)
    await queue.leave()
    assert await routing.route(client, "shop", "order.new") == ["listener"]
    assert await client.purge_queue("listener") == 1
    await queue.remove_if_unused()
    assert await names(client) == []


@pytest.mark.parametrize("method", ["delete_topic", "delete_queue"])
@with_memory_node
async def test_two_listeners_may_remove_the_same_queue(client, monkeypatch, method):
    async def delete_twice(name):
        await real(name)
        await real(name)

    real = getattr(client, method)
    queue = listener(client)
    await queue.join()
    monkeypatch.setattr(client, method, delete_twice)
    await queue.leave()
    assert await names(client) == []


@with_memory_node
async def test_a_temporary_queue_that_never_got_its_token_is_removed_too(client):
    queue = listener(client)
    await queue.declare()
    await queue.remove_if_unused()
    assert await names(client) == []


@pytest.mark.sweep
@with_memory_node
async def test_renewals_end_without_an_error_when_the_client_closes_at_the_exit_of_a_program(client, caplog):
    await listener(client).join()
    await client.close()
    await asyncio.sleep(RENEWAL_SECONDS + 1)
    gc.collect()  # asyncio logs the error of a task only when the task is freed
    assert "the client is closed" not in caplog.text
