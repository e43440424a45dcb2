"""Celery's producers and kombu's consumers against a node."""

import asyncio
import json
import math
import random
import secrets
import zlib
from datetime import UTC, datetime

import pytest
from celery.exceptions import ImproperlyConfigured
from kombu import Exchange, Message, Queue, binding
from kombu.common import Broadcast
from kombu.exceptions import OperationalError

from raftq import AsyncClient, Busy, NewMessage, OutcomeUnknown
from raftq.celery import declare, envelope, large_replies, routing
from raftq.celery.broker import close_brokers
from raftq.node.local.polling import wait_until
from tests.celery.helpers import SHOP, receive

ROUTED = [Queue("one", SHOP, "a.*"), Queue("many", [binding(SHOP, "a.#"), binding(SHOP, "b")])]


@pytest.mark.sweep
def test_a_task_is_readable_and_has_the_clusters_delay(site):
    site.app().send_task("shop.add", [1, 2], {"to": "Zoë"}, countdown=900)
    [message] = site.client.peek("celery", state="delayed").messages
    assert all(text in json.dumps(message.body, ensure_ascii=False)[:120] for text in ("shop.add", "1, 2", "Zoë"))


@pytest.mark.sweep
@pytest.mark.parametrize("options", [{"unknown": object()}, {"serializer": "pickle"}, {"compression": "zlib"}])
def test_arguments_and_headers_keep_their_values(site, options):
    app, now = site.app(), datetime.now(UTC)
    app.send_task("job", ["é", 2**70, now], headers={"at": now}, queue="mails:ü", **options)
    with app.connection() as connection:
        [message] = receive(connection, [Queue("mails:ü")], 1)
    assert (message.payload[0], message.headers["at"]) == (["é", 2**70, now], now)


def test_an_undecodable_file_name_is_a_valid_argument(site):
    (app := site.app()).send_task("job", ["caf\udce9"], {"to": "\udce9"})
    with app.connection() as connection:
        assert receive(connection, [Queue("celery")], 1)[0].payload[:2] == [["caf\udce9"], {"to": "\udce9"}]


@pytest.mark.sweep
@pytest.mark.parametrize("value", [math.inf, "caf\udce9", {"__type__": "unknown", "__value__": 1}])
def test_a_header_that_is_no_standard_json_keeps_its_value(site, value):
    (app := site.app()).send_task("job", headers={"odd": value, "at": (now := datetime.now(UTC))})
    with app.connection() as connection:
        [message] = receive(connection, [Queue("celery")], 1)
    assert (message.headers["odd"], message.headers["at"]) == (value, now)


@pytest.mark.sweep
@pytest.mark.parametrize("serializer", ["json", "pickle"])
def test_arguments_just_below_the_limit_fit(site, serializer):
    rows = [{"id": secrets.token_hex(4), "state": "paid"} for _ in range(27_000)]  # 999 kB as JSON
    (app := site.app()).send_task("job", [rows, b"x" * 2**19 if serializer == "pickle" else ""], serializer=serializer)
    with app.connection() as connection:
        assert receive(connection, [Queue("celery")], 1)[0].payload[0][0] == rows


@pytest.mark.sweep
def test_a_reply_may_exceed_the_size_limit(site):
    app, reply = site.app(), {"worker": secrets.token_urlsafe(2**20) + '"é'}
    with app.connection() as connection:
        (queue := app.control.mailbox.reply_queue)(connection).declare()
        node = app.control.mailbox.Node("worker", channel=connection.channel())
        node.reply(reply, queue.exchange.name, queue.routing_key, "ticket")
        assert receive(connection, [queue], 1)[0].payload == reply


def test_the_parts_of_concurrent_replies_do_not_mix():
    bodies = [{"worker": letter * 2**20} for letter in "ab"]
    first, second = (large_replies.split(NewMessage(body=body), str(number)) for number, body in enumerate(bodies))
    assembler = large_replies.Assembler()
    joined = [assembler.add(part.body) for pair in zip(first, second, strict=True) for part in pair]
    assert [body for body in joined if body] == bodies


def test_a_large_task_that_celery_has_compressed_is_not_compressed_again():
    body = zlib.compress(b"x" * 2**20, level=0)
    content = {"content_type": "application/data", "content_encoding": "binary", "properties": {}}
    packed = envelope.pack(content | {"body": body, "headers": {"compression": "application/x-gzip"}}, "", "celery")
    assert Message(**envelope.unpack(packed.body)).body == b"x" * 2**20


@pytest.mark.sweep
def test_a_refused_event_does_not_take_others_with_it(site):
    declare(app := site.app())
    with app.events.default_dispatcher() as events:
        for text in "first", secrets.token_urlsafe(2**20), "last":
            events.send("task-failed", traceback=text)
    close_brokers()
    assert len(site.tasks("celeryev")) == 2


