"""The Grafana dashboard is what Grafana's SDK builds, and its queries work in Prometheus across a change of leader."""

import json
import math
import os
import re
import shutil
import sqlite3
import subprocess
import sys
import time
from contextlib import ExitStack, closing
from string import Template
from urllib.error import HTTPError
from urllib.parse import urlencode
from urllib.request import urlopen

import pytest

from raftq import Client, outbox
from raftq.common.free_ports import free_port
from tests.cluster.conftest import LASTING_LEADER
from tests.release.lock import ROOT
from tests.support.clusters import cluster_on_free_ports
from tests.support.missing import skip_or_fail

TASKS = """
from raftq import Worker

worker = Worker()

@worker.handler("mail", circuit_breaker_seconds=60)
def mail(number: int) -> None: ...

@worker.handler("sms", retries=20)
def sms(number: int) -> None: ...
"""
BROKEN_TASKS = """
from raftq import Worker

worker = Worker()

@worker.handler("sms", retries=20)
def sms(number: int) -> None:
    raise OSError("only this worker fails")
"""
DASHBOARD = ROOT / "deploy" / "grafana" / "raftq.json"
VARIABLES = {"cluster": "", "queues_job": "raftq-queues", "queue": ".+", "__rate_interval": "5s"}


@pytest.mark.generated
def test_the_file_is_what_the_sdk_builds():
    from tools.grafana_dashboard import generate

    assert DASHBOARD.read_text() == generate(), "run make docs"


def start(stack, folder, *command, **variables):
    process = stack.enter_context(subprocess.Popen(command, cwd=folder, env=os.environ | variables))
    stack.callback(process.terminate)


def start_prometheus(stack, folder, port, nodes, workers):
    jobs = [("raftq", "/metrics", nodes), ("raftq-queues", "/metrics/detailed", nodes), ("app", "/metrics", workers)]
    scrapes = [{"job_name": job, "metrics_path": path, "static_configs": [{"targets": to}]} for job, path, to in jobs]
    (folder / "prometheus.yml").write_text(json.dumps({"global": {"scrape_interval": "1s"}, "scrape_configs": scrapes}))
    flags = ["--config.file=prometheus.yml", "--storage.tsdb.path=tsdb", f"--web.listen-address=127.0.0.1:{port}"]
    start(stack, folder, "prometheus", "--log.level=warn", *flags)


def query(port, expression, legend):
    """Return legend -> value, for the series that have a value. A label that the legend lacks raises KeyError."""
    parameters = urlencode({"query": Template(expression).substitute(VARIABLES)})
    try:
        with urlopen(f"http://127.0.0.1:{port}/api/v1/query?{parameters}") as response:
            found = json.load(response)["data"]["result"]
    except HTTPError as error:
        with error:
            if error.code != 503:
                pytest.fail(f"{expression}: {error.read()!r}")
        return {}
    except OSError:  # Prometheus is still starting
        return {}
    name = legend.replace("{{", "{").replace("}}", "}").format_map
    values = {name(series["metric"]): float(series["value"][1]) for series in found}
    return {key: value for key, value in values.items() if math.isfinite(value)}


def wait_for_panels(port, client, cluster, expected):
    """Send jobs until every panel has had data, and the expected panels have had their values."""
    panels = json.loads(DASHBOARD.read_text())["panels"]
    pending = {panel["title"]: panel["targets"][0] for panel in panels if panel["type"] != "row"}
    deadline = time.monotonic() + 120
    while pending:
        client.queue("mail").enqueue(1)
        client.queue("sms").enqueue(1)
        shown = {title: query(port, target["expr"], target["legendFormat"]) for title, target in pending.items()}
        assert time.monotonic() < deadline, shown
        if "Leader" in pending:  # until Prometheus knows the leader, the panels may show the time before the change
            shown = {"Leader": shown["Leader"]} if shown["Leader"] == {cluster.leader(): 1} else {}
        for title, values in shown.items():
            assert "celeryev" not in values, title
            if values and expected.get(title, {}).items() <= values.items():
                del pending[title]
        time.sleep(0.2)


@pytest.mark.extended
@pytest.mark.timeout(400)
def test_each_panel_has_data_before_and_after_a_change_of_leader(tmp_path):
    if shutil.which("prometheus") is None:
        skip_or_fail("prometheus is not installed")
    (tmp_path / "tasks.py").write_text(TASKS)
    (tmp_path / "broken.py").write_text(BROKEN_TASKS)
    with closing(sqlite3.connect(tmp_path / "shop.db")) as database:
        database.executescript(";".join(outbox.statements("sqlite")))
    with ExitStack() as stack:
        cluster = stack.enter_context(closing(cluster_on_free_ports(tmp_path / "cluster", flags=LASTING_LEADER)))
        cluster.start_all()
        cluster.wait_ready()
        urls = [cluster.url(node.id) for node in cluster.nodes]
        workers = []
        for arguments in ["tasks:worker", "--outbox=sqlite:///shop.db", "--processes=1"], ["broken:worker"]:
            health_port = free_port()
            command = [sys.executable, "-m", "raftq", "worker", *arguments, f"--health-port={health_port}"]
            start(stack, tmp_path, *command, RAFTQ_URL=",".join(urls))
            workers.append(f"127.0.0.1:{health_port}")

        port = free_port()
        start_prometheus(stack, tmp_path, port, [url.removeprefix("http://") for url in urls], workers)
        client = stack.enter_context(Client(urls))
        for name in ["idle"] * 8 + ["celeryev"]:
            client.queue(name).enqueue(1)
        client.reject("idle", [client.lease("idle")[0].receipt])
        client.queue("idle").enqueue(1, expires_seconds=1)
        expected = {"Ready messages": {"idle": 7}, "Discarded in 15 min": {"": 1}, "Workers": {"mail": 1}}
        wait_for_panels(port, client, cluster, expected | {"Nodes ready": {"": 3}, "Nodes not ready": {"": 0}})

        options = {}
        for variable in json.loads(DASHBOARD.read_text())["templating"]["list"][2:]:
            [(series, label)] = re.findall(r"label_values\((.*), (\w+)\)", variable["query"])
            options[label] = set(query(port, series, "{{" + label + "}}"))
        assert options["job"] == {"raftq-queues"}
        assert {"idle", "mail", "celeryev"} & options["queue"] == {"idle", "mail"}

        cluster.kill(cluster.wait_ready())
        wait_for_panels(port, client, cluster, expected | {"Nodes ready": {"": 2}, "Nodes not ready": {"": 1}})
