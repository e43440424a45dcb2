"""The manual's procedures on a real Kubernetes, under load: `make drill-kubernetes`."""

import json
import re

import pytest
import yaml

from tests.docs.blocks import ROOT
from tests.drill.kubernetes.lab import NEW, OLD, SHOP
from tests.drill.steps import KubernetesStep as Step

pytestmark = [pytest.mark.drill, pytest.mark.timeout(2400)]

#: Lets the pending pod start, and limits the traffic to its new network interface.
UNCORDON_WITH_SLOW_LINK = """
links() { ip -brief link show master cni0 | cut -d@ -f1; }
before=$(links)
kubectl uncordon machine-1
until link=$(links | grep -vxF "$before"); do sleep 0.02; done
tc qdisc add dev $link root tbf rate 20mbit burst 64kb latency 100ms
kubectl wait pod -l app=raftq --for jsonpath='{.status.containerStatuses[0].started}'=true --timeout 5m
"""
SERVED_CERTIFICATE = """
for ip in $(kubectl get pod -l app=raftq -o jsonpath='{.items[*].status.podIP}'); do
  until openssl s_client -connect $ip:7701 < /dev/null 2> /dev/null | openssl x509 > ~/served.crt
    grep -qF -- "$(tail -n 3 ~/served.crt | head -n 1)" ~/raftq-keys/tls/*.crt; do sleep 3; done
done
"""
RUN_JOB = "from tasks import double; print(double.enqueue(21).result(wait_seconds=120))"


def read_secret(name, key):
    return f"""kubectl get secret {name} -o go-template='{{{{index .data "{key}" | base64decode}}}}'"""


def issue_like_cert_manager(operator):
    spec = yaml.safe_load((ROOT / "deploy/kubernetes/certificate.yaml").read_text())["spec"]
    names = ",".join(f"DNS:{name}" for name in spec["dnsNames"])
    usages = ",".join(usage.replace(" auth", "Auth") for usage in spec["usages"] if "auth" in usage)
    operator.run(f"""
cd ~/raftq-keys/tls && rm raftq-*
openssl req -x509 -newkey rsa:2048 -noenc -keyout tls.key -out tls.crt -CA ca.crt -CAkey ca.key -days 90 \\
  -subj /CN={spec["commonName"]} -addext basicConstraints=CA:FALSE -addext 'subjectAltName={names}' \\
  -addext extendedKeyUsage={usages} 2> /dev/null
kubectl create secret generic {spec["secretName"]} --type kubernetes.io/tls --from-file={{tls.crt,tls.key,ca.crt}}
""")


def schedule_backups(operator):
    operator.edit("kustomization.yaml", "# - backup.yaml", "- backup.yaml")
    operator.connected(Step.SCHEDULE_BACKUPS.script)


def commands_in_comments(file):
    """Return the indented commands in the comments of a manifest."""
    return "".join(re.findall(r"(?m)^#   (.*\n)", (ROOT / "deploy" / file).read_text()))


def test_a_worker_and_the_scrape_jobs_reach_a_new_cluster_through_tls(operator):
    operator.deploy()
    assert "raftq-2" in operator.run("kubectl exec raftq-0 -- env RAFTQ_TOKEN=$RAFTQ_TOKEN raftq cluster")

    operator.edit("../workers/kubernetes.yaml", "image: shop", f"image: {SHOP}")
    operator.connected(Step.RUN_WORKERS.script)
    assert operator.run(f"kubectl exec deployment/jobs-worker -- python -c '{RUN_JOB}'").split() == ["42"]

    # This Kubernetes has no Prometheus operator, so curl sends the requests that the manifest describes.
    operator.connected(commands_in_comments("kubernetes/monitoring.yaml"))
    operator.edit("kustomization.yaml", "# - monitoring.yaml", "- monitoring.yaml")
    rendered = yaml.safe_load_all(operator.run("kubectl kustomize deploy/kubernetes"))
    [monitor] = [one for one in rendered if one["kind"] == "ServiceMonitor"]
    for endpoint in monitor["spec"]["endpoints"]:
        tls = endpoint["tlsConfig"]
        ca = read_secret(**tls["ca"]["secret"])
        token = read_secret(**endpoint["authorization"]["credentials"])
        url = f"{endpoint['scheme']}://{tls['serverName']}:7701{endpoint.get('path', '/metrics')}"
        for pod in operator.pods():
            options = f"--connect-to ::{pod['status']['podIP']}: --cacert <({ca}) --oauth2-bearer $({token})"
            operator.run(f"curl --fail --silent --show-error --output /dev/null {options} {url}")


