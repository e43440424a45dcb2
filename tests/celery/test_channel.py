"""The methods of a channel and a connection, as kombu and applications call them."""

import itertools
import os
import stat
from types import SimpleNamespace

import pytest
from celery.exceptions import ImproperlyConfigured
from celery.utils.nodenames import worker_direct
from celery.worker import consumer
from kombu import Connection, Exchange, Queue
from kombu.asynchronous import Hub
from kombu.common import Broadcast
from kombu.exceptions import ChannelError, OperationalError

from raftq import AsyncClient, Forbidden
from raftq.celery import declare, worker_hooks
from raftq.celery.broker import close_brokers
from raftq.celery.inbox import Inbox
from raftq.celery.routing import NoRoute
from tests.celery.helpers import SHOP, receive


@pytest.fixture
def connection(site):
    with site.app().connection() as connection:
        yield connection


@pytest.fixture
def channel(connection):
    return connection.default_channel


def publish(channel, task, **route):
    channel.basic_publish(channel.prepare_message(task, headers={"task": task}), **route)


def queue_names(site):
    return [queue["name"] for queue in site.client.queues()]


@pytest.mark.sweep
def test_a_message_arrives_with_its_route_and_properties(connection):
    queue = Queue("jobs", SHOP, "a.*")
    connection.Producer().publish("text", "a.b", exchange=SHOP, declare=[queue], priority=3, correlation_id="7")
    [message] = receive(connection, [queue], 1)
    assert (message.body, message.content_type, message.content_encoding) == (b"text", "text/plain", "utf-8")
    assert message.properties == {"priority": 3, "correlation_id": "7", "delivery_mode": 2}
    assert message.delivery_info == {"exchange": "shop", "routing_key": "a.b", "redelivered": False}


@pytest.mark.sweep
def test_a_requeue_counts_a_failure_and_a_reject_makes_a_dead_letter(site, connection, channel):
    site.client.define_queue("jobs", {"dead_letter_queue": "dead"})
    for name in "acked", "requeued", "rejected":
        publish(channel, name, routing_key="jobs")
    acked, requeued, rejected = receive(connection, [Queue("jobs")], 3)
    with pytest.raises(NotImplementedError, match="multiple"):
        rejected.ack(multiple=True)
    channel.basic_ack(acked.delivery_tag)
    requeued.requeue()
    channel.basic_reject(rejected.delivery_tag)
    channel.close()
    [left] = site.client.peek("jobs", state="any").messages
    assert (left.attributes["task"], left.failures, site.tasks("dead")) == ("requeued", 1, ["rejected"])


def test_a_task_for_a_cancelled_consumer_goes_to_the_next_consumer(connection, channel):
    publish(channel, "job", routing_key="jobs")
    assert channel.basic_consume("jobs", False, pytest.fail, "first") == "first"
    assert connection.transport.inbox.wait(120)
    for _ in range(2):
        channel.basic_cancel("first")
    assert not receive(connection, [Queue("jobs")], 1)[0].delivery_info["redelivered"]


def test_a_declaration_and_a_purge_count_the_ready_tasks(site, channel):
    assert channel.queue_declare("a:b") == ("a:b", 0, 0)
    publish(channel, "job", routing_key="a:b")
    assert channel.queue_declare("a:b") == channel.queue_declare("a:b", passive=True) == ("a:b", 1, 0)
    assert [channel.queue_purge("a:b") for _ in range(2)] == [1, 0]
    channel.queue_delete("a:b")
    with pytest.raises(ChannelError, match="NOT_FOUND") as missing:
        channel.queue_declare("a:b", passive=True)
    assert (missing.value.reply_code, channel.client.llen("a:b"), queue_names(site)) == (404, 0, [])


def test_what_raftq_cannot_do_is_refused_and_changes_nothing(site, channel):
    channel.queue_declare("jobs")
    for condition in "if_unused", "if_empty":
        with pytest.raises(NotImplementedError, match=condition):
            channel.queue_delete("jobs", **{condition: True})
    for name in "worker.celery.pidbox", "celeryev.monitor":
        with pytest.raises(ImproperlyConfigured, match="queue_durable"):
            channel.queue_declare(name)
    with pytest.raises(ImproperlyConfigured, match="without arguments"):
        channel.exchange_declare("shop", arguments={"alternate-exchange": "other"})
    with pytest.raises(ImproperlyConfigured, match=r"queue brief: .* x-expires, x-max-length"):
        Queue("brief", SHOP, auto_delete=True, expires=5, max_length=5)(channel).declare()
    with pytest.raises(NotImplementedError, match="basic_get"):
        channel.basic_get("jobs")
    assert queue_names(site) == ["jobs"]


