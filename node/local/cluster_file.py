"""Reads and writes `cluster.json`, which lists the nodes and processes of a local cluster (`raftq up`) for scripts and
other commands.

The file is replaced atomically, so readers always find a valid one. Writers (`raftq up`, `raftq kill`,
`raftq cluster add`) do their read-modify-write under a lock, so that no update is lost. The `raftq up` process, called
the supervisor, starts and stops nodes to match the file.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import msgspec

from raftq.common import disk_errors, text_files
from raftq.common.fsync import sync_file
from raftq.node.exit_codes import Exit, Fatal


class LocalNode(msgspec.Struct):
    id: str
    api_url: str
    peer_address: str
    #: Process id, or None if the node is not running.
    pid: int | None
    #: Data folder of the node.
    data: str
    #: Path of the node's log file. Each start appends to it.
    log: str
    #: Set by `raftq kill`. The supervising `raftq up` process does not start the node again until `raftq start`.
    kept_down: bool = False
    #: True if the node was added after the cluster was created: it starts with an empty data folder and `--join`.
    joins: bool = False
    #: True if the node is being removed. Once it is no longer a member, the supervising `raftq up` process stops it and
    #: deletes this entry.
    leaves: bool = False


class LocalClusterState(msgspec.Struct):
    cluster_id: str
    nodes: list[LocalNode]
    #: True if the cluster uses TLS, a shared secret and tokens. Their files are in the folder `secure` next to
    #: `cluster.json`.
    secure: bool = False
    #: True if the nodes keep finished messages for a day, unless their own settings say otherwise.
    archive: bool = False
    #: True if `raftq dev` has created the cluster, and so may run and delete it.
    development: bool = False

    def node(self, node_id: str) -> LocalNode:
        """Return the node with this name. Raises Fatal if there is none."""
        if (entry := self.find(node_id)) is None:
            names = ", ".join(node.id for node in self.nodes)
            raise Fatal(Exit.USAGE, f"there is no node {node_id}: the cluster has {names}")
        return entry

    def find(self, node_id: str) -> LocalNode | None:
        return next((node for node in self.nodes if node.id == node_id), None)


class ClusterFile:
    """Locked, atomic access to the `cluster.json` in `folder`."""

    def __init__(self, folder: Path) -> None:
        self.path = folder / "cluster.json"
        self._temporary = folder / "cluster.json.new"
        self._lock = folder / "cluster.json.lock"

    def read(self) -> LocalClusterState | None:
        """Return the file's content, or None if the file does not exist. Raises Fatal if it is invalid."""
        try:
            return msgspec.json.decode(text_files.read(self.path), type=LocalClusterState)
        except FileNotFoundError:
            return None
        except OSError as error:
            raise Fatal(Exit.CONFIG, f"cannot read {self.path}: {error.strerror}") from error
        except ValueError as error:
            line = f"{self.path} is not a file of raftq: move it away, or give raftq up another --data ({error})"
            raise Fatal(Exit.CONFIG, line) from error

    def create(self, state: LocalClusterState) -> None:
        with self._locked():
            self._replace(state)

    def delete(self) -> None:
        for path in (self.path, self._temporary, self._lock):
            path.unlink(missing_ok=True)

    @contextmanager
    def change(self) -> Iterator[LocalClusterState]:
        """Lock the file and yield its content for editing.

        The changes are saved if the block exits without an exception.
        """
        with self._locked():
            state = self.read()
            assert state is not None, f"{self.path} is gone"
            before = msgspec.json.encode(state)
            yield state
            if msgspec.json.encode(state) != before:
                self._replace(state)

    def _replace(self, state: LocalClusterState) -> None:
        """Write the file atomically. Raises Fatal."""
        try:
            encoded = msgspec.json.encode(state)
        except UnicodeEncodeError as error:
            line = f"the path of {self.path.parent} is not UTF-8: use another folder"
            raise Fatal(Exit.CONFIG, line) from error
        try:
            with self._temporary.open("wb") as file:
                file.write(msgspec.json.format(encoded, indent=2) + b"\n")
                file.flush()
                sync_file(file.fileno())
            self._temporary.rename(self.path)
        except OSError as error:
            raise self._write_error(error) from error

    def _write_error(self, error: OSError) -> Fatal:
        return Fatal(
            Exit.DISK_FULL if error.errno in disk_errors.DISK_FULL_ERRNOS else Exit.CONFIG,
            disk_errors.format_write_error(self.path, error),
        )

    @contextmanager
    def _locked(self) -> Iterator[None]:
        """Hold the exclusive lock for writers of `cluster.json`. Raises Fatal."""
        # imported here because Windows lacks fcntl, and `manage.py raftq_worker` imports this module on Windows
        import fcntl

        try:
            opened = self._lock.open("wb")
        except OSError as error:
            raise self._write_error(error) from error
        with opened as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            yield