def test_a_cluster_without_tls_survives_the_shipped_manifests_and_turns_tls_on_later(operator):
    operator.check_out(operator.lab.folder / "release", OLD)
    operator.set_patches("[]")
    operator.use_tls(False)
    operator.run(f"export RAFTQ_TOKEN={operator.create_secret()}\n{Step.START.script}")

    operator.check_out(ROOT, NEW)
    with operator.load("apply manifests with TLS by mistake"):
        assert "set `patches: []`" in operator.connected(f"exec 2>&1\n{Step.UPGRADE_ONE.script}true")
        assert operator.tags() == [OLD] * 3

        operator.run("kubectl apply -k deploy/kubernetes")
        operator.run("until kubectl describe pod raftq-2 | grep 'raftq-2.crt.*No such file'; do sleep 2; done")
        assert operator.tags() == [OLD, OLD, NEW]

        operator.set_patches("[]")
        operator.run(
            "sh deploy/check-tls.sh && kubectl apply -k deploy/kubernetes && sh deploy/restart-pods.sh raftq-2"
        )
        operator.check_health()

    operator.check_out(ROOT, NEW)
    operator.run(Step.CREATE_CERTIFICATES.script)
    operator.run(Step.TURN_ON_TLS.script)
    operator.use_tls(True)
    with operator.load("with TLS"):
        operator.check_health()


def test_an_upgrade_from_the_newest_release_and_both_rollbacks(operator):
    operator.check_out(operator.lab.folder / "release", OLD)
    operator.set_patches("[{path: https.yaml}]")
    operator.deploy(f"export PYTHONPATH={operator.lab.folder}/release/src\n")
    operator.check_out(ROOT, NEW)
    with operator.load("upgrade one pod, and roll it back"):
        operator.connected(Step.UPGRADE_ONE.script)
        assert operator.tags() == [OLD, OLD, NEW]
        operator.set("newTag", OLD)
        operator.run(Step.ROLL_BACK.script)
        operator.check_health()
        assert operator.tags() == [OLD] * 3

    before_backup = len(operator.acknowledged)
    with operator.load("upgrade"):
        operator.set("newTag", NEW)
        operator.connected(Step.UPGRADE_ONE.script)
        operator.run(Step.UPGRADE_ALL.script)
        assert operator.tags() == [NEW] * 3
        operator.check_health()

    operator.set("newTag", OLD)
    operator.run(Step.STOP.script)
    operator.run(f"backup={max(operator.home.glob('raftq-backups/before-upgrade-*'))}\n{Step.RESTORE.script}")
    assert operator.tags() == [OLD] * 3
    operator.check_restore(before_backup)


def test_certificates_are_renewed_and_replaced_by_a_secret_of_cert_manager(operator):
    operator.deploy()
    with operator.load("change the certificates"):
        operator.run(Step.CREATE_CERTIFICATES.script + SERVED_CERTIFICATE)
        issue_like_cert_manager(operator)
        operator.edit("kustomization.yaml", "# - {path: tls-secret", "- {path: tls-secret")
        operator.run("kubectl apply -k deploy/kubernetes")
        operator.check_health()
        operator.run(SERVED_CERTIFICATE)
        schedule_backups(operator)