def test_each_unnamed_queue_gets_a_name_of_its_own(channel):
    first, second = (channel.queue_declare(exclusive=True) for _ in range(2))
    assert first.queue != second.queue
    assert first.message_count == 0


@pytest.mark.sweep
@pytest.mark.parametrize("is_declared", [False, True])
def test_an_exchange_is_direct_and_a_key_is_empty_by_default(site, channel, is_declared):
    if is_declared:
        channel.exchange_declare("plain")
    channel.queue_bind("jobs", "plain")
    publish(channel, "job", exchange="plain")
    [topic] = site.client.topics()
    assert [each["filter"] for each in site.client.subscriptions(topic["name"])] == [{"direct": [""]}]
    channel.queue_unbind("jobs", "plain")
    with pytest.raises(NoRoute):
        publish(channel, "lost", exchange="plain")
    assert site.tasks("jobs") == ["job"]


def test_queues_that_get_their_tasks_by_name_need_no_topic(site, channel):
    worker_direct("celery@host")(channel).declare()
    channel.queue_bind("jobs")
    assert site.client.topics() == []


def test_only_the_durable_queue_of_a_fanout_exchange_keeps_a_task(site, channel):
    Broadcast("news")(channel).declare()
    Queue("archive", Exchange("news", "fanout"))(channel).declare()
    publish(channel, "job", exchange="news")
    expires = {name: site.client.peek(name).messages[0].expires_at_ms is not None for name in queue_names(site)}
    assert expires == {"archive": False, "news.broadcast": True}


def test_a_listener_gets_the_keys_that_are_still_bound_and_cannot_remove_the_messages_of_others(
    site, connection, channel
):
    queue = Queue("mine", Exchange("a.pidbox"), "a", auto_delete=True)(channel)
    queue.declare()
    publish(channel, "a", exchange="a.pidbox", routing_key="a")
    for key in "bc":
        queue.bind_to(queue.exchange, key)
        publish(channel, key, exchange="a.pidbox", routing_key=key)
    queue.unbind_from(queue.exchange, "b")
    assert queue.purge() == 0
    assert [message.body for message in receive(connection, [queue], 2, no_ack=True)] == [b"a", b"c"]
    queue.delete()
    assert site.tasks("a.pidbox") == ["a", "b", "c"]


def test_a_command_gets_no_late_reply_to_an_earlier_command(connection, channel):
    queue = Queue("mine", Exchange("a.pidbox"), "key", auto_delete=True)(channel)
    for name in "late", "current":
        channel.after_reply_message_received("mine")
        queue.declare()
        publish(channel, name, exchange="a.pidbox", routing_key="key")
    assert receive(connection, [queue], 1)[0].body == b"current"


@pytest.mark.sweep
@pytest.mark.parametrize("end", ["unbind", "delete"])
@pytest.mark.parametrize("option", ["auto_delete", "exclusive"])
def test_a_consumer_does_not_restore_a_binding_that_was_removed(connection, channel, end, option):
    queue = Queue("mine", SHOP, "old", **{option: True})(channel)
    queue.declare()
    if end == "unbind":
        queue.unbind_from(queue.exchange, "old")
    else:
        queue.delete()
    with connection.Consumer([Queue("mine", SHOP, "new", **{option: True})]), pytest.raises(NoRoute):
        publish(channel, "job", exchange="shop", routing_key="old")


@pytest.mark.sweep
def test_a_temporary_queue_is_removed_when_its_consumer_has_acked_the_last_task(site, connection, channel):
    queue = Queue("mine", SHOP, "a", auto_delete=True)(channel)
    queue.declare()
    publish(channel, "job", routing_key="mine")
    receive(connection, [queue], 1, no_ack=True)
    assert queue_names(site) == []


def test_a_refused_consumer_raises_in_the_thread_of_celery(site, channel):
    channel.queue_declare("jobs")
    with site.app("read:jobs").connection() as connection:
        with pytest.raises(OperationalError, match="cannot receive") as refused:
            receive(connection, [Queue("jobs")], 1)
        assert isinstance(refused.value.__cause__, Forbidden)
        with pytest.raises(OperationalError, match="admin"):
            connection.default_channel.queue_purge("jobs")


