"""Which cluster the application of `raftq worker` reaches."""

import os
from pathlib import Path
from unittest import mock

import pytest

from raftq import AsyncClient, Worker
from raftq.cli.workers.cluster_environment import cluster_defaults, repeated_import
from raftq.cli.workers.worker import worker
from raftq.client.connection import environment
from raftq.node.exit_codes import Fatal
from raftq.node.local.cluster_file import ClusterFile
from raftq.node.local.local_cluster import new_state
from raftq.node.local.local_credentials import ca_file_path

LOCAL = "https://127.0.0.1:7801"
OTHER = "https://queue.example:7701"


@pytest.fixture(autouse=True)
def local_ca(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    data = Path("data").absolute()
    data.mkdir()
    ClusterFile(data).create(new_state(data, 1, 7801, None, secure=True))
    with mock.patch.dict(os.environ, clear=True), worker.make_context("worker", ["tasks", "--namespace=shop"]):
        yield str(ca_file_path(data))


def cluster():
    return environment.urls(), environment.access().ca_file


@pytest.mark.parametrize("empty", [(), ("RAFTQ_URL", "RAFTQ_CA", "RAFTQ_TOKEN")])
def test_the_cluster_of_this_folder_is_the_fallback_during_and_after_the_import(local_ca, empty):
    os.environ.update(dict.fromkeys(empty, ""))
    with cluster_defaults():
        assert cluster() == (LOCAL, local_ca)
    assert cluster() == (LOCAL, local_ca)
    assert os.environ["RAFTQ_URL"] == LOCAL


def test_the_url_that_the_application_loads_wins_and_gets_no_local_ca():
    with cluster_defaults():
        os.environ.setdefault("RAFTQ_URL", OTHER)
        assert cluster() == (OTHER, None)
    assert cluster() == (OTHER, None)


def test_a_worker_with_a_url_gets_the_local_ca_only_for_the_local_cluster(local_ca):
    with cluster_defaults():
        files = [Worker(url)._client._arguments(url)["ca_file"] for url in (OTHER, [LOCAL], "localhost:7801")]
    assert files == [None, local_ca, local_ca]


def test_a_foreign_cluster_file_matters_only_if_the_application_names_no_cluster():
    Path("data/cluster.json").write_text("[]")
    with pytest.raises(Fatal, match="set RAFTQ_URL"), cluster_defaults():
        pass
    with cluster_defaults():
        os.environ["RAFTQ_URL"] = OTHER


def test_the_namespace_flag_wins_during_and_after_the_import():
    with cluster_defaults():
        os.environ["RAFTQ_NAMESPACE"] = "other"
        assert AsyncClient().namespace == "shop"
    assert AsyncClient().namespace == "shop"


def test_an_application_that_reads_the_variables_gets_those_of_this_folder(local_ca):
    with cluster_defaults():
        assert "RAFTQ_URL" not in os.environ  # so `load_dotenv()` would set it
        os.environ.pop("RAFTQ_CA", None)
        assert (os.environ["RAFTQ_URL"], os.getenv("RAFTQ_CA", "other")) == (LOCAL, local_ca)
    assert (dict(os.environ)["RAFTQ_CA"], environment.access(OTHER).ca_file) == (local_ca, None)


def test_a_late_env_file_does_not_split_the_application_between_two_clusters(local_ca):
    with cluster_defaults():
        early = os.getenv("RAFTQ_URL")
        os.environ.setdefault("RAFTQ_URL", OTHER)
    assert cluster() == (early, local_ca)


def test_an_env_file_wins_after_the_worker_and_its_tasks_are_declared():
    with cluster_defaults():
        Worker().task(cluster)
        os.environ.setdefault("RAFTQ_URL", OTHER)
    assert cluster() == (OTHER, None)


def test_an_empty_variable_counts_as_unset():
    os.environ["RAFTQ_URL"] = ""
    with cluster_defaults():
        assert os.environ["RAFTQ_URL"] == LOCAL


def test_an_env_file_wins_after_a_client_of_a_third_cluster_is_created():
    with cluster_defaults():
        AsyncClient("http://127.0.0.1:2")
        os.environ.setdefault("RAFTQ_URL", OTHER)
    assert cluster() == (OTHER, None)


def import_application(create):
    with cluster_defaults() as imported:
        imported.workers.append(create())
    return imported


def test_the_local_url_is_not_exported_for_a_worker_of_another_cluster():
    assert import_application(lambda: Worker(OTHER)).exported == {}
    assert "RAFTQ_URL" not in os.environ


@pytest.mark.parametrize("urls", [None, LOCAL, "localhost:7801"])
def test_the_local_url_is_exported_for_a_worker_of_the_local_cluster(urls):
    import_application(lambda: Worker(urls))
    assert dict(os.environ)["RAFTQ_URL"] == LOCAL


#: The ways in which loaders of settings use RAFTQ_URL.
READERS = {
    "copy": lambda: dict(os.environ).get("RAFTQ_URL", OTHER),
    "in": lambda: os.environ["RAFTQ_URL"] if "RAFTQ_URL" in os.environ else OTHER,
    "getenv": lambda: os.getenv("RAFTQ_URL", OTHER),
    "load_dotenv": lambda: os.environ.setdefault("RAFTQ_URL", OTHER),
    "nothing": lambda: None,
}


@pytest.mark.sweep
@pytest.mark.parametrize("second", READERS)
@pytest.mark.parametrize("first", READERS)
@pytest.mark.parametrize("of_worker", [0, 1])
def test_the_import_of_a_handler_process_gets_the_urls_that_the_first_import_got(first, second, of_worker):
    seen = []

    def create():
        seen.append([READERS[first](), READERS[second]()])
        return Worker(seen[-1][of_worker])

    imported = import_application(create)
    of_parent = dict(os.environ)
    with repeated_import(imported.exported):
        create()

    assert seen[0] == seen[1]
    assert dict(os.environ) == of_parent


@pytest.mark.parametrize(
    ("text", "urls", "warns"),
    [
        (f"RAFTQ_URL={OTHER}", None, True),
        (f"A=1\r\nexport RAFTQ_URL = '{OTHER}' # staging\r\n", None, True),
        (f"RAFTQ_URL={OTHER}", OTHER, False),
        (f"RAFTQ_URL={OTHER}\nRAFTQ_URL=https://localhost:7801/", None, False),
        (f"# RAFTQ_URL={OTHER}", None, False),
        ("RAFTQ_URL=https://${HOST}:7701", None, False),
        ("RAFTQ_URL=", None, False),
    ],
)
def test_an_env_file_with_a_url_that_the_worker_does_not_use_causes_a_warning(caplog, text, urls, warns):
    Path(".env").write_text(text)
    import_application(lambda: Worker(urls))
    assert (".env has another RAFTQ_URL" in caplog.text) == warns


def test_a_variable_overrides_the_env_file_without_a_warning(caplog):
    Path(".env").write_text(f"RAFTQ_URL={OTHER}")
    os.environ["RAFTQ_URL"] = LOCAL
    import_application(Worker)
    assert ".env" not in caplog.text