def test_a_drain_waits_for_a_pod_that_is_far_behind(operator):
    def drain(pod):  # the only machine stands in for each pod's machine
        return operator.run(f"{Step.DRAIN.script.strip()} --pod-selector statefulset.kubernetes.io/pod-name={pod} 2>&1")

    operator.deploy()
    with operator.load("drain the leader, and write 150 MiB"):
        behind = json.loads(operator.connected("raftq cluster --json"))["leader"]
        drain(behind)
        operator.fill(150)
    leader = json.loads(operator.connected("raftq cluster --json"))["leader"]
    [follower] = {"raftq-0", "raftq-1", "raftq-2"} - {behind, leader}
    with operator.load("drain beside a pod that is far behind"):
        operator.run(UNCORDON_WITH_SLOW_LINK)
        assert "disruption budget" in drain(follower)
        operator.connected("raftq enqueue probe 'needs the pod that was behind'")
        operator.run("kubectl uncordon machine-1")
        operator.check_health()


def test_volumes_are_replaced_and_enlarged_and_nodes_added_and_removed(operator):
    operator.deploy()
    with operator.load("replace a volume"):
        old = operator.connected(Step.REPLACE_VOLUME.script.replace("raftq-2", "raftq-0") + "echo $old").split()[-1]
        operator.check_health()
        assert old not in operator.run("kubectl get pvc")
        assert (operator.lab.folder / "volumes" / old / "data.mdb").exists()
    with operator.load("enlarge the volumes"):
        pods = [pod["metadata"]["uid"] for pod in operator.pods()]
        operator.edit("raftq.yaml", "20Gi", "50Gi")
        operator.run(Step.ENLARGE.script)
        operator.check_health()
        assert [pod["metadata"]["uid"] for pod in operator.pods()] == pods
    with operator.load("add and remove nodes"):
        operator.set("count", 5)
        operator.connected(Step.ADD_NODES.script)
        operator.check_health(5)
        assert operator.run("kubectl get pvc -o jsonpath='{..requests.storage}'").split() == ["50Gi"] * 5
        operator.set("count", 3)
        operator.connected(Step.REMOVE_NODES.script)
        operator.check_health()


def test_a_nightly_backup_restores_a_deleted_cluster_which_then_recovers_from_one_survivor(operator):
    operator.deploy()
    before_backup = len(operator.acknowledged)
    with operator.load("back up"):
        schedule_backups(operator)
    operator.run(Step.DELETE.script)
    for step in (Step.START, Step.FETCH_BACKUP, Step.STOP, Step.RESTORE):
        operator.run(step.script)
    operator.check_restore(before_backup)
    with operator.load("after the restore"):
        operator.check_health()

    operator.run("kubectl delete pvc data-raftq-0 data-raftq-1 --wait=false")
    operator.run("sh deploy/restart-pods.sh raftq-0 raftq-1")
    operator.run(Step.STOP.script)
    assert re.search(r"raftq-2 .* yes", operator.run(f"set +e\n{Step.COMPARE.script}"))
    assert re.search(r"raftq-2 .* yes", operator.run(Step.COPY_VOLUME.script))
    operator.run(Step.RECOVER.script)
    with operator.load("grow after the recovery"):
        operator.connected(Step.GROW_BACK.script)
        operator.check_health()


def test_the_pods_spread_over_zones(operator):
    """These machines exist only for the scheduler, which would otherwise prefer the large ones in zone a."""
    for name in ("a1", "a2", "a3", "b1", "c1"):
        labels = {"kubernetes.io/hostname": name, "topology.kubernetes.io/zone": name[0]}
        room = {"cpu": "16" if name[0] == "a" else "4", "memory": "16Gi", "pods": "10"}
        status = {"capacity": room, "conditions": [{"type": "Ready", "status": "True"}]}
        machine = {"apiVersion": "v1", "kind": "Node", "metadata": {"name": name, "labels": labels}, "status": status}
        operator.run("kubectl create -f -", json.dumps(machine))
    try:
        operator.run("""
kubectl cordon machine-1
while kubectl get node -o jsonpath='{..taints}' | grep -q not-ready; do sleep 1; done
kubectl apply -k deploy/kubernetes
kubectl wait pod/raftq-2 --for create && kubectl wait pod/raftq-{0,1,2} --for condition=PodScheduled --timeout 5m
""")
        assert sorted(pod["spec"]["nodeName"][0] for pod in operator.pods()) == ["a", "b", "c"]
    finally:
        operator.run("kubectl delete node -l topology.kubernetes.io/zone; kubectl delete statefulset,pod --all --force")
