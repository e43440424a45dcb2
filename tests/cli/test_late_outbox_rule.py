"""A RAFTQ_OUTBOX that the import has set starts the relay only if the rows are meant for the worker's cluster."""

import os
from itertools import product
from types import SimpleNamespace

import pytest

from raftq import AsyncClient, Worker
from raftq.cli.workers.outbox_option import obey_late_variable
from raftq.client.connection import development
from raftq.outbox.worker_relay import has_relay
from raftq.worker.enqueuing.worker_client import WorkerClient

URL = "http://127.0.0.1:7701"
VALUES = {"RAFTQ_URL": URL, "RAFTQ_NAMESPACE": "shop", "RAFTQ_TOKEN": f"rq_{'0' * 12}_{'a' * 43}"}


@pytest.fixture(autouse=True)
def _imported(monkeypatch, tmp_path):
    monkeypatch.setattr(WorkerClient, "project", None)
    monkeypatch.setenv("RAFTQ_OUTBOX", f"sqlite:///{tmp_path}/shop.db")
    monkeypatch.setenv("RAFTQ_URL", URL)
    for name in "RAFTQ_NAMESPACE", "RAFTQ_TOKEN":
        monkeypatch.delenv(name, raising=False)


def relays(worker, caplog, outer_variables=None):
    caplog.clear()
    obey_late_variable(worker, outer_variables or {})
    assert ("starts no relay" in caplog.text) != has_relay(worker)
    return has_relay(worker)


def test_the_relay_starts_if_and_only_if_the_import_has_chosen_the_destination(monkeypatch, caplog):
    for url, namespace, token in product(("unset", "exported", "imported"), repeat=3):
        sources = dict(zip(VALUES, (url, namespace, token), strict=True))
        for name, source in sources.items():
            monkeypatch.setenv(name, VALUES[name])
            if source == "unset":
                monkeypatch.delenv(name)

        exported = {name: os.environ[name] for name, source in sources.items() if source == "exported"}
        # Without a namespace, the token decides it.
        is_namespace_chosen = namespace == "imported" or (namespace == "unset" and token != "exported")
        assert relays(Worker(), caplog, exported) == (url == "imported" and is_namespace_chosen), sources


def test_a_worker_whose_code_names_another_destination_does_not_relay(caplog):
    assert relays(Worker(URL), caplog)
    assert not relays(Worker("http://127.0.0.1:7702"), caplog)
    assert not relays(Worker(AsyncClient(namespace="images")), caplog)


def test_raftq_dev_does_not_relay(monkeypatch, caplog):
    monkeypatch.setenv(development.NODES_VARIABLE, URL)
    assert not relays(Worker(), caplog)


@pytest.mark.parametrize("has_own_relay", [False, True])
def test_the_relay_of_a_django_projects_settings_keeps_its_rows(monkeypatch, caplog, has_own_relay):
    monkeypatch.setattr(WorkerClient, "project", SimpleNamespace(has_relay=lambda: has_own_relay))
    assert relays(Worker(), caplog) != has_own_relay


def test_a_database_that_no_relay_supports_stops_no_worker_and_keeps_its_password(monkeypatch, caplog):
    monkeypatch.setenv("RAFTQ_OUTBOX", "mysql://ada:secret@db/of-another-service")
    assert not relays(Worker(), caplog)
    assert "secret" not in caplog.text
