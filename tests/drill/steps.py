"""The blocks of the manual that the drill runs."""

from __future__ import annotations

from enum import Enum

from tests.docs.blocks import ROOT, of


class Step(Enum):
    """A page, and a text that occurs in only one of its shell blocks."""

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

    @property
    def script(self) -> str:
        page, text = self.value
        found = [block.text for block in of(ROOT / "docs" / page) if block.language == "sh" and text in block.text]
        assert len(found) == 1, f"make drill needs one shell block with `{text}` in docs/{page}, not {len(found)}"
        return found[0]
