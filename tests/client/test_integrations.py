"""A library that is being imported, or that fails, changes the outcome of no job and no enqueue."""

import asyncio
import importlib
import sys
from importlib.util import spec_from_loader
from types import SimpleNamespace

import pytest
from opentelemetry import propagate, trace
from opentelemetry.sdk.trace import Span, TracerProvider
from opentelemetry.sdk.trace.sampling import ParentBased

from raftq import Client, Worker
from raftq.client import integrations
from tests.worker.helpers import QUEUE


@pytest.fixture(autouse=True)
def _no_earlier_warnings(monkeypatch):
    monkeypatch.setattr(integrations._log, "_warned", set())


def fail(*_, **__):
    raise OSError("the library is broken")


async def check_outcomes(client):
    worker = Worker(client, retries=0, dead_letter_queue="dead")
    runs = []

    @worker.handler(QUEUE)
    def divide(number: int) -> None:
        runs.append(number)
        divmod(1, number)

    await divide.aenqueue_many([0, 1])
    await worker.run(signals=False, until_empty=True)

    [letter] = (await client.peek("dead")).messages
    assert sorted(runs) == [0, 1]
    assert letter.dead_letter.reason.startswith("rejected: ZeroDivisionError")


@pytest.mark.sweep
@pytest.mark.parametrize(
    "name", ["django.db", "opentelemetry.trace", "flask", "sentry_sdk", "gevent.monkey", "eventlet.patcher"]
)
async def test_a_library_is_unused_while_another_thread_imports_it(node, client, monkeypatch, caplog, name):
    loop = asyncio.get_running_loop()

    class SlowImport:
        def find_spec(self, wanted, *_):
            return spec_from_loader(wanted, self) if wanted == "slow_library" else None

        def create_module(self, _spec):
            return None

        def exec_module(self, module):
            with monkeypatch.context() as patch:
                patch.setitem(sys.modules, "django.conf", SimpleNamespace(settings=SimpleNamespace(configured=True)))
                patch.setitem(sys.modules, name, module)
                asyncio.run_coroutine_threadsafe(check_outcomes(client), loop).result()
                with Client(node.url) as blocking:
                    blocking.queue(QUEUE).enqueue(2)

    monkeypatch.setattr(sys, "meta_path", [SlowImport(), *sys.meta_path])
    await asyncio.to_thread(importlib.import_module, "slow_library")

    assert integrations.imported("slow_library") is sys.modules.pop("slow_library")
    assert "the integration" not in caplog.text


async def test_a_failure_to_close_djangos_connections_is_only_logged(client, monkeypatch, caplog):
    monkeypatch.setitem(sys.modules, "django.conf", SimpleNamespace(settings=SimpleNamespace(configured=True)))
    connections = SimpleNamespace(all=lambda **_: [])
    monkeypatch.setitem(sys.modules, "django.db", SimpleNamespace(close_old_connections=fail, connections=connections))

    await check_outcomes(client)

    assert caplog.text.count("the integration with Django failed") == 1


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("owner", "broken"), [(ParentBased, "should_sample"), (Span, "end"), (propagate, "get_global_textmap")]
)
async def test_a_failure_of_tracing_is_only_logged(client, monkeypatch, caplog, owner, broken):
    provider = TracerProvider(shutdown_on_exit=False)
    monkeypatch.setattr(trace, "get_tracer", provider.get_tracer)

    with provider.get_tracer("shop").start_as_current_span("view", end_on_exit=False):
        monkeypatch.setattr(owner, broken, fail)
        await check_outcomes(client)

    assert caplog.text.count("the integration with OpenTelemetry failed") == 1
