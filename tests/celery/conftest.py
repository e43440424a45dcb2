"""One node with TLS and tokens. Each test has a namespace of its own."""

from __future__ import annotations

import uuid
from contextlib import ExitStack

import pytest
from celery import Celery

from raftq import Client, Grant
from raftq.bench import cluster
from raftq.celery.broker import close_brokers


@pytest.fixture(scope="session")
def node(tmp_path_factory):
    with cluster.running(tmp_path_factory.mktemp("celery"), nodes=1, secure=True) as running:
        yield running


class Site:
    def __init__(self, node, stack):
        self.namespace, self.stack, self.token = uuid.uuid4().hex, stack, node.access.token
        self.node_url, self.ca_file = node.nodes()[0].api_url, str(node.folder / "secure" / "ca.crt")
        client = Client(self.node_url, token=self.token, ca_file=self.ca_file, namespace=self.namespace)
        self.client = stack.enter_context(client)
        stack.callback(close_brokers)

    def url(self, *grants):
        """Return a broker URL. Without grants, its token may do everything."""
        parsed = [Grant(scope=each.split(":")[0], names=each.split(":")[1]) for each in grants]
        token = self.client.create_token("celery", parsed, namespace=self.namespace).token if grants else self.token
        return f"raftqs://:{token}@{self.node_url.removeprefix('https://')}/{self.namespace}"

    def app(self, *grants, options=None, **settings):
        app = self.stack.enter_context(Celery(broker=self.url(*grants), set_as_current=False, fixups=[]))
        options = {"ca_file": self.ca_file, "timeout_seconds": 120} | (options or {})
        app.conf.update(broker_transport_options=options, **settings)
        self.stack.callback(app.pool.force_close_all)
        return app

    def tasks(self, queue="celery", state="any"):
        return [message.attributes.get("task") for message in self.client.peek(queue, state=state).messages]


@pytest.fixture
def site(node):
    with ExitStack() as stack:
        yield Site(node, stack)
