"""Each test has a namespace of its own, on a fake node that requires tokens.

Tests with the mark `cluster` share a real node with TLS instead. In `make test SUITE=celery`, all tests do.
"""

import os
import uuid
from contextlib import ExitStack

import pytest
from celery import Celery

from raftq import Client, Grant
from raftq.bench import cluster
from raftq.celery.broker import close_brokers
from tests.celery.fake_node import running_fake_node


@pytest.fixture(scope="session")
def node(tmp_path_factory):
    with cluster.running(tmp_path_factory.mktemp("celery"), nodes=1, secure=True) as running:
        yield running


class Site:
    def __init__(self, stack, node_url, token, ca_file=None):
        self.namespace = uuid.uuid4().hex
        self.stack = stack
        self.node_url = node_url
        self.token = token
        self.ca_file = ca_file
        client = Client(self.node_url, token=self.token, ca_file=self.ca_file, namespace=self.namespace)
        self.client = stack.enter_context(client)
        stack.callback(close_brokers)

    def url(self, *grants):
        """Return a broker URL. Without grants, its token may do everything."""
        parsed = [Grant(scope=each.split(":")[0], names=each.split(":")[1]) for each in grants]
        token = self.client.create_token("celery", parsed, namespace=self.namespace).token if grants else self.token
        scheme, address = self.node_url.split("://")
        return f"{scheme.replace('http', 'raftq')}://:{token}@{address}/{self.namespace}"

    def app(self, *grants, options=None, **settings):
        app = self.stack.enter_context(Celery(broker=self.url(*grants), set_as_current=False, fixups=[]))
        options = {"ca_file": self.ca_file, "timeout_seconds": 120} | (options or {})
        app.conf.update(broker_transport_options=options, **settings)
        self.stack.callback(app.pool.force_close_all)
        return app

    def tasks(self, queue="celery", state="any"):
        return [message.attributes.get("task") for message in self.client.peek(queue, state=state).messages]


@pytest.fixture
def site(request):
    with ExitStack() as stack:
        if request.node.get_closest_marker("real_node") or os.environ.get("CELERY_TESTS") == "real":
            real = request.getfixturevalue("node")
            yield Site(stack, real.nodes()[0].api_url, real.access.token, str(real.folder / "secure" / "ca.crt"))
        else:
            fake = stack.enter_context(running_fake_node())
            yield Site(stack, fake.url, fake.token)
