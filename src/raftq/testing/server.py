"""`raftq.testing.Server`: a real single-node cluster for the tests of programs that use raftq.

The node is a separate process, as in production. It needs raftq's extra `server`. When the process that started
it exits or is killed, the node exits too and its data is deleted.
"""

import asyncio
import os
import shutil
import signal
import subprocess
import tempfile
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from http import HTTPStatus
from http.client import HTTPConnection, HTTPException
from pathlib import Path
from urllib.parse import urlsplit

from raftq.client.errors import NotFound, Refused
from raftq.common.node_process import RAFTQ, last_event, spawn_node, wait_until_ready

__all__ = ["Server"]

#: A tmpfs folder (Linux) for the node's data, which in a test need not survive a power failure.
_MEMORY = Path("/dev/shm")  # noqa: S108 - the names of new folders in it cannot be guessed
_MEMORY_BYTES_MIN = 1 << 30


class Server:
    """A real node for tests. Enter it with `with` or `async with`. Its data is deleted at the end of the block.

    If the node does not start, entering the block raises RuntimeError with the last line of its log.

    Args:
        *flags: Settings of the node, as in `raftq node --help`.
        seconds: Startup timeout of the node. It usually starts in less than a second.

    Example::

        with Server("--body-bytes-max=4MiB") as server, Client(server.url) as client:
            client.queue("mails").enqueue("ada")
    """

    def __init__(self, *flags: str, seconds: float = 60.0) -> None:
        self._flags = flags
        self._seconds = seconds
        self._url = ""

    @property
    def url(self) -> str:
        """The URL of the running node."""
        assert self._url, "the server is not started: with Server() as server"
        return self._url

    def __enter__(self) -> Server:
        self.folder = Path(tempfile.mkdtemp(prefix="raftq-", dir=_tmpfs_folder()))
        self._log = self.folder / "log"
        self._owner_pid = os.getpid()
        # A shell deletes the folder when its standard input closes, so that the data is removed even if this process is
        # killed. The node also holds that pipe open, so the shell waits until both processes have exited.
        self._cleaner = subprocess.Popen(  # noqa: S603 - only rm
            ["/bin/sh", "-c", 'read -r _; rm -rf "$0"', self.folder], stdin=subprocess.PIPE, process_group=0
        )
        self._process = self._spawn()
        try:
            self._url = self._wait_until_ready()
        except BaseException:
            self._kill()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self._kill()

    async def __aenter__(self) -> Server:
        return await asyncio.to_thread(self.__enter__)

    async def __aexit__(self, *_: object) -> None:
        await asyncio.to_thread(self._kill)

    def clear(self, namespace: str = "default") -> None:
        """Delete all queues, topics and schedules of the namespace, for example between two tests.

        If the namespace has batches, the node is restarted without any data, since batch names stay reserved for a
        day.

        Args:
            namespace: The namespace to empty.
        """
        from raftq.client.sync import Client  # imported lazily, since pytest loads this module at every start

        with Client(self.url, namespace=namespace) as client:
            for schedule in client.schedules():
                client.delete_schedule(schedule["name"])
            for topic in client.topics():
                client.delete_topic(topic["name"])
            for queue in client.queues():
                try:
                    client.delete_queue(queue["name"])
                except NotFound:  # a partition that was already deleted together with its queue
                    pass
                except Refused:  # A partition (`name.N`) cannot be deleted alone, so delete its queue `name`.
                    client.delete_queue(queue["name"].rpartition(".")[0])
            has_batches = bool(client.batches())
        if has_batches:
            self._process.kill()
            self._process.communicate()
            shutil.rmtree(self.folder / "data")
            self._log.unlink()
            self._process = self._spawn(self._url.removeprefix("http://"))
            self._wait_until_ready()

    def _wait_until_ready(self) -> str:
        """Return the node's URL once `/readyz` succeeds, which is shortly after the node has a leader."""
        deadline = time.monotonic() + self._seconds
        url = wait_until_ready(self._process, self._log, self._seconds)
        while url.startswith("http://") and self._process.poll() is None and time.monotonic() < deadline:
            with closing(HTTPConnection(urlsplit(url).netloc, timeout=self._seconds)) as connection:
                try:
                    connection.request("GET", "/readyz")
                    if connection.getresponse().status != HTTPStatus.SERVICE_UNAVAILABLE:
                        break
                except OSError, HTTPException:  # a flag may have given the node a URL that only clients can reach
                    break
            time.sleep(0.005)
        return url

    def apply(self, *files: str | os.PathLike[str], namespace: str = "default") -> None:
        """Give the node the queues, topics and schedules of these files, as `raftq apply --yes` does.

        Args:
            *files: TOML files. Later ones override single settings of earlier ones.
            namespace: The namespace to change.

        Raises:
            ValueError: A file is invalid, or the node has refused a change.

        Example::

            raftq_server.apply("queues.toml")
        """
        command = [*RAFTQ, "apply", "--yes", f"--url={self.url}", f"--namespace={namespace}", "--", *files]
        ended = subprocess.run(  # noqa: S603 - the command is a list, and no shell runs it
            command, env=_environment(), capture_output=True, encoding="utf-8", check=False
        )
        if ended.returncode:
            raise ValueError(ended.stderr.strip().removeprefix("raftq: "))

    def wait(self) -> str:
        """Wait until the node exits because of an error, and return the last line of its log."""
        self._process.wait()
        return last_event(self._log)

    def stop(self, seconds: float) -> None:
        """Shut the node down gracefully, so that it responds to its clients and flushes its data.

        Use it for a data folder that is kept (`--data`).

        Args:
            seconds: How long to wait for the node to exit.
        """
        self._process.terminate()
        with suppress(subprocess.TimeoutExpired):
            self._process.wait(seconds)

    @contextmanager
    def silent(self) -> Iterator[None]:
        """Freeze the node during the block, to test how a program behaves when the cluster does not respond."""
        self._process.send_signal(signal.SIGSTOP)
        try:
            yield
        finally:
            self._process.send_signal(signal.SIGCONT)

    def _spawn(self, listen: str = "127.0.0.1:0") -> subprocess.Popen[bytes]:
        """Start the node, without the RAFTQ_ environment variables of this process."""
        settings = {
            "node-id": "test",
            "cluster-id": self.folder.name,
            "data": self.folder / "data",
            "api-listen": listen,
            "peer-listen": "127.0.0.1:0",
            "log-format": "json",
            "disk-reserve-bytes": "16MiB",
        }
        flags = [f"--{name}={value}" for name, value in settings.items()]
        assert self._cleaner.stdin is not None
        cleaner = self._cleaner.stdin.fileno()
        return spawn_node([*flags, *self._flags], self._log, env=_environment(), pass_fds=[cleaner])

    def _kill(self) -> None:
        """Kill the node and delete its folder. No graceful shutdown is needed, since the data is discarded."""
        self._url = ""
        if os.getpid() != self._owner_pid:  # a forked child is leaving the block
            return
        for process in (self._cleaner, self._process):
            process.kill()
            process.communicate()
        shutil.rmtree(self.folder)


def _environment() -> dict[str, str]:
    return {name: value for name, value in os.environ.items() if not name.startswith("RAFTQ_")}


def _tmpfs_folder() -> Path | None:
    """Return the tmpfs folder if it is writable and has enough space, otherwise None for the system's
    temporary folder.
    """
    has_room = _MEMORY.is_dir() and shutil.disk_usage(_MEMORY).free >= _MEMORY_BYTES_MIN
    return _MEMORY if has_room and os.access(_MEMORY, os.W_OK) else None
