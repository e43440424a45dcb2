"""The blocks of the manual that the drills and the Docker tests run."""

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
    SET_UP = "operating/machines.md", "raftq setup create"
    REPLACE_FIRST_TOKEN = "operating/machines.md", "raftq tokens revoke"
    CREATE_QUEUE = "operating/machines.md", "raftq queues create"
    ADD_STANDBY = "operating/standby.md", "dr1=10.9.0.1 --standby"
    SCHEDULE_BACKUPS = "operating/backups.md", "--nightly-backups"
    CREATE_BACKUP_KEY = "operating/backups.md", "age-keygen"
    COPY_BACKUP = "operating/backups.md", "age --encrypt"
    DECRYPT_BACKUP = "operating/backups.md", "age --decrypt"
    RENEW_CERTIFICATES = "operating/machines.md", "raftq setup renew"
    ROTATE_SECRET = "operating/security.md", "raftq setup rotate-secret"
    TRUST_NEW_CA = "operating/security.md", "raftq setup create new-ca"
    USE_NEW_CA = "operating/security.md", "cp new-ca/ca.key"
    REMOVE_OLD_CA = "operating/security.md", "rm -r new-ca"
    FAIL_OVER = "operating/standby.md", "--stop-old-site"
    END_REHEARSAL = "operating/standby.md", "--replace dr1"
    GROW_BACK = "operating/machines.md", "--from dr1"
    FAIL_BACK = "operating/standby.md", "n3=10.0.0.3 --standby"
    RESTORE = "operating/backups.md", "raftq setup create orders-2"


class KubernetesStep(ManualBlock):
    CREATE_SECRET = "operating/kubernetes.md", "raftq secret new"
    START = "operating/kubernetes.md", "RAFTQ_JOIN=true"
    CONNECT = "operating/kubernetes.md", "kubectl port-forward"
    CREATE_CERTIFICATES = "operating/kubernetes.md", "raftq tls dev"
    RUN_WORKERS = "operating/kubernetes.md", "deployment/jobs-worker"
    TURN_ON_TLS = "operating/kubernetes.md", "restart-pods.sh &&"
    UPGRADE_ONE = "operating/kubernetes.md", "partition 2"
    UPGRADE_ALL = "operating/kubernetes.md", "partition 0 &&"
    ROLL_BACK = "operating/kubernetes.md", "restart-pods.sh raftq-2"
    DRAIN = "operating/kubernetes.md", "kubectl drain"
    ADD_NODES = "operating/kubernetes.md", "raftq cluster add"
    REMOVE_NODES = "operating/kubernetes.md", "raftq cluster remove"
    ENLARGE = "operating/kubernetes.md", "--cascade=orphan"
    DELETE = "operating/kubernetes.md", "kubectl delete -k"
    SCHEDULE_BACKUPS = "operating/kubernetes-recovery.md", "kubectl create job"
    FETCH_BACKUP = "operating/kubernetes-recovery.md", "kubectl scale"
    REPLACE_VOLUME = "operating/kubernetes-recovery.md", "Retain"
    COPY_VOLUME = "operating/kubernetes-recovery.md", "kubectl debug"
    STOP = "operating/kubernetes-recovery.md", "kubernetes-stopped"
    RESTORE = "operating/kubernetes-recovery.md", "raftq restore"
    COMPARE = "operating/kubernetes-recovery.md", "--look /data"
    RECOVER = "operating/kubernetes-recovery.md", "raftq recover --data"
    GROW_BACK = "operating/kubernetes-recovery.md", "raftq cluster add"


class ComposeStep(ManualBlock):
    START = "operating/docker.md", "compose() {"
    RUN_EXAMPLES = "operating/docker.md", "examples.consume"
    ADD_NODES = "operating/docker.md", "raftq cluster add n4"
    UPGRADE_ONE = "operating/docker.md", "compose build"
    UPGRADE_ALL = "operating/docker.md", "restart n2"
    ROLL_BACK = "operating/docker.md", "RAFTQ_IMAGE=raftq >>"
    SCHEDULE_BACKUPS = "operating/docker.md", "crontab"
    REPLACE_VOLUME = "operating/docker.md", "raftq cluster replace"
    ENLARGE = "operating/docker.md", "N3_DATA"
    RESTORE = "operating/docker.md", "restore -"
    COMPARE = "operating/docker.md", "--look"
    COPY_VOLUME = "operating/docker.md", "--entrypoint tar"
    RECOVER = "operating/docker.md", "recover --data"
    DELETE = "operating/docker.md", "down --volumes"


class NodeStep(ManualBlock):
    CREATE = "operating/docker-machines.md", "raftq setup create"
    START = "operating/docker-machines.md", "node.yml"
    CHECK = "operating/docker-machines.md", "raftq setup sync"
    SHOW_CONTAINER = "operating/docker-machines.md", "docker compose ps"
    BUILD = "operating/docker-machines.md", "raftq:2"
    UPGRADE_ONE = "operating/docker-machines.md", "upgrade n3"
    UPGRADE_ALL = "operating/docker-machines.md", "upgrade n2"
    EMPTY_FOLDER = "operating/docker-machines.md", "--force-recreate"
    REPLACE = "operating/docker-machines.md", "raftq cluster replace"
    RENEW = "operating/docker-machines.md", "raftq setup renew"
