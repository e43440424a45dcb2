"""A proxy's refusal never makes the transport skip a queue, give up on a task, or stop receiving."""

import re
from contextlib import closing
from types import SimpleNamespace

import pytest
from celery.app.task import Context
from kombu import Exchange, Queue
from kombu.exceptions import OperationalError

from raftq import Refused
from raftq.celery import receiver, unsent_tasks
from raftq.client.errors import NODE_TYPES, marked_if_foreign
from tests.celery.helpers import receive
from tests.outbox.search.proxies import HttpProxy


@pytest.fixture
def proxy(site):
    if site.ca_file:
        pytest.skip("the proxy speaks no TLS")
    with closing(HttpProxy(site.node_url)) as proxy:
        site.node_url = proxy.url
        yield proxy


@pytest.mark.sweep
@pytest.mark.parametrize(("status", "path"), [(404, r"/topics/shop\.key\."), (403, r"/topics\?")])
def test_a_task_is_not_sent_to_only_some_of_its_queues(site, proxy, status, path):
    shop = Exchange("shop", "topic")
    with site.app().connection() as connection:
        for queue in Queue("default", Exchange("shop", "direct"), "shop"), Queue("audit", shop, "#"):
            queue(connection.default_channel).declare()
        proxy.answer = lambda _method, target, _body: status if re.search(path, target) else None
        with pytest.raises(OperationalError, match="is not a raftq node"):
            connection.Producer().publish("task", exchange=shop, routing_key="shop")


@pytest.mark.sweep
def test_a_worker_receives_again_after_a_proxy_has_refused_its_leases(site, proxy, monkeypatch):
    monkeypatch.setattr(receiver, "_MISSING_QUEUE_SECONDS", 0.01)
    app = site.app()
    app.send_task("job", ignore_result=True)
    statuses = [400, 404]
    proxy.answer = lambda _method, path, _body: statuses.pop() if statuses and path.endswith("/lease") else None
    with app.connection() as connection:
        [message] = receive(connection, [app.amqp.default_queue], 1)
    assert (message.headers["task"], statuses) == ("job", [])


@pytest.mark.parametrize(("problem", "may_requeue"), [({"type": f"{NODE_TYPES}too-large"}, False), ({}, True)])
def test_only_a_node_refuses_the_successor_of_a_task_for_good(problem, may_requeue):
    task, request = SimpleNamespace(acks_late=True), Context(properties={})
    assert unsent_tasks._may_requeue(task, request, Refused(413, marked_if_foreign(problem))) == may_requeue
