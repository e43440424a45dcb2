"""deploy/kubernetes: its settings, ports and probes fit a node, and the commands of kubernetes.md make a cluster.

Functions stand for `docker` and `kubectl`. `make drill-kubernetes` uses a real Kubernetes.
"""

import os
import re
import subprocess
import sys
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest
import yaml

from raftq.api.request.routing import Permission
from raftq.api.route_table import ROUTES
from raftq.common.free_ports import free_port_range
from raftq.common.node_process import spawn_node, wait_until_ready
from raftq.node.local import http_probe
from raftq.node.local.http_probe import Credentials
from raftq.node.local.polling import wait_until
from raftq.node.settings import config_sources
from tests.docs.blocks import ROOT, of
from tests.drill.steps import KubernetesStep as Step

FOLDER = ROOT / "deploy" / "kubernetes"
COMMANDS = [block.text for block in of(ROOT / "docs/operating/kubernetes.md")]
START = Step.CREATE_SECRET.script + Step.CREATE_CERTIFICATES.script + Step.START.script
#: Copies the files of a Secret into the folder `cluster`, and prints what is applied from standard input.
STAND_INS = """
docker() { :; }
kubectl() {
  local given file
  for given; do
    file=${given#--from-file=}
    if [[ $given == - ]]; then cat
    elif [[ $given == *metadata.namespace* ]]; then echo default
    elif [[ -f $file ]]; then cp "$file" ~/cluster
    fi
  done
}
"""
IMAGE = dict(re.findall(r"(RAFTQ_\w+)=(\S+)", (ROOT / "Dockerfile").read_text()))


@pytest.fixture(scope="module")
def objects():
    found = yaml.safe_load_all((FOLDER / "raftq.yaml").read_text())
    return {(one["kind"], one["metadata"]["name"]): one.get("spec") for one in found}


@pytest.fixture(scope="module")
def container(objects):
    [found] = objects["StatefulSet", "raftq"]["template"]["spec"]["containers"]
    return found


def patched(container):
    """Return the container with https.yaml. Like kubectl, this puts the variables of the patch first."""
    patch = yaml.safe_load((FOLDER / "https.yaml").read_text())["spec"]["template"]["spec"]["containers"][0]
    names = {one["name"] for one in patch["env"]}
    return container | {"env": patch["env"] + [one for one in container["env"] if one["name"] not in names]}


def run(folder, script, typed="", **variables):
    """Run commands of the page in `folder`, and return what they print."""
    known = {name: value for name, value in os.environ.items() if not name.startswith("RAFTQ_")}
    environment = known | {"HOME": str(folder), "PATH": f"{Path(sys.executable).parent}:{known['PATH']}"} | variables
    command = ["bash", "-euo", "pipefail", "-c", STAND_INS + script]
    ended = subprocess.run(command, cwd=folder, env=environment, input=typed, capture_output=True, text=True)
    assert ended.returncode == 0, ended.stdout + ended.stderr
    return ended.stdout


def variables(container, pod):
    """Return the environment of a pod, as Kubernetes makes it."""
    given = {"metadata.name": pod, "metadata.namespace": "default"}
    defaults = container["envFrom"][0]["configMapRef"]["name"]
    [found] = [
        one["data"]
        for one in yaml.safe_load_all((FOLDER / "raftq.yaml").read_text())
        if one["metadata"]["name"] == defaults
    ]
    for one in container["env"]:
        value = one["value"] if "value" in one else given[one["valueFrom"]["fieldRef"]["fieldPath"]]
        found[one["name"]] = re.sub(r"\$\((\w+)\)", lambda match: found[match[1]], value)
    return found


def answer_of(method, url, body, access):
    """Ask until the cluster has its first token and a leader: a busy machine can cause an election at any time."""

    def done():
        with suppress(OSError):
            answer = http_probe.request(method, url, body, credentials=access)
            return answer if answer.status in (200, 201) else None

    return wait_until(done, 60, f"{method} {url} to succeed")


def config_of(container, pod):
    return config_sources.load({}, IMAGE | variables(container, pod))


def test_each_pod_is_a_member_at_its_own_address(objects, container):
    stateful, nodes = objects["StatefulSet", "raftq"], objects["Service", "raftq-nodes"]
    pods = [f"raftq-{number}" for number in range(stateful["replicas"])]
    assert stateful["serviceName"] == "raftq-nodes"
    assert nodes["clusterIP"] == "None"
    for pod in pods:
        config = config_of(container, pod)
        port = config.peer_listen.rpartition(":")[2]
        assert config.members == {pod: f"{pod}.raftq-nodes:{port}" for pod in pods}
        assert config.public_url == f"http://{pod}.raftq-nodes.default.svc:{config.api_listen.rpartition(':')[2]}"
        assert config.tokens


def test_a_pod_that_is_added_later_waits_at_its_own_address(container):
    config = config_sources.load({}, IMAGE | variables(container, "raftq-3") | {"RAFTQ_JOIN": "true"})
    assert (config.join, config.public_peer_address) == (True, "raftq-3.raftq-nodes:8701")
    assert "raftq-3" not in config.members


