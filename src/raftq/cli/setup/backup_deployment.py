"""The last stage of a deployment: turns nightly backups on or off, and gives the machines a token for backups only.

Nightly backups are on if the set-up folder has a token for them, or if the cluster expects them, as after a restore.
Each step is derived from the current state, so a repeated deployment completes an interrupted one. The tokens that
this module creates are recognized by their name and grant, which also finds a token whose response was lost.

Invariant: while nightly backups are on, a token is revoked only after every member's machine has used its successor.
"""

from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

import msgspec

from raftq.api.http.response_schemas import CreateTokenResponse, Rights, TokenInfo, TokenPage
from raftq.api.monitoring.backup_status import BackupStatus
from raftq.cli.common.output import echo
from raftq.cli.setup import nightly_backup
from raftq.cli.setup.agent import InstalledNode, Request
from raftq.cli.setup.cluster_folder import ClusterFolder
from raftq.cli.setup.live_cluster import ErrorResponse, LiveCluster, wait_while
from raftq.cli.setup.node_folder import BACKUP_TOKEN
from raftq.client.validation import checked_token
from raftq.common import text_files
from raftq.node.credentials import secret_file
from raftq.node.exit_codes import Exit, Fatal
from raftq.storage.fsync import sync_folder

_PATH = "/v1/cluster/backups"
_NAME = "raftq-setup-nightly-backup"
_GRANTS = [{"scope": "backup", "names": "*"}]


def read_status(cluster: LiveCluster) -> BackupStatus:
    """Raises Fatal."""
    return cluster.call_leader("GET", _PATH, BackupStatus)


def read_rights(cluster: LiveCluster, file: Path) -> Rights | None:
    """Return None if the file is missing or has no token, or if the cluster refuses its token."""
    try:
        token = checked_token(text_files.read(file))
    except FileNotFoundError, ValueError:
        return None
    try:
        return cluster.call_leader("GET", "/v1/token", Rights, token=token)
    except ErrorResponse as error:
        if error.status != 401:
            raise
        return None


