"""The code blocks of the documents, and the tests that run them."""

import re
from pathlib import Path
from typing import NamedTuple

ROOT = Path(__file__).parents[2]
_PATTERNS = (
    "*.md",
    "docs/**/*.md",
    "contributing/*.md",
    "examples/*.md",
    "[!.]*/[A-Z]*.md",
    "api/*/DESIGN.md",
    "src/raftq/client/**/[A-Z]*.md",
    "src/raftq/queues/DESIGN.md",
    "src/raftq/worker/DESIGN.md",
)
PAGES = sorted({page for pattern in _PATTERNS for page in ROOT.glob(pattern)})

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
    "docs/writing-jobs/bodies.md",
    "docs/writing-jobs/handlers.md",
    "docs/writing-jobs/checkpoints.md",
    "docs/writing-jobs/client.md",
    "docs/getting-started/concepts.md",
    "docs/writing-jobs/dead-letters.md",
    "docs/writing-jobs/encryption.md",
    "docs/writing-jobs/groups.md",
    "docs/writing-jobs/idempotency.md",
    "docs/writing-jobs/outages.md",
    "docs/integrations/outbox.md",
    "docs/writing-jobs/queues.md",
    "docs/integrations/rabbitmq.md",
    "docs/writing-jobs/results.md",
    "docs/writing-jobs/cancel.md",
    "docs/writing-jobs/retries.md",
    "docs/writing-jobs/schedules.md",
    "docs/writing-jobs/signals.md",
    "docs/writing-jobs/tasks.md",
    "docs/writing-jobs/testing.md",
    "docs/writing-jobs/topics.md",
    "docs/writing-jobs/worker-monitoring.md",
    "docs/writing-jobs/workers.md",
    "docs/writing-jobs/timeouts.md",
    "docs/writing-jobs/processes.md",
    "docs/writing-jobs/middleware.md",
    "docs/writing-jobs/workflows.md",
    "examples/recipes.md",
)
API_PAGES = ("docs/reference/api.md", "docs/reference/api-queues.md")
#: Page -> the test that runs its blocks, except those in NOT_RUN.
RUN_BY = {
    "docs/writing-jobs/apply.md": "tests/cli/test_apply.py",
    "README.md": "tests/cluster/test_readme.py",
    **dict.fromkeys(PROGRAM_PAGES, "tests/docs/test_guide.py"),
    **dict.fromkeys(API_PAGES, "tests/docs/test_api_page.py"),
    "docs/integrations/celery.md": "tests/cluster/test_celery.py",
    "docs/integrations/porting.md": "tests/cluster/test_celery.py",
    "docs/integrations/hosts.md": "tests/cluster/test_worker_in_fastapi.py",
    "docs/operating/by-hand.md": "tests/cluster/test_secret_rotation.py",
    "docs/reference/cli.md": "tests/cluster/test_cli.py",
    "docs/reference/values.md": "tests/released/test_task_format.py",
    "docs/writing-jobs/deploy.md": "tests/docs/test_deploy.py",
    "docs/writing-jobs/models.md": "tests/docs/test_models.py",
    "docs/integrations/django.md": "tests/django/test_documented.py",
    "docs/operating/docker-machines.md": "tests/docker/test_node_yml.py",
    "docs/getting-started/install.md": "tests/docs/test_install.py",
    "docs/operating/erasure.md": "tests/docs/test_erasure.py",
    "docs/operating/growth.md": "tests/docs/test_growth.py",
    "docs/operating/kubernetes.md": "tests/drill/kubernetes/test_kubernetes_drill.py",
    "docs/operating/machines.md": "tests/docker/test_machines.py",
    "docs/operating/monitoring.md": "tests/docker/test_machines.py",
    "docs/getting-started/proof.md": "tests/chaos/test_porcupine_export.py",
    "docs/operating/security.md": "tests/cluster/test_secret_rotation.py",
    "docs/operating/proxies.md": "tests/docs/test_single_sign_on.py",
    "docs/integrations/sns.md": "tests/api/sqs/sns/test_subscriptions.py",
    "docs/integrations/sqs.md": "tests/cluster/test_sqs.py",
    "docs/getting-started/tutorial.md": "tests/cluster/test_tutorial.py",
    "docs/integrations/webhooks.md": "tests/docs/test_webhooks.py",
}
#: Pages whose commands need an incident, Docker or systemd. tests/docs/test_runbooks.py parses them instead.
PARSED = (
    "docs/operating/archive.md",
    "docs/reference/backup-rules.md",
    "docs/operating/backups.md",
    "docs/getting-started/concepts.md",
    "docs/writing-jobs/deploy.md",
    "docs/operating/disaster-recovery.md",
    "docs/operating/docker.md",
    "docs/operating/halts.md",
    "docs/operating/kubernetes-recovery.md",
    "docs/operating/old-site.md",
    "docs/operating/one-node.md",
    "docs/operating/operations.md",
    "docs/operating/problems.md",
    "docs/reference/data-folders.md",
    "docs/reference/repairs.md",
    "docs/runbooks.md",
    "docs/operating/standby.md",
)
#: Name of a block -> what runs the same, or why nothing does.
NOT_RUN = {
    "docs/reference/celery-transport.md: [core]": "needs Airflow",
    "README.md: pip install '/path/to/raftq[se": "tests/release",
    "docs/getting-started/install.md: pip install '/path/to/raftq[se": "tests/release",
    'docs/getting-started/install.md: pip install "raftq[server] @ g': "needs a remote repository",
    "docs/getting-started/proof.md: .venv/bin/pip install --editab": "needs Docker: tests/docker/test_under_faults.py",
    "contributing/releasing.md: make tags": "tests/release/test_tags.py",
    "contributing/releasing.md: git push origin vVERSION": "publishes a release",
    "contributing/releasing.md: make golden NEXT=X.Y.Z": "needs a released commit, and changes the working tree",
    "CONTRIBUTING.md: make check": "this test suite",
    "CONTRIBUTING.md: .venv/bin/pytest tests/storage": "this test suite",
    "CONTRIBUTING.md: make cost FUNCTIONS=1 SOURCE=.": "takes minutes, and needs another checkout",
    "CONTRIBUTING.md: make cost ONLY='client enqueue": "takes minutes, and needs valgrind",
    "docs/integrations/celery.md: celery --app shop migrate redi": "needs Redis",
    "docs/writing-jobs/worker-monitoring.md: raftq worker tasks:worker --he": ("needs a fixed port. See tests/worker"),
    "docs/operating/machines.md: curl -LsSf https://astral.sh/u": "downloads uv",
    "docs/operating/machines.md: sudo sh -ec '": "needs root. tests/docs/test_install.py runs it with stand-ins",
    "docs/getting-started/install.md: curl -LsSf https://astral.sh/u": "downloads uv",
    "docs/getting-started/install.md: uv venv --python 3.15 --seed": "may download Python",
    "docs/getting-started/tutorial.md: sudo sh -ec '": "needs root, and may download Python",
    "docs/operating/machines.md: raftq setup sync orders --from": "make drill",
    "docs/getting-started/proof.md: export RAFTQ_TOKEN=$(cat admin": (
        "needs machines; see tests/chaos/clusters/test_remote.py"
    ),
    "docs/operating/security.md: raftq setup rotate-secret orde": "make drill",
    "docs/operating/security.md: raftq setup create new-ca n1=l": "make drill",
    "docs/operating/security.md: cp new-ca/ca.key orders/ca.key": "make drill",
    "docs/operating/security.md: cp new-ca/ca.crt orders/ca.crt": "make drill",
    "docs/operating/by-hand.md: raftq tokens create backup --g": "tests/docker/test_machines.py",
    "docs/operating/by-hand.md: scp -r orders/n1 10.0.0.1:": "tests/docker/test_machines.py",
    'docs/operating/by-hand.md: node_id = "n1"': "tests/cli/test_setup.py",
    "docs/operating/by-hand.md: until raftq cluster can-restar": "tests/released/test_upgrade.py",
    "docs/operating/by-hand.md: raftq cluster add n4 --peer-ad": "needs machines. See tests/cluster/test_membership.py",
    "docs/operating/by-hand.md: compose() { docker compose -f": (
        "needs Docker. See tests/cluster/test_secret_rotation.py"
    ),
    "docs/operating/by-hand.md: docker compose -f cluster.yml": (
        "needs Docker. See tests/cluster/test_secret_rotation.py"
    ),
    "docs/operating/by-hand.md: mkdir -p -m 700 ~/raftq-keys &": (
        "needs Kubernetes. See tests/cluster/test_secret_rotation.py"
    ),
    "docs/operating/by-hand.md: raftq tokens first new-token.j": (
        "needs Kubernetes. See tests/cluster/test_secret_rotation.py"
    ),
    "docs/operating/proxies.md: limit_req_zone $binary_remote_": "tests/hostile/test_nginx.py",
    'docs/operating/proxies.md: provider = "oidc"': "needs oauth2-proxy and an identity provider",
    "docs/integrations/sqs.md: docker run -p 127.0.0.1:7701:7": "tests/docker/test_trial.py",
    "docs/integrations/sqs.md: from testcontainers.core.conta": "needs testcontainers. See tests/docker/test_trial.py",
    "docs/integrations/sqs.md: pip install '/path/to/raftq[se": "tests/cluster/test_trial.py",
    "docs/integrations/sqs.md: raftq tokens aws": "tests/cluster/test_secure.py",
    'docs/integrations/sqs.md: provider "aws" {': (
        "needs Terraform. tests/api/sqs/test_queue_operations.py reads back what it sets"
    ),
    "docs/getting-started/tutorial.md: mkdir shop && cd shop": "tests/release",
    "docs/getting-started/tutorial.md: [Unit]": "needs systemd. It is a part of deploy/workers/worker.service",
    "docs/getting-started/tutorial.md: sudo systemctl enable --now wo": "needs systemd",
    "chaos/DESIGN.md: raftq simulate --seed 17": "make simulate",
    "chaos/DESIGN.md: make explore MINUTES=60": "tests/replication/explorer searches a fixed number of states",
    "chaos/DESIGN.md: raftq chaos run --network regi": "tests/chaos/clusters/test_packet_cluster.py",
    "chaos/DESIGN.md: raftq chaos run": "make chaos, and tests/chaos/test_run.py",
    "src/raftq/queues/DESIGN.md: make swarm MINUTES=20": "tests/queues/swarm runs fixed seeds",
    "replication/DESIGN.md: class Counter(StateMachine[int": "a part of the example: tests/cluster/test_counter.py",
}