def test_an_explicit_connection_timeout_limits_an_attempt(site, monkeypatch):
    monkeypatch.setattr(AsyncClient, "read", lambda *_: asyncio.Event().wait())
    app = site.app(broker_connection_timeout=0.01)
    with app.connection() as connection, pytest.raises(OperationalError, match="broker_connection_timeout"):
        connection.ensure_connection(max_retries=0)


def test_a_retry_policy_does_not_break_later_connections(site):
    (app := site.app()).send_task("job", retry_policy={"retry_errors": (KeyError,), "on_revive": None})
    with app.connection() as connection:
        assert receive(connection, [Queue("celery")], 1)


@pytest.mark.sweep
def test_a_worker_starts_if_its_revoked_tasks_are_too_many_to_send(site, caplog):
    revoked = random.Random(0).randbytes(2**20).hex()  # too large even when it is compressed
    site.app().control.broadcast("hello", {"from_node": "worker", "revoked": {revoked: 1}})
    assert "cannot ask the other workers" in caplog.text


def test_a_full_cluster_fails_a_command_and_does_not_block_a_reply(site, monkeypatch):
    async def refuse(_client, queue, *_, **__):
        assert queue not in refused, "kombu would retry forever"
        refused.append(queue)
        if queue.startswith("reply."):
            await asyncio.Event().wait()
        raise Busy(429, {"detail": "full"})

    app, refused = site.app(), []
    monkeypatch.setattr(AsyncClient, "enqueue", refuse)
    with pytest.raises(OperationalError, match="full"):
        app.control.revoke("unwanted")
    with app.connection() as connection:
        app.control.mailbox.Node("worker", channel=connection.channel()).reply("pong", "reply.celery.pidbox", "a", "1")
    wait_until(lambda: len(refused) == 2, 120, "the reply is being sent")


@pytest.mark.sweep
@pytest.mark.parametrize(("reverse", "order"), [(False, "950"), (True, "059")])
def test_priorities(site, reverse, order):
    app = site.app(options={"reverse_priorities": reverse})
    for priority in 5, 0, 9:
        app.send_task(str(priority), priority=priority)
    assert site.tasks(state="ready") == list(order)


@pytest.mark.sweep
def test_a_topic_exchange_routes_exactly_and_refuses_a_task_without_a_queue(site):
    declare(site.app(task_queues=ROUTED))
    app = site.app(
        "read:shop", "read:shop.key.*", "produce:one", "produce:many", task_queues=ROUTED, task_default_queue="one"
    )
    for key in "a", "a.x", "a.x.y", "b":
        app.send_task(key, exchange="shop", routing_key=key)
    with pytest.raises(OperationalError, match="no queue is bound"):
        app.send_task("c", exchange="shop", routing_key="c")
    assert (site.tasks("one"), site.tasks("many")) == (["a.x"], ["a", "a.x", "a.x.y", "b"])


@pytest.mark.sweep
@pytest.mark.parametrize("kind", ["direct", "topic"])
def test_a_slow_bind_keeps_the_key_that_was_bound_meanwhile(site, monkeypatch, kind):
    async def subscribe_late(client, *arguments):
        monkeypatch.undo()
        await routing.bind(client, "shop", kind, "one", "fast")
        await client.subscribe(*arguments)

    monkeypatch.setattr(AsyncClient, "subscribe", subscribe_late)
    with site.app().connection() as connection:
        (queue := Queue("one", Exchange("shop", kind), "slow")(connection)).declare()
        for key in "fast", "slow":
            connection.Producer().publish("", key, exchange="shop", headers={"task": key})
        queue.unbind_from(queue.exchange, "slow")
        with pytest.raises(OperationalError, match="no queue is bound"):
            connection.Producer().publish("", "slow", exchange="shop")
        connection.Producer().publish("", "fast", exchange="shop", headers={"task": "fast"})
    assert site.tasks("one") == ["fast", "slow", "fast"]


@pytest.mark.sweep
def test_exchanges_with_similar_names_share_no_bindings(site):
    names = "auth", "auth.key", "auth.key.rotation"
    declare(app := site.app(task_queues=[Queue(name, Exchange(name, "topic"), "#") for name in names]))
    app.send_task("job", queue="auth")
    assert [site.tasks(name) for name in names] == [["job"], [], []]


@pytest.mark.sweep
def test_the_default_exchange_needs_no_further_grant(site):
    declare(site.app())
    site.app("produce:celery").send_task("job", exchange="celery", routing_key="celery")
    assert site.tasks() == ["job"]


def test_every_listener_gets_a_broadcast(site):
    app = site.app(task_queues=[queue := Broadcast("all")])
    with app.connection() as first, app.connection() as second:
        for connection in first, second:
            queue(connection).declare()
        app.send_task("reload", queue="all")
        assert [receive(each, [queue], 1)[0].headers["task"] for each in (first, second)] == ["reload"] * 2