class BackupDeployment:
    """The methods raise Fatal, UnusableFile and OSError."""

    def __init__(
        self,
        folder: ClusterFolder,
        cluster: LiveCluster,
        nodes: list[str],
        call_agent: Callable[[str, Request], InstalledNode | None],
    ) -> None:
        self._folder = folder
        self._cluster = cluster
        self._nodes = nodes
        self._call_agent = call_agent
        self._file = folder.path / BACKUP_TOKEN

    def will_replace_token(self) -> bool:
        """Return whether `run` will discard the folder's token. It must not overwrite a working one until then."""
        return self._file.exists() and _is_unfit(read_rights(self._cluster, self._file))

    def run(self, wanted: bool | None, *, dry_run: bool) -> None:
        """If `wanted` is None, nightly backups stay on or off."""
        status = read_status(self._cluster)
        if wanted is False:
            self._turn_off(dry_run)
        elif wanted or status.nightly or self._file.exists():
            self._turn_on(dry_run)
        else:
            echo(f"nightly backups are off. Turn them on: raftq setup deploy {self._folder.argument} --nightly-backups")

    def _turn_on(self, dry_run: bool) -> None:
        if not dry_run:  # first, so that the cluster notices if the other steps never happen
            self._cluster.call_leader("PUT", _PATH, type(None), {"nightly": True})
        rights = read_rights(self._cluster, self._file)
        token = None if rights is None else rights.token
        if _is_unfit(rights):
            echo(f"{'would ' * dry_run}install the nightly backup with a new token that allows only backups")
            if dry_run:
                if token is not None:
                    echo(f"would keep the old token {token.id} valid, because you created it")
                if not self._missing_members():
                    self._retire(list(self._created_ids()), dry_run)
                return
            self._keep_copy(token)
            body = {"name": _NAME, "namespace": "*", "grants": _GRANTS}
            created = self._cluster.call_leader("POST", "/v1/tokens", CreateTokenResponse, body)
            self._write(self._file, f"{created.token}\n".encode())
            self._install()
        current = nightly_backup.token_id(self._file)
        unused = [token_id for token_id in self._created_ids() if token_id != current]
        if not unused and not self._copies():
            return
        if missing := self._missing_members():
            echo(f"warning: the old backup token stays valid until you deploy to {missing}")
            return
        for node in () if dry_run else self._nodes:
            wait_while(partial(self._token_obstacle, node, current))
        self._retire(unused, dry_run)

    def _turn_off(self, dry_run: bool) -> None:
        if missing := self._missing_members():
            raise Fatal(Exit.NOT_READY, f"nightly backups stay on: to turn them off, deploy to {missing} too")
        echo(f"{'would ' * dry_run}turn nightly backups off, and keep their files")
        if not dry_run:
            if (rights := read_rights(self._cluster, self._file)) is not None:
                self._keep_copy(rights.token)
            for file in (*(self._folder.path / node / BACKUP_TOKEN for node in self._nodes), self._file):
                file.unlink(missing_ok=True)
            self._install(remove_backup=True)
            self._cluster.call_leader("PUT", _PATH, type(None), {"nightly": False})
        self._retire(list(self._created_ids()), dry_run)

    def _install(self, *, remove_backup: bool = False) -> None:
        for node in self._nodes:
            echo(f"{node} ({self._folder.host(node)}):")
            self._folder.copy_shared_files(node)
            self._call_agent(
                node, msgspec.structs.replace(self._request(node), install=True, remove_backup=remove_backup)
            )

    def _request(self, node: str) -> Request:
        return Request(label=str(self._folder.path / node), files=self._folder.files_of(node))

    def _token_obstacle(self, node: str, token_id: str) -> str:
        installed = self._call_agent(node, msgspec.structs.replace(self._request(node), check_backup_token=True))
        if installed is not None and installed.working_backup_token == token_id:
            return ""
        return f"{node}: the new backup token does not work, so the old one stays valid: see sudo journalctl -u raftq"

    def _retire(self, created_ids: list[str], dry_run: bool) -> None:
        for token_id in created_ids:
            echo(f"{'would ' * dry_run}revoke the old backup token {token_id}")
            if not dry_run:
                self._cluster.call_leader("DELETE", f"/v1/tokens/{token_id}", type(None))
        for file in () if dry_run else self._copies():
            if read_rights(self._cluster, file) is None:
                file.unlink()
            else:
                echo(
                    f"warning: backups no longer use your token in {file}, which was on every machine. When neither "
                    f"client.env nor a program uses it, run: raftq tokens revoke {nightly_backup.token_id(file)}"
                )

    def _keep_copy(self, token: TokenInfo | None) -> None:
        """Keep a token that the operator created until it is revoked. The folder may have its only copy."""
        if token is not None and not _is_created_by_setup(token):
            self._write(self._file.with_name(f"{BACKUP_TOKEN}.replaced-{token.id}"), self._file.read_bytes())

    def _copies(self) -> list[Path]:
        return sorted(self._folder.path.glob(f"{BACKUP_TOKEN}.replaced-*"))

    def _write(self, file: Path, content: bytes) -> None:
        secret_file.replace(file, content)
        sync_folder(self._folder.path)

    def _created_ids(self) -> Iterator[str]:
        query = ""
        while True:
            page = self._cluster.call_leader("GET", f"/v1/tokens{query}", TokenPage)
            yield from (token.id for token in page.tokens if _is_created_by_setup(token))
            if page.cursor is None:
                return
            query = f"?cursor={page.cursor}"

    def _missing_members(self) -> str:
        return ", ".join(member.id for member in self._cluster.wait_for_leader().nodes if member.id not in self._nodes)


def _is_unfit(rights: Rights | None) -> bool:
    return rights is None or (rights.token is not None and not _allows_only_backups(rights.token))


def _allows_only_backups(token: TokenInfo) -> bool:
    return token.namespace == "*" and msgspec.to_builtins(token.grants) == _GRANTS


def _is_created_by_setup(token: TokenInfo) -> bool:
    return token.name == _NAME and _allows_only_backups(token)
