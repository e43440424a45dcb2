"""The blocks of the manual that the drills and the Docker tests run."""

from __future__ import annotations

from enum import Enum

from tests.docs.blocks import ROOT, of


class ManualBlock(Enum):
    """A page, and a text that occurs in only one of its shell blocks."""

    @property
    def script(self) -> str:
        page, text = self.value
        found = [block.text for block in of(ROOT / "docs" / page) if block.language == "sh" and text in block.text]
        assert len(found) == 1, f"a drill needs one shell block with `{text}` in docs/{page}, not {len(found)}"
        return found[0]


class Step(ManualBlock):
    SET_UP = "machines.md", "raftq setup create"
    REPLACE_FIRST_TOKEN = "machines.md", "raftq tokens revoke"
    CREATE_QUEUE = "machines.md", "raftq queues create"
    ADD_STANDBY = "machines.md", "dr1=10.9.0.1 --standby"
    SCHEDULE_BACKUPS = "machines.md", "--nightly-backups"
    CREATE_BACKUP_KEY = "machines.md", "age-keygen"
    COPY_BACKUP = "machines.md", "age --encrypt"
    DECRYPT_BACKUP = "machines.md", "age --decrypt"
    RENEW_CERTIFICATES = "machines.md", "raftq setup renew"
    ROTATE_SECRET = "security.md", "raftq setup rotate-secret"
    TRUST_NEW_CA = "security.md", "raftq setup create new-ca"
    USE_NEW_CA = "security.md", "cp new-ca/ca.key"
    REMOVE_OLD_CA = "security.md", "rm -r new-ca"
    FAIL_OVER = "standby.md", "--stop-old-site"
    END_REHEARSAL = "standby.md", "--replace dr1"
    GROW_BACK = "machines.md", "--from dr1"
    FAIL_BACK = "standby.md", "n3=10.0.0.3 --standby"
    RESTORE = "disaster-recovery.md", "raftq setup create orders-2"


class KubernetesStep(ManualBlock):
    CREATE_SECRET = "kubernetes.md", "raftq secret new"
    START = "kubernetes.md", "kubectl create configmap"
    CONNECT = "kubernetes.md", "kubectl port-forward"
    CREATE_CERTIFICATES = "kubernetes.md", "raftq tls dev"
    UPGRADE_ONE = "kubernetes.md", "partition 2"
    UPGRADE_ALL = "kubernetes.md", "partition 0 &&"
    ROLL_BACK = "kubernetes.md", "delete pod raftq-2"
    DRAIN = "kubernetes.md", "kubectl drain"
    ADD_NODES = "kubernetes.md", "raftq cluster add"
    REMOVE_NODES = "kubernetes.md", "raftq cluster remove"
    ENLARGE = "kubernetes.md", "--cascade=orphan"
    DELETE = "kubernetes.md", "kubectl delete -k"
    SCHEDULE_BACKUPS = "kubernetes-recovery.md", "kubectl create job"
    FETCH_BACKUP = "kubernetes-recovery.md", "kubectl scale"
    REPLACE_VOLUME = "kubernetes-recovery.md", "Retain"
    COPY_VOLUME = "kubernetes-recovery.md", "kubectl debug"
    STOP = "kubernetes-recovery.md", "kubernetes-stopped"
    RESTORE = "kubernetes-recovery.md", "raftq restore"
    COMPARE = "kubernetes-recovery.md", "--look /data"
    RECOVER = "kubernetes-recovery.md", "raftq recover --data"
    GROW_BACK = "kubernetes-recovery.md", "raftq cluster add"


class ComposeStep(ManualBlock):
    START = "docker.md", "compose() {"
    RUN_EXAMPLES = "docker.md", "examples.consume"
    ADD_NODES = "docker.md", "raftq cluster add n4"
    UPGRADE_ONE = "docker.md", "compose build"
    UPGRADE_ALL = "docker.md", "restart n2"
    ROLL_BACK = "docker.md", "RAFTQ_IMAGE=raftq >>"
    SCHEDULE_BACKUPS = "docker.md", "crontab"
    REPLACE_VOLUME = "docker.md", "raftq cluster replace"
    ENLARGE = "docker.md", "N3_DATA"
    RESTORE = "docker.md", "restore -"
    COMPARE = "docker.md", "--look"
    COPY_VOLUME = "docker.md", "--entrypoint tar"
    RECOVER = "docker.md", "recover --data"
    DELETE = "docker.md", "down --volumes"
