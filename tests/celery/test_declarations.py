"""Many bindings, temporary queues and priorities."""

import ssl
from unittest import mock

import aiohttp
import pytest
from kombu import Queue, binding
from kombu.exceptions import OperationalError

from raftq.celery import declare, routing, temporary_queues
from raftq.celery.broker import broker_for
from raftq.celery.settings import read_settings
from raftq.client.client import AsyncClient
from raftq.client.errors import Unavailable
from raftq.node.local.polling import wait_until
from tests.celery.helpers import SHOP, finish_settlements, receive

pytestmark = pytest.mark.sweep


def temporary(name="listener", key="order.*"):
    return Queue(name, SHOP, key, auto_delete=True)


def names(site):
    """Return the queues and topics of the namespace."""
    return [each["name"] for each in (*site.client.queues(), *site.client.topics())]


def run(connection, function, *arguments):
    broker = broker_for(read_settings(connection))
    return broker.run(function(broker.client, *arguments))


def test_any_number_of_queues_share_the_default_key(site):
    queues = [Queue(f"q{number:02}") for number in range(66)]
    declare(app := site.app(task_queues=queues))
    declare(site.app("read:*", task_queues=queues))  # it finds every binding
    app.send_task("job", exchange="celery", routing_key="celery")
    assert [site.tasks(queue) for queue in ("q00", "q63", "q64", "q65")] == [["job"]] * 4
    with pytest.raises(OperationalError, match=r"celery\.key\.\*"):  # and not a task for only 64 queues
        site.app("produce:q*", "produce:celery").send_task("job", exchange="celery", routing_key="celery", declare=[])


def test_an_unbind_leaves_the_other_queues_of_the_key_bound(site):
    first, second = Queue("first", SHOP, "order.*"), Queue("second", SHOP, "order.*")
    with site.app().connection() as connection:
        first(connection).declare()
        second(connection).declare()
        first(connection).unbind_from(SHOP(connection), "order.*")
        assert run(connection, routing.route, "shop", "order.new") == ["second"]


def test_a_queue_has_any_number_of_keys(site):
    queue = Queue("many", [binding(SHOP, f"key.{number}.*") for number in range(66)])
    declare(site.app(task_queues=[queue]))
    declare(site.app("read:*", task_queues=[queue]))
    with site.app().connection() as connection:
        for key in "key.0.a", "key.65.a":
            connection.Producer().publish("", key, exchange="shop", headers={"task": key})
        assert (site.tasks("many"), site.tasks("many.bindings.1")) == (["key.0.a", "key.65.a"], [])
        queue(connection).unbind_from(SHOP(connection), "key.65.*")
        assert run(connection, routing.route, "shop", "key.64.a") == ["many"]
        with pytest.raises(routing.NoRoute):
            run(connection, routing.route, "shop", "key.65.a")
        queue(connection).delete()
        with pytest.raises(routing.NoRoute):
            run(connection, routing.route, "shop", "key.64.a")


def test_a_temporary_queue_is_removed_with_its_bindings_after_its_last_consumer(site):
    app = site.app()
    with app.connection() as first, app.connection() as second:
        first.Consumer([temporary()], callbacks=[print]).consume()
        with second.Consumer([temporary(key="refund")], callbacks=[print]):
            pass
        second.Producer().publish("unread", "order.new", exchange="shop")
        assert site.tasks("listener") == [None]
    assert names(site) == []


def test_an_exclusive_queue_without_a_consumer_ends_with_its_connection(site):
    with site.app().connection() as connection:
        Queue("listener", SHOP, "a", exclusive=True)(connection).declare()
    assert names(site) == []


@pytest.mark.parametrize("serializer", ["json", "pickle"])
def test_a_task_of_protocol_1_keeps_its_temporary_queue(site, serializer):
    with (app := site.app(task_protocol=1, task_serializer=serializer)).connection() as connection:
        app.send_task("job", queue=Queue("listener", SHOP, "a", exclusive=True), connection=connection)
    assert site.tasks("listener") == ["job"]


def test_a_consumer_that_starts_again_restores_its_queue_and_bindings(site):
    with site.app().connection() as connection:
        with (consumer := connection.Consumer([temporary()], callbacks=[print])):
            pass
        with consumer:
            assert run(connection, routing.route, "shop", "order.new") == ["listener"]


