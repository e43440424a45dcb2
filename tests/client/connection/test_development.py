"""The checks of `raftq dev`, and the warning of a program whose folder has a cluster on other ports."""

import json
import socket
from pathlib import Path

import pytest

from raftq import AsyncClient
from raftq.client.connection import development, environment


@pytest.fixture
def dev(monkeypatch):
    monkeypatch.setenv(development.NODES_VARIABLE, "http://127.0.0.1:7701")
    for name in ("PGHOST", "PGHOSTADDR", "PGSERVICE"):
        monkeypatch.delenv(name, raising=False)


@pytest.mark.usefixtures("dev")
def test_a_client_may_name_only_the_nodes_of_raftq_dev():
    assert "localhost:7701" in repr(AsyncClient("localhost:7701"))
    with pytest.raises(development.Refusal, match=r"names 127\.0\.0\.1:7702") as raised:
        AsyncClient("localhost:7701,http://ada:secret@localhost:7702")
    assert "secret" not in str(raised.value)


@pytest.mark.usefixtures("dev")
@pytest.mark.parametrize(
    "host", ["", "localhost", "db.localhost", "127.0.0.1", "::1", "/run/postgresql", socket.gethostname()]
)
def test_a_database_on_this_machine_is_accepted_until_the_environment_names_another(host, monkeypatch):
    development.check_database("shop", {"host": host}, is_postgres=True)

    monkeypatch.setenv("PGHOSTADDR", "192.0.2.1")
    with pytest.raises(development.Refusal, match=r"192\.0\.2\.1"):
        development.check_database("shop", {"host": host}, is_postgres=True)


@pytest.mark.usefixtures("dev")
@pytest.mark.parametrize("parameters", [{"host": "db"}, {"host": "localhost,192.0.2.1"}, {"service": "localhost"}])
def test_a_database_that_may_be_on_another_machine_is_refused_only_by_raftq_dev(parameters, monkeypatch):
    with pytest.raises(development.Refusal, match="use a database on localhost"):
        development.check_database("shop", parameters, is_postgres=True)

    monkeypatch.delenv(development.NODES_VARIABLE)
    development.check_database("shop", parameters, is_postgres=True)


@pytest.fixture
def cluster_file(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(environment._log, "_warned", set())
    Path("data").mkdir()
    return Path("data/cluster.json")


def naming(*ports):
    return json.dumps({"nodes": [{"api_url": f"http://127.0.0.1:{port}"} for port in ports]})


def test_a_client_without_a_url_warns_once_of_a_cluster_on_other_ports_and_keeps_its_choice(cluster_file, caplog):
    cluster_file.write_text(naming(7741, 7742))
    repr(AsyncClient("http://127.0.0.1:7701"))
    assert not caplog.messages

    assert repr(AsyncClient()) == repr(AsyncClient()) == "<client of http://127.0.0.1:7701>"
    [warning] = caplog.messages
    assert warning.endswith("export RAFTQ_URL=http://127.0.0.1:7741,http://127.0.0.1:7742")


@pytest.mark.parametrize(
    "text", [naming(7701, 7702), naming(), "", "[1]", '{"nodes": [1]}', '{"nodes": [{"api_url": 1}]}']
)
def test_a_cluster_on_the_default_port_and_a_file_of_the_project_cause_no_warning(cluster_file, caplog, text):
    cluster_file.write_text(text)
    assert repr(AsyncClient()) == "<client of http://127.0.0.1:7701>"
    assert not caplog.messages