def test_a_lost_volume_can_be_replaced_also_after_the_objects_were_deleted_and_applied_again(objects, container):
    name, setting = re.search(r"kubectl create configmap (\S+) --from-literal=(\S+)", START).groups()
    assert setting == "RAFTQ_JOIN=true"
    assert config_of(container, "raftq-0").reseed_empty
    assert container["envFrom"][-1] == {"configMapRef": {"name": name, "optional": True}}
    assert ("ConfigMap", name) not in objects, "`kubectl delete -k` would delete it"


def test_ports_and_probes_are_those_of_a_node(objects, container):
    config = config_of(container, "raftq-0")
    ports = {port["name"]: port["containerPort"] for port in container["ports"]}
    assert ports == {"api": int(config.api_listen[-4:]), "peers": int(config.peer_listen[-4:])}
    for service in ("raftq", "raftq-nodes"):
        assert all(ports[port["targetPort"]] == port["port"] for port in objects["Service", service]["ports"])
    routes = {route.pattern: route for route in ROUTES if route.method == "GET"}
    for name in ("startupProbe", "livenessProbe", "readinessProbe"):
        asked = container[name]["httpGet"]
        route = routes[asked["path"]]
        assert (asked["port"], route.always_served) == ("api", True)
        assert route.needs in (Permission.NOTHING, Permission.HEALTH), "a probe has no token"


def test_a_majority_stays_and_each_node_may_stop_in_peace(objects, container):
    stateful, budget = objects["StatefulSet", "raftq"], objects["PodDisruptionBudget", "raftq"]
    assert budget["maxUnavailable"] <= (stateful["replicas"] - 1) // 2
    assert stateful["podManagementPolicy"] == "Parallel", "no node is ready before two run"
    pod = stateful["template"]["spec"]
    pause = int(container["lifecycle"]["preStop"]["exec"]["command"][1])
    assert pod["terminationGracePeriodSeconds"] > pause + config_of(container, "raftq-0").stop_seconds_max


def test_each_file_and_folder_is_mounted(objects, container):
    config = config_of(container, "raftq-0")
    mounts = {mount["mountPath"]: mount["name"] for mount in container["volumeMounts"]}
    assert mounts[str(config.data)] == objects["StatefulSet", "raftq"]["volumeClaimTemplates"][0]["metadata"]["name"]
    volumes = {one["name"]: one for one in objects["StatefulSet", "raftq"]["template"]["spec"]["volumes"]}
    secret = volumes[mounts["/cluster"]]["secret"]
    assert secret["defaultMode"] & 0o007 == 0, "a node refuses a secret that everybody can read"
    assert {config.peer_secret_file, config.first_token_file} == {"/cluster/secret", "/cluster/first-token.json"}


def test_a_namespace_with_the_strictest_rules_accepts_the_pods(objects, container):
    pod = objects["StatefulSet", "raftq"]["template"]["spec"]
    assert pod["securityContext"]["runAsNonRoot"]
    assert pod["securityContext"]["seccompProfile"] == {"type": "RuntimeDefault"}
    assert container["securityContext"]["capabilities"] == {"drop": ["ALL"]}
    assert container["securityContext"]["allowPrivilegeEscalation"] is False


def test_the_settings_of_the_cluster_name_what_the_manifest_has(objects):
    settings = yaml.safe_load((FOLDER / "kustomization.yaml").read_text())
    [image], [replicas] = settings["images"], settings["replicas"]
    stateful = objects["StatefulSet", replicas["name"]]
    assert replicas["count"] == stateful["replicas"]
    assert image["name"] == stateful["template"]["spec"]["containers"][0]["image"]
    assert f"{image['newName']}:{image['newTag']} " in START


@pytest.mark.sweep
def test_the_shipped_manifests_encrypt_all_traffic_with_files_that_the_steps_create(container, tmp_path):
    settings = yaml.safe_load((FOLDER / "kustomization.yaml").read_text())
    assert {"path": "https.yaml"} in settings["patches"]

    (tmp_path / "cluster").mkdir()
    run(tmp_path, Step.CREATE_CERTIFICATES.script)
    config = config_of(patched(container), "raftq-2")
    files = [config.api_tls_cert, config.api_tls_key, config.peer_tls_cert, config.peer_tls_key, config.peer_tls_ca]
    assert all((tmp_path / Path(file).relative_to("/")).exists() for file in files)
    assert config.public_url.startswith("https://")