@pytest.mark.parametrize("reason", ["holds a task", "gets a task at the last moment", "is for tasks", "is older"])
def test_a_temporary_queue_stays_if_it(site, monkeypatch, reason):
    async def unbind_late(client, *arguments, real=routing.unbind):
        site.client.queue("listener").enqueue("late", attributes={"task": "job"})
        return await real(client, *arguments)

    app = site.app(task_queues=[temporary()] if reason == "is for tasks" else None)
    monkeypatch.setattr("raftq.celery.channel.current_app", app)
    if reason == "is older":
        site.client.define_queue("listener")
    if reason == "gets a task at the last moment":
        monkeypatch.setattr(routing, "unbind", unbind_late)
    with app.connection() as connection:
        with connection.Consumer([temporary()], callbacks=[print]):
            if reason == "holds a task":
                app.send_task("job", countdown=900, queue=temporary())
        assert run(connection, routing.route, "shop", "order.new") == ["listener"]


def test_a_task_that_is_sent_just_before_the_deletion_is_not_deleted(site, monkeypatch):
    async def delete_late(client, queue, real=routing.delete_queue):
        headers = {"Authorization": f"Bearer {site.token}", "Raftq-Namespace": site.namespace}
        body = {"messages": [{"body": {"headers": {}}, "attributes": {"task": "job"}}]}
        url, context = f"{site.node_url}/v1/queues/{queue}/messages", ssl.create_default_context(cafile=site.ca_file)
        async with aiohttp.ClientSession() as http, http.post(url, json=body, headers=headers, ssl=context) as response:
            assert response.status == 429  # a client waits for room, and then creates the queue again
        await real(client, queue)

    monkeypatch.setattr(routing, "delete_queue", delete_late)
    with site.app().connection() as connection, connection.Consumer([temporary()], callbacks=[print]):
        pass
    assert names(site) == []


def test_a_queue_that_a_worker_claims_during_its_removal_keeps_its_bindings_and_limit(site, monkeypatch):
    async def unbind_late(client, *arguments, real=routing.unbind):
        await temporary_queues.keep(client, "listener")
        return await real(client, *arguments)

    monkeypatch.setattr(routing, "unbind", unbind_late)
    with site.app().connection() as connection:
        with connection.Consumer([temporary()], callbacks=[print]):
            site.client.change_queue("listener", {"max_bytes": 5000})
        assert run(connection, routing.route, "shop", "order.new") == ["listener"]
    assert site.client.queue_settings("listener")["max_bytes"] == 5000


@pytest.mark.parametrize("successor", ["listener", "worker"])
def test_the_next_consumer_opens_a_queue_whose_removal_was_interrupted(site, monkeypatch, successor):
    async def fail(*_):
        raise Unavailable("no node responded")

    monkeypatch.setattr(routing, "delete_queue", fail)
    with site.app().connection() as connection, connection.Consumer([temporary()], callbacks=[print]):
        pass
    app = site.app(task_queues=[temporary()] if successor == "worker" else None)
    monkeypatch.setattr("raftq.celery.channel.current_app", app)
    with app.connection() as connection, connection.Consumer([temporary()], callbacks=[print]):
        assert site.client.queue_settings("listener")["max_bytes"] is None


def test_a_consumer_restores_a_queue_that_its_predecessor_has_just_deleted(site, monkeypatch):
    monkeypatch.setattr(temporary_queues, "RENEWAL_SECONDS", 9000)
    monkeypatch.setattr("raftq.celery.receiver._MISSING_QUEUE_SECONDS", 0.01)
    monkeypatch.setattr("raftq.client.consuming.consumer.WAIT_SECONDS", 0.05)
    with site.app().connection() as connection, connection.Consumer([temporary()], callbacks=[print]):
        [topic] = [each["name"] for each in site.client.topics()]
        site.client.delete_queue("listener")
        wait_until(lambda: site.client.subscriptions(topic), 120, "the queue is bound again")
        assert run(connection, routing.route, "shop", "order.new") == ["listener"]


def test_a_sweep_does_not_read_the_register_of_every_other_listener(site, monkeypatch):
    async def peek(client, queue, real=AsyncClient.peek, **options):
        peeked.append(queue)
        return await real(client, queue, **options)

    peeked = []
    for number in range(12):
        site.client.define_queue(temporary_queues.register_of(f"listener{number}"))
    monkeypatch.setattr(AsyncClient, "peek", peek)
    with site.app().connection() as connection:
        run(connection, temporary_queues.sweep)
    assert len(peeked) == 10


def test_a_worker_keeps_a_queue_that_a_producer_has_created_as_temporary(site, monkeypatch):
    site.app().send_task("job", queue=temporary())
    declare_as_worker = site.app(task_queues=[temporary()])
    monkeypatch.setattr("raftq.celery.channel.current_app", declare_as_worker)
    declare(declare_as_worker)
    assert temporary_queues.register_of("listener") not in names(site)


