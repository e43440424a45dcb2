"""The code blocks of the documents, and the tests that run them."""

from __future__ import annotations

import re
from pathlib import Path
from typing import NamedTuple

ROOT = Path(__file__).parents[2]
PAGES = sorted(
    {*ROOT.glob("*.md"), *ROOT.glob("docs/*.md"), *ROOT.glob("examples/*.md"), *ROOT.glob("[!.]*/[A-Z]*.md")}
)

_BLOCK = re.compile(r"^ *```(\w+)\n(.*?)^ *```", re.MULTILINE | re.DOTALL)


class Block(NamedTuple):
    page: str
    language: str
    text: str

    @property
    def name(self) -> str:
        """The page and the beginning of the first line."""
        return f"{self.page}: {self.text.strip().splitlines()[0][:30].strip()}"


def of(page: Path) -> list[Block]:
    found = _BLOCK.findall(page.read_text(encoding="utf-8"))
    return [Block(page.relative_to(ROOT).as_posix(), language, text) for language, text in found]


#: The pages that tests/docs/reader.py follows.
PROGRAM_PAGES = (
    "docs/bodies.md",
    "docs/bulk-handlers.md",
    "docs/celery-equivalents.md",
    "docs/checkpoints.md",
    "docs/client.md",
    "docs/encryption.md",
    "docs/groups.md",
    "docs/idempotency.md",
    "docs/outbox.md",
    "docs/queues.md",
    "docs/rabbitmq.md",
    "docs/results.md",
    "docs/retries.md",
    "docs/schedules.md",
    "docs/signals.md",
    "docs/testing.md",
    "docs/topics.md",
    "docs/transactions.md",
    "docs/worker-monitoring.md",
    "docs/workers.md",
    "docs/workflows.md",
    "examples/recipes.md",
)
API_PAGES = ("docs/api.md", "docs/api-queues.md")
#: Page -> the test that runs its blocks, except those in NOT_RUN.
RUN_BY = {
    "docs/apply.md": "tests/cli/test_apply.py",
    "README.md": "tests/cluster/test_readme.py",
    **dict.fromkeys(PROGRAM_PAGES, "tests/docs/test_guide.py"),
    **dict.fromkeys(API_PAGES, "tests/docs/test_api_page.py"),
    "docs/celery.md": "tests/cluster/test_celery.py",
    "docs/by-hand.md": "tests/cluster/test_secret_rotation.py",
    "docs/cli.md": "tests/cluster/test_cli.py",
    "docs/deploy.md": "tests/docs/test_deploy.py",
    "docs/django.md": "tests/django/test_documented.py",
    "docs/erasure.md": "tests/docs/test_erasure.py",
    "docs/growth.md": "tests/docs/test_growth.py",
    "docs/kubernetes.md": "tests/drill/kubernetes/test_kubernetes_drill.py",
    "docs/machines.md": "tests/docker/test_machines.py",
    "docs/monitoring.md": "tests/docker/test_machines.py",
    "docs/proof.md": "tests/chaos/test_porcupine_export.py",
    "docs/security.md": "tests/cluster/test_secret_rotation.py",
    "docs/single-sign-on.md": "tests/docs/test_single_sign_on.py",
    "docs/sns.md": "tests/api/sqs/sns/test_subscriptions.py",
    "docs/sqs.md": "tests/cluster/test_sqs.py",
    "docs/tutorial.md": "tests/cluster/test_tutorial.py",
    "docs/webhooks.md": "tests/docs/test_webhooks.py",
}
#: Pages whose commands need an incident, Docker or systemd. tests/docs/test_runbooks.py parses them instead.
PARSED = (
    "docs/archive.md",
    "docs/concepts.md",
    "docs/deploy.md",
    "docs/disaster-recovery.md",
    "docs/docker.md",
    "docs/halts.md",
    "docs/kubernetes-recovery.md",
    "docs/old-site.md",
    "docs/one-node.md",
    "docs/operations.md",
    "docs/problems.md",
    "docs/runbooks.md",
    "docs/standby.md",
)
#: Name of a block -> what runs the same, or why nothing does.
NOT_RUN = {
    "README.md: make run": "tests/cluster/test_up.py runs its tour",
    "README.md: make test": "this test suite",
    "README.md: pip install '/path/to/raftq[se": "tests/release",
    "docs/install.md: pip install '/path/to/raftq[se": "tests/release",
    "docs/install.md: pip install 'raftq[server] @ g": "needs a remote repository",
    "docs/install.md: git clone /path/to/raftq raftq": "tests/released/test_upgrade.py runs the commit of each release",
    "CONTRIBUTING.md: git tag --annotate v0.10.0 --m": "publishes a release",
    "README.md: docker compose -f cluster.yml": "tests/docker/test_cluster_yml.py",
    "README.md: raftq chaos run": "make chaos, and tests/chaos/test_run.py",
    "CONTRIBUTING.md: make check                   #": "this test suite",
    "CONTRIBUTING.md: make cost ONLY='client enqueue": "takes minutes, and needs valgrind",
    "docs/celery.md: celery --app shop migrate redi": "needs Redis",
    "docs/worker-monitoring.md: raftq worker tasks:worker --he": "needs a fixed port. See tests/client/worker",
    "docs/machines.md: sudo python3 -m venv /opt/raft": "the image is built like this: tests/docker",
    "docs/machines.md: age-keygen -o backup.key": "make drill",
    'docs/machines.md: file=$(ssh 10.0.0.1 "sudo find': "make drill",
    "docs/machines.md: umask 077": "make drill",
    "docs/machines.md: raftq setup sync orders --from": "make drill",
    "docs/proof.md: export RAFTQ_TOKEN=$(cat admin": "needs machines; see tests/chaos/clusters/test_remote.py",
    "docs/security.md: raftq setup rotate-secret orde": "make drill",
    "docs/security.md: raftq setup create new-ca n1=l": "make drill",
    "docs/security.md: cp new-ca/ca.key orders/ca.key": "make drill",
    "docs/security.md: cp new-ca/ca.crt orders/ca.crt": "make drill",
    "docs/by-hand.md: raftq tokens create backup --g": "tests/docker/test_machines.py",
    "docs/by-hand.md: scp -r orders/n1 10.0.0.1:": "tests/docker/test_machines.py",
    'docs/by-hand.md: node_id = "n1"': "tests/cli/test_setup.py",
    "docs/by-hand.md: until raftq cluster can-restar": "tests/released/test_upgrade.py",
    "docs/by-hand.md: raftq cluster add n4 --peer-ad": "needs machines. See tests/cluster/test_membership.py",
    "docs/by-hand.md: compose() { docker compose -f": "needs Docker. See tests/cluster/test_secret_rotation.py",
    "docs/by-hand.md: docker compose -f cluster.yml": "needs Docker. See tests/cluster/test_secret_rotation.py",
    "docs/by-hand.md: mkdir -p -m 700 ~/raftq-keys &": "needs Kubernetes. See tests/cluster/test_secret_rotation.py",
    "docs/by-hand.md: raftq tokens first new-token.j": "needs Kubernetes. See tests/cluster/test_secret_rotation.py",
    "docs/security.md: limit_req_zone $binary_remote_": "tests/hostile/test_nginx.py",
    'docs/single-sign-on.md: provider = "oidc"': "needs oauth2-proxy and an identity provider",
    "docs/sqs.md: docker run -p 127.0.0.1:7701:7": "tests/docker/test_trial.py",
    "docs/sqs.md: from testcontainers.core.conta": "needs testcontainers. See tests/docker/test_trial.py",
    "docs/sqs.md: pip install '/path/to/raftq[se": "tests/cluster/test_trial.py",
    "docs/sqs.md: raftq tokens aws": "tests/cluster/test_secure.py",
    'docs/sqs.md: provider "aws" {': "needs Terraform. tests/api/sqs/test_queue_operations.py reads back what it sets",
    "docs/tutorial.md: mkdir shop && cd shop": "tests/release",
    "docs/tutorial.md: [Unit]": "needs systemd. It is a part of deploy/workers/worker.service",
    "docs/tutorial.md: sudo systemctl enable --now wo": "needs systemd",
    "chaos/DESIGN.md: raftq simulate --seed 17": "make simulate",
    "chaos/DESIGN.md: make explore MINUTES=60    # a": "tests/replication/explorer searches a fixed number of states",
    "chaos/DESIGN.md: raftq chaos run": "make chaos, and tests/chaos/test_run.py",
    "queues/DESIGN.md: make swarm MINUTES=20    # new": "tests/queues/swarm runs fixed seeds",
    "replication/DESIGN.md: class Counter(StateMachine[int": "a part of the example: tests/cluster/test_counter.py",
}
