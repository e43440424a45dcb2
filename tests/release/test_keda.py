"""deploy/keda/scaledobject.yaml reads the right numbers from a node, with GJSON, the library that KEDA uses."""

import json
import os
import shutil
import subprocess
from pathlib import Path

import pytest
import yaml

from raftq import Client
from raftq.node.local import http_probe
from raftq.testing import Server
from tests.release.lock import ROOT

pytestmark = pytest.mark.extended

GOPATH = Path("/usr/share/gocode")
PROGRAM = """package main
import ("fmt"; "os"; "github.com/tidwall/gjson")
func main() { fmt.Print(gjson.Get(os.Args[1], os.Args[2]).Raw) }
"""


@pytest.mark.skipif(
    not (shutil.which("go") and (GOPATH / "src/github.com/tidwall/gjson").exists()),
    reason="Debian: apt-get install golang-go golang-github-tidwall-gjson-dev",
)
def test_a_paused_queue_adds_no_workers_and_keeps_those_with_leases(raftq_server: Server, tmp_path: Path) -> None:
    (tmp_path / "get.go").write_text(PROGRAM)
    environment = os.environ | {"GOPATH": str(GOPATH), "GO111MODULE": "off"}
    subprocess.run(["go", "build", "get.go"], cwd=tmp_path, env=environment, check=True)
    _, scaled = yaml.safe_load_all((ROOT / "deploy" / "keda" / "scaledobject.yaml").read_text())
    triggers = scaled["spec"]["triggers"]
    assert {trigger["metricType"] for trigger in triggers} == {"AverageValue"}, "`fallback` needs it"

    def read(metadata: dict[str, str]) -> int:
        url = metadata["url"].replace("https://raftq.default.svc:7701", raftq_server.url)
        response = http_probe.request("GET", url)
        return int(subprocess.check_output([tmp_path / "get", json.dumps(response.json()), metadata["valueLocation"]]))

    with Client() as client:
        for body in "abc":
            client.queue("jobs").enqueue(body)
        client.lease("jobs", lease_seconds=600)
        assert [read(trigger["metadata"]) for trigger in triggers] == [2, 1]
        client.queue("jobs").pause()
        assert [read(trigger["metadata"]) for trigger in triggers] == [0, 1]