def test_a_sweep_removes_only_the_queues_whose_consumers_have_expired(site, monkeypatch):
    with site.app().connection() as connection:
        connection.Consumer([temporary("alive")], callbacks=[print]).consume()
        temporary("starting")(connection).declare()
        monkeypatch.setattr(temporary_queues, "ABSENCE_SECONDS", 0.001)
        monkeypatch.setattr(temporary_queues.TemporaryQueue, "_renew_forever", lambda queue: queue.client.queues())
        connection.Consumer([temporary("killed")], callbacks=[print]).consume()
        wait_until(lambda: site.tasks(temporary_queues.register_of("killed"), "ready"), 120, "the token expires")
        run(connection, temporary_queues.sweep)
        assert run(connection, routing.route, "shop", "order.new") == ["alive", "starting"]
        assert "killed" not in names(site)


def test_a_sweep_removes_an_exclusive_queue_whose_owner_died_before_it_consumed(site, monkeypatch):
    monkeypatch.setattr(temporary_queues.TemporaryQueue, "_renew_forever", lambda queue: queue.client.queues())
    with site.app().connection() as connection:
        for name, seconds in (("alive", 3600), ("killed", 0.001)):
            monkeypatch.setattr(temporary_queues, "ABSENCE_SECONDS", seconds)
            Queue(name, SHOP, "order.*", exclusive=True)(connection).declare()
        wait_until(lambda: site.tasks(temporary_queues.register_of("killed"), "ready"), 120, "the token expires")
        run(connection, temporary_queues.sweep)
        assert run(connection, routing.route, "shop", "order.new") == ["alive"]
    assert names(site) == []


def reject_one(connection, queue=None):
    """Let a listener reject a message, and stop."""
    with connection.Consumer([queue or temporary()], on_message=(messages := []).append):
        connection.Producer().publish("unwanted", "order.new", exchange="shop")
        while not messages:
            connection.drain_events(timeout=120)
        messages[0].reject()
        finish_settlements(messages[0])


@pytest.mark.parametrize("name", ["listener", "l" * 128])
def test_the_dead_letters_of_a_temporary_queue_go_with_it(site, name):
    with site.app().connection() as connection:
        reject_one(connection, temporary(name))
    assert names(site) == []


@pytest.mark.parametrize("tasks", [["job"], [None, "job"], ["job", None]])
def test_a_rejected_task_keeps_the_dead_letters_of_a_temporary_queue(site, tasks):
    messages = []
    with site.app().connection() as connection, connection.Consumer([temporary()], on_message=messages.append):
        for task in tasks:
            connection.Producer().publish("", "order.new", exchange="shop", headers={"task": task} if task else {})
        while len(messages) < len(tasks):
            connection.drain_events(timeout=120)
        for message in messages:
            message.reject()
            finish_settlements(message)
    assert (names(site), site.tasks("listener.dead")) == (["listener.dead"], tasks)


@pytest.mark.parametrize("reason", ["is empty", "has another message", "has a consumer", "is named by a setting"])
def test_a_queue_of_the_program_that_is_named_like_the_dead_letters_stays_if_it(site, reason):
    own = site.client.queue("listener.dead")
    own.define()
    if reason in ("has another message", "has a consumer"):
        own.enqueue("of the program")
    if reason == "has a consumer":
        site.client.ack("listener.dead", [site.client.lease("listener.dead")[0].receipt])

    with site.app().connection() as connection:
        temporary()(connection).declare()
        if reason == "is named by a setting":
            site.client.change_queue("listener", {"dead_letter_queue": "listener.dead"})
        if reason == "is empty":
            connection.Consumer([temporary()], callbacks=[print]).consume()
        else:
            reject_one(connection)
    assert names(site) == ["listener.dead"]


def test_the_dead_letters_that_an_earlier_listener_has_kept_stay(site):
    for settings in {"dead_letter_queue": "listener.dead"}, {}:
        with site.app().connection() as connection:
            temporary()(connection).declare()
            site.client.change_queue("listener", settings)
            reject_one(connection)
    assert site.tasks("listener.dead") == [None, None]


def test_the_dead_letters_stay_for_a_listener_that_creates_the_queue_again_during_its_removal(site, monkeypatch):
    async def delete_and_create(client, queue, real=routing.delete_queue):
        await real(client, queue)
        await client.define_queue(queue)

    monkeypatch.setattr(routing, "delete_queue", delete_and_create)
    with site.app().connection() as connection:
        reject_one(connection)
    assert site.tasks("listener.dead") == [None]