@pytest.mark.sweep
def test_a_refused_task_or_declaration_raises(site):
    with pytest.raises(OperationalError, match="cannot create the queue celery"):
        site.app("produce:celery").send_task("job")
    with pytest.raises(OperationalError, match="pass a reference"):
        site.app().send_task("job", [secrets.token_urlsafe(2**20)])
    with pytest.raises(OperationalError, match="produce"):
        site.app("read:celery").send_task("job")
    assert site.tasks() == []


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("method", "route"), [("enqueue", {"queue": "celery"}), ("transact", {"queue": "one", "routing_key": "a.b"})]
)
def test_a_publish_that_kombu_repeats_is_stored_once(site, monkeypatch, method, route):
    async def lose_response(*arguments, **options):
        monkeypatch.undo()
        await getattr(AsyncClient, method)(*arguments, **options)
        lost.append(method)
        raise OutcomeUnknown("lost")

    app, lost = site.app(task_queues=ROUTED), []
    monkeypatch.setattr(AsyncClient, method, lose_response)
    for name in "first", "retry with the same id":
        app.send_task(name, task_id="same", **route)
    assert lost
    assert site.tasks(route["queue"]) == ["first", "retry with the same id"]


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("settings", "text"),
    [
        ({"result_backend": "rpc://"}, "rpc://"),
        ({"task_queues": [Queue("celery", max_length=5)]}, "x-max-length"),
        ({"task_queues": [Queue("celery", Exchange("h", "headers"))]}, "direct, topic and fanout"),
    ],
)
def test_unsupported_settings_are_refused(site, settings, text):
    with pytest.raises(ImproperlyConfigured, match=text):
        site.app(**settings).send_task("job")


def test_a_task_does_not_overtake_a_revoke(site, monkeypatch):
    async def peek(client, queue, wait_seconds=0, real=AsyncClient.peek, **options):
        if wait_seconds:
            await asyncio.Event().wait()
        return await real(client, queue, **options)

    monkeypatch.setattr(AsyncClient, "peek", peek)
    app = site.app()
    with app.connection() as connection:
        (commands := app.control.mailbox.get_queue("worker"))(connection).declare()
        app.control.revoke(app.send_task("job").id)
        first, _ = receive(connection, [commands, Queue("celery")], 2)
    assert first.payload["method"] == "revoke"


@pytest.mark.sweep
def test_a_later_task_does_not_overtake_its_revoke(site, monkeypatch):
    """The consumer has already checked for commands, before it delivered the first task."""

    async def peek(client, queue, wait_seconds=0, real=AsyncClient.peek, **options):
        if wait_seconds:
            await asyncio.Event().wait()
        return await real(client, queue, **options)

    monkeypatch.setattr(AsyncClient, "peek", peek)
    app, messages = site.app(), []
    with app.connection() as connection:
        queues = [app.control.mailbox.get_queue("worker"), Queue("celery")]
        with connection.Consumer(queues, on_message=messages.append):
            app.send_task("first")
            connection.drain_events(timeout=120)
            app.control.revoke("second")
            app.send_task("second", task_id="second")
            connection.drain_events(timeout=120)
    assert "task" not in messages[1].headers


@pytest.mark.sweep
def test_a_busy_queue_does_not_starve_another_and_the_prefetch_limit_holds(site):
    app, held, served = site.app(), [], []
    for queue in "a" * 10 + "b" * 10:
        app.send_task(queue, queue=queue)
    queues = [Queue("a"), Queue("b")]
    with app.connection() as connection, connection.Consumer(queues, on_message=held.append, prefetch_count=1):
        while len(set(served)) < 2 or len(served) < 6:
            while not held:
                connection.drain_events(timeout=120)
            connection.drain_events(timeout=120)
            [message] = held
            served.append(message.headers["task"])
            held.pop().ack()
            app.send_task(served[-1], queue=served[-1])  # so no queue ever runs empty
            assert len(served) < 200


@pytest.mark.sweep
def test_a_message_of_another_program_is_kept(site):
    site.client.queue("celery").enqueue("hello")
    (app := site.app()).send_task("job")
    with app.connection() as connection:
        receive(connection, [Queue("celery")], 1, no_ack=True)
    assert [message.body for message in site.client.peek("celery", state="any").messages] == ["hello"]


@pytest.mark.extended
@pytest.mark.real_node
def test_a_purge_is_archived_and_control_messages_are_not(site):
    declare(app := site.app())
    app.send_task("job")
    assert app.control.purge() == 1
    wait_until(lambda: site.client.archived_purges("celery").purges, 120, "the purge is archived")
    modes = {queue["name"]: site.client.archive_settings(queue["name"]).mode for queue in site.client.queues()}
    assert modes == {"celery": "on", "celery.pidbox": "off", "reply.celery.pidbox": "off", "celeryev": "off"}


def test_a_token_that_cannot_see_a_binding_gets_an_error_from_unbind(site):
    declare(site.app(task_queues=[queue := ROUTED[0]]))
    with site.app("admin:shop").connection() as connection, pytest.raises(OperationalError, match=r"shop\.key\.\*"):
        queue(connection).unbind_from(queue.exchange, "a.*")