def test_an_event_loop_gets_the_messages_until_the_connection_closes(connection, channel):
    hub, messages = Hub(), []
    connection.register_with_event_loop(hub)
    connection.Consumer([Queue("jobs")], on_message=messages.append).consume()
    publish(channel, "job", routing_key="jobs")
    while not messages:
        hub.run_once()
    connection.close()
    assert not hub.readers
    hub.close()


def test_an_inbox_is_readable_exactly_while_it_may_have_messages():
    inbox = Inbox()
    assert stat.S_ISSOCK(os.fstat(inbox.fileno()).st_mode)  # on Windows, `select` takes only sockets
    for _ in range(2):
        assert not inbox.deliver_next()
        assert not inbox.wait(0)
        for is_wanted in True, False, True:
            inbox.put(lambda is_wanted=is_wanted: is_wanted)
        for _ in range(2):
            assert inbox.wait(0)
            assert inbox.deliver_next()
    inbox.deliver_next()
    inbox.close()
    inbox.put(pytest.fail)  # the background thread may be late


@pytest.mark.sweep
def test_a_declared_application_needs_no_admin_token(site):
    declare(site.app(), "mails")
    assert queue_names(site) == ["celery", "celery.pidbox", "celeryev", "mails", "reply.celery.pidbox"]
    app = site.app("produce:*", "read:*")
    app.control.revoke(app.send_task("job", queue="mails").id)
    assert (site.tasks("mails"), site.tasks("celery.pidbox")) == (["job"], [None])


def test_a_connection_may_close_after_the_client_at_the_exit_of_a_program(connection, channel):
    Queue("mine", SHOP, "a", exclusive=True)(channel).declare()
    close_brokers()
    connection.close()
    assert channel.connection is None


def test_the_stats_of_a_worker_show_no_token():
    worker_hooks.install()
    worker = SimpleNamespace()
    step = consumer.Connection(worker)
    assert step.info(worker) == {"broker": "N/A"}
    worker.connection = Connection("raftq://:rq_1@a;raftq://:rq_1@b")
    assert step.info(worker)["broker"]["alternates"] == ["raftq://:**@a/", "raftq://:**@b/"]


def test_a_new_worker_asks_the_others_which_tasks_are_revoked(site):
    worker_hooks.install()
    assert consumer.Mingle(SimpleNamespace(app=site.app())).enabled


def test_a_task_is_leased_for_the_configured_time(site, monkeypatch):
    async def lease(*arguments, real=AsyncClient.lease, **options):
        durations.add(options["lease_seconds"])
        return await real(*arguments, **options)

    durations = set()
    monkeypatch.setattr(AsyncClient, "lease", lease)
    with site.app(options={"lease_seconds": 9000}).connection() as connection:
        publish(connection.default_channel, "job", routing_key="jobs")
        receive(connection, [Queue("jobs")], 1)
    assert durations == {9000}


def test_a_drain_waits_only_for_the_rest_of_its_timeout(connection, monkeypatch):
    waits = []
    monkeypatch.setattr(Inbox, "wait", lambda _, seconds: waits.append(seconds))
    monkeypatch.setattr("raftq.celery.transport.time", SimpleNamespace(monotonic=itertools.count(100).__next__))
    for timeout in None, 0, 5:
        with pytest.raises(TimeoutError):
            connection.drain_events(timeout=timeout)
    assert waits == [None, 0, 4]


@pytest.mark.sweep
def test_a_consumer_restores_all_bindings_of_its_temporary_queue(site, connection, channel):
    listener = connection.Consumer([Queue("mine", SHOP, "a", auto_delete=True)])
    listener.queues[0].bind_to(SHOP, "b")
    site.client.delete_queue("mine")
    listener.consume()
    for key in "ab":
        publish(channel, key, exchange="shop", routing_key=key)
    assert site.tasks("mine") == ["a", "b"]


def test_a_refused_binding_is_named_in_its_error(site):
    with (
        site.app("read:*").connection() as connection,
        pytest.raises(OperationalError, match="jobs to the exchange shop"),
    ):
        connection.default_channel.queue_bind("jobs", "shop")