@pytest.mark.parametrize("failing", ["listener", "listener.dead", "kombu-consumers.listener"])
def test_a_sweep_completes_a_removal_that_was_interrupted_at_any_deletion(site, failing):
    async def delete(client, queue, real=AsyncClient.delete_queue):
        if queue == failing:
            raise Unavailable("no node responded")
        await real(client, queue)

    register = temporary_queues.register_of("listener")
    site.client.queue(register).enqueue({"queue": "listener", "exchanges": []})
    site.client.queue("listener").enqueue("unwanted")
    site.client.reject("listener", [site.client.lease("listener")[0].receipt])
    site.client.nack(register, [site.client.lease(register)[0].receipt], delay_seconds=0)  # as after a crash
    with site.app().connection() as connection:
        with mock.patch.object(AsyncClient, "delete_queue", delete), pytest.raises(Unavailable):
            run(connection, temporary_queues.sweep)
        run(connection, temporary_queues.sweep)
    assert names(site) == []


@pytest.mark.parametrize(("grants", "left"), [([], True), (["read"], True), (["admin", "consume"], False)])
def test_a_token_without_grants_on_the_dead_letters_still_removes_the_rest(site, grants, left):
    own = [f"{scope}:{name}" for scope in ("admin", "produce", "consume") for name in ("listener", "shop*", "kombu-*")]
    with site.app(*own, *(f"{scope}:listener.dead" for scope in grants)).connection() as connection:
        reject_one(connection)
    assert names(site) == ["listener.dead"] * left


def test_code_for_redis_can_read_the_length_of_a_queue(site):
    app = site.app()
    app.send_task("job")
    app.send_task("urgent", priority=9)
    with app.connection() as connection:
        assert list(map(connection.default_channel.client.llen, ("celery", "missing"))) == [2, 0]


def test_a_consumer_holds_exactly_one_token_after_a_renewal(site):
    with site.app().connection() as connection:
        connection.Consumer([temporary()], callbacks=[print]).consume()
        queue = connection.transport._declared.removable["listener"]
        run(connection, lambda _: queue.renew())
        register = temporary_queues.register_of("listener")
        assert (site.tasks(register, "leased"), site.tasks(register, "ready")) == ([None], [])


def test_a_listener_works_without_grants_for_the_clean_up(site):
    app = site.app("admin:listener", "consume:listener", "produce:listener", "admin:shop*", "read:shop*")
    with app.connection() as connection:
        connection.Producer().publish(["hello"], "order.new", exchange="shop", declare=[temporary()])
        assert receive(connection, [temporary()], 1)[0].payload == ["hello"]


@pytest.mark.parametrize(
    ("maximum", "priorities", "levels", "warning"),
    [
        (None, [0, 1, 5, 9], [0, 1, 5, 9], None),
        (None, [8, 50], [8, 9], "task_queue_max_priority"),
        (5, [1, 5], [1, 5], None),
        (10, [0, 1, 5, 8, 10], [0, 1, 5, 8, 9], "x-max-priority=10"),
        (100, [0, 1, 50, 100, 200], [0, 1, 5, 9, 9], "x-max-priority=100"),
    ],
)
def test_priorities_keep_their_order(site, caplog, monkeypatch, maximum, priorities, levels, warning):
    monkeypatch.setattr("raftq.celery.priorities._log._warned", set())
    app = site.app(task_queue_max_priority=maximum)
    for priority in priorities:
        app.send_task("job", priority=priority)
    assert sorted(message.priority for message in site.client.peek("celery").messages) == levels
    assert [warning in text for text in caplog.messages] == [True] * bool(warning)


def test_each_queue_behind_an_exchange_has_its_own_range_of_priorities(site, monkeypatch):
    queues = [Queue("wide", SHOP, "#", max_priority=90), Queue("plain", SHOP, "#")]
    declare(site.app(task_queues=queues))
    app = site.app("produce:*", "read:*", task_queues=queues, task_default_queue="plain")
    monkeypatch.setattr("raftq.celery.priorities.current_app", app)
    app.send_task("job", priority=8, exchange="shop", routing_key="a")
    assert [site.client.peek(queue.name).messages[0].priority for queue in queues] == [1, 8]


def test_a_deleted_exclusive_queue_that_had_no_consumer_is_not_restored(site):
    with site.app().connection() as connection:
        (queue := Queue("replies", SHOP, "order.*", exclusive=True)(connection)).declare()
        renewals = queue.channel._declared.removable["replies"]._renewals
        queue.delete()
        assert (renewals.done(), names(site)) == (True, [])