@pytest.mark.parametrize("file", ["workers/kubernetes.yaml", "keda/relay.yaml"])
def test_the_example_programs_use_https_and_mount_the_ca(file):
    pod = yaml.safe_load((ROOT / "deploy" / file).read_text())["spec"]["template"]["spec"]
    [program] = pod["containers"]
    [mount] = program["volumeMounts"]
    [volume] = pod["volumes"]
    environment = {one["name"]: one.get("value") for one in program["env"]}

    assert environment["RAFTQ_URL"].startswith("https://raftq")
    assert (environment["RAFTQ_CA"], mount["name"]) == (f"{mount['mountPath']}/ca.crt", volume["name"])
    assert f"create configmap {volume['configMap']['name']} --from-file=ca.crt" in START


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("runs_with_tls", "gets_tls", "advice"),
    [(False, False, ""), (True, True, ""), (False, True, "set `patches: []`"), (True, False, "add https.yaml")],
)
def test_an_upgrade_stops_before_it_turns_tls_on_or_off(tmp_path, runs_with_tls, gets_tls, advice):
    manifests = {False: FOLDER / "raftq.yaml", True: FOLDER / "https.yaml"}
    kubectl = tmp_path / "kubectl"
    kubectl.write_text(
        f"#!/bin/sh\ncase $1 in get) cat '{manifests[runs_with_tls]}';; kustomize) cat '{manifests[gets_tls]}';;"
        " *) echo $1;; esac"
    )
    kubectl.chmod(0o755)
    script = f"raftq() {{ :; }}\n{Step.UPGRADE_ONE.script}"
    environment = {"HOME": str(tmp_path), "PATH": f"{tmp_path}:{os.environ['PATH']}"}

    ended = subprocess.run(["bash", "-c", script], cwd=ROOT, env=environment, capture_output=True, text=True)

    assert advice in ended.stderr
    assert ("apply" in ended.stdout) == (ended.returncode == 0) == (not advice)


@pytest.mark.sweep
def test_prometheus_finds_the_nodes_and_the_alerts_their_jobs(tmp_path):
    monitor = yaml.safe_load((FOLDER / "monitoring.yaml").read_text())["spec"]
    services = [one for one in yaml.safe_load_all((FOLDER / "raftq.yaml").read_text()) if one["kind"] == "Service"]
    labels = monitor["selector"]["matchLabels"].items()
    [found] = [one for one in services if labels <= one["metadata"].get("labels", {}).items()]
    assert found["metadata"]["name"] == "raftq-nodes"
    assert {one["port"] for one in monitor["endpoints"]} <= {port["name"] for port in found["spec"]["ports"]}
    jobs = {
        one["replacement"]
        for each in monitor["endpoints"]
        for one in each["relabelings"]
        if one["targetLabel"] == "job"
    }
    (tmp_path / "deploy").symlink_to(ROOT / "deploy")
    rules = run(tmp_path, COMMANDS[-1])
    assert jobs == set(re.findall(r'job="([^"]+)"', rules))
    alerts = yaml.safe_load((ROOT / "deploy" / "prometheus" / "alerts.yml").read_text())
    assert yaml.safe_load(rules)["spec"] == alerts


@pytest.mark.extended
@pytest.mark.parametrize("scheme", ["http", "https"])
def test_three_nodes_with_these_settings_serve_any_client_at_any_node(container, tmp_path, scheme):
    (tmp_path / "cluster").mkdir()
    token = re.search(r"rq_\S+", run(tmp_path, START))[0]
    ca = None
    if scheme == "https":
        container = patched(container)
        ca = tmp_path / "raftq-keys" / "tls" / "ca.crt"
        assert not (tmp_path / "cluster" / "ca.key").exists()
    access = Credentials(token, ca)
    first = free_port_range(3, 1000)
    nodes = {}
    with ExitStack() as stack:
        for number in range(3):
            pod = f"raftq-{number}"
            given = IMAGE | variables(container, pod) | {"RAFTQ_DATA": str(tmp_path / pod)}
            given["RAFTQ_API_LISTEN"] = f"127.0.0.1:{first + number}"
            given["RAFTQ_PEER_LISTEN"] = f"127.0.0.1:{first + number + 1000}"
            for name, value in given.items():
                for other in range(3):
                    value = value.replace(f"raftq-{other}.raftq-nodes:8701", f"127.0.0.1:{first + other + 1000}")
                    value = value.replace(f"raftq-{other}.raftq-nodes.default.svc:7701", f"localhost:{first + other}")
                given[name] = value.replace("/cluster/", f"{tmp_path}/cluster/")
            log = tmp_path / f"{pod}.log"
            nodes[log] = spawn_node([], log, env=given)
            stack.callback(nodes[log].communicate)  # closes its standard input, so it stops
        urls = [wait_until_ready(node, log) for log, node in nodes.items()]
        assert urls[0].startswith(f"{scheme}://")
        message = '{"body": 1, "dedup_id": "1"}'  # sent again if its outcome is unknown
        answer_of("POST", f"{urls[0]}/v1/queues/jobs/messages", message, access)
        for url in urls:
            answer_of("PUT", f"{url}/v1/queues/jobs", None, access)
            assert answer_of("GET", f"{url}/v1/queues/jobs/stats", None, access).json()["ready"] == 1
        connect = Step.CONNECT.script.replace("https://localhost:7701", urls[1])
        assert "raftq-2" in run(tmp_path, connect, typed=f"{token}\n")
        assert (tmp_path / "raftq-keys" / "shop.token").read_text().startswith("rq_")
