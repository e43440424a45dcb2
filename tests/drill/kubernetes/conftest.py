"""The operator of the Kubernetes drill."""

import json
import re
import shutil
import subprocess
import sys

import pytest

from raftq.common import defects
from tests.docs.blocks import ROOT
from tests.drill.kubernetes import lab as labs
from tests.drill.shell import Shell
from tests.drill.steps import KubernetesStep as Step

#: Programs resolve the names of the cluster, as in a pod. The operator's computer does not.
WITH_CLUSTER_DNS = """unshare --mount sh -c 'mount --bind /etc/resolv.conf.pods /etc/resolv.conf && exec "$@"' sh"""
#: The kubelet deletes a log with its pod, so a second link keeps it.
KEEP_LOGS = """
mkdir -p /var/log/kept
until read -t 2; (($? == 1)); do
  for log in /var/log/pods/*/node/*.log; do kept=/var/log/kept/${log//\\//_}; test -e $kept || ln $log $kept; done
done 2> /dev/null
cat /var/log/kept/*; rm -r /var/log/kept
"""
CLEAN_UP = """
kubectl uncordon machine-1
kubectl delete statefulset,deployment,cronjob,job,pod,pvc,pdb,secret --all --now
kubectl delete configmap raftq raftq-ca --ignore-not-found
"""


class Operator(Shell):
    status_command = "kubectl get pod,pvc -o wide; kubectl get events | tail -n 20"

    def __init__(self, home, lab):
        super().__init__(home, lab.environment, lab.enter)
        self.lab = lab
        self.use_tls(True)
        self.check_out(ROOT, labs.NEW)

    def check_out(self, sources, tag):
        shutil.copytree(sources / "deploy", self.clone / "deploy", dirs_exist_ok=True)
        self.run("git init --quiet && git add deploy")
        self.set("newTag", tag)
        self.edit("raftq.yaml", "cpu: 500m", "cpu: 300m")  # five pods must fit on two cores

    def use_tls(self, enabled):
        """Choose how the operator's commands and the producer connect."""
        forward, export, *_ = Step.CONNECT.script.splitlines()
        self.connect = f"{forward}\n{export}" if enabled else forward
        address = "https://raftq:7701 RAFTQ_CA=$HOME/raftq-keys/tls/ca.crt" if enabled else "http://raftq:7701"
        self.as_client = f"{WITH_CLUSTER_DNS} env RAFTQ_URL={address}"

    def edit(self, name, pattern, replacement):
        file = self.clone / "deploy" / "kubernetes" / name
        text, count = re.subn(pattern, replacement, file.read_text())
        assert count == 1, pattern
        file.write_text(text)

    def set(self, key, value):
        self.edit("kustomization.yaml", rf"{key}: [^}}]+", f"{key}: {value}")

    def set_patches(self, patches):
        self.edit("kustomization.yaml", r"(?ms)^patches:.*", f"patches: {patches}\n")

    def create_secret(self):
        # The machine has the images already.
        return re.search(r"rq_\S+", self.run("docker() { :; }\n" + Step.CREATE_SECRET.script))[0]

    def deploy(self, before_certificates=""):
        token = self.create_secret()
        self.run(before_certificates + Step.CREATE_CERTIFICATES.script)
        self.run(Step.START.script)
        self.run(Step.CONNECT.script, f"{token}\n")
        with self.load("first messages"):
            self.check_health()

    def connected(self, script):
        """Run commands while the port is forwarded."""
        return self.run(f"{self.connect}\n{script}")

    def pods(self):
        printed = subprocess.check_output(self.command("kubectl get pod -l app=raftq -o json"), env=self.environment)
        return json.loads(printed)["items"]

    def tags(self):
        return [pod["spec"]["containers"][0]["image"].rpartition(":")[2] for pod in self.pods()]

    def check_health(self, voters=3):
        self.run("kubectl rollout status statefulset/raftq --timeout 10m")
        nodes = json.loads(self.connected("raftq cluster --json"))["nodes"]
        assert [node["voter"] for node in nodes] == [True] * voters
        self.connected("raftq cluster verify")


@pytest.fixture(scope="session")
def lab(tmp_path_factory):
    with labs.running(tmp_path_factory.mktemp("kubernetes")) as started:
        yield started


@pytest.fixture
def operator(lab, tmp_path):
    shell = Operator(tmp_path, lab)
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen(shell.command(KEEP_LOGS), env=shell.environment, text=True, **pipes) as keeper:
        yield shell
        shell.run(CLEAN_UP)
        log, _ = keeper.communicate()
    (tmp_path / "nodes.log").write_text(log)
    assert "started" in log or not shell.acknowledged
    assert defects.in_log(log) == []
    shell.check_that_git_finds_no_new_file()
    sys.stdout.write(f"== the longest pause of this test: {max(shell.pauses.values(), default=0):.2f} s\n")
