"""Drives three nodes step by step, so that each run executes the same instructions.

The nodes' clock stands still until this module advances it. The leader is stopped while the requests of a round are
sent, so that it reads them in one pass, and the next round begins when all threads sleep.
"""

import json
import mmap
import os
import re
import select
import shutil
import signal
import socket
import struct
import subprocess
import sys
import time
from collections import defaultdict
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from raftq.bench.connection import BenchmarkError
from raftq.bench.cost.http_messages import decode_response, plain_request
from raftq.common.tls_trust import create_context
from raftq.node.local.local_credentials import LocalCredentials, ca_file_path

#: Each count lasts this long on the nodes' clock: a short load, and a pause in which one checkpoint is written.
COUNT_MS: Final = 520
#: The clock advances in steps of the default heartbeat interval.
STEP_MS: Final = 40
#: The interval of the nodes' heartbeats and other frequent work. Together with the margin of their timer, it fits into
#: a step, so this work runs once in each step. With a longer interval, some counts would have more of it than others.
PERIOD_MS: Final = 38
CONNECTIONS_MAX: Final = 32
CALLGRIND: Final = "valgrind -q --tool=callgrind --instr-atstart=no --vgdb=no --callgrind-out-file=count-%p"
#: Positions of numbers in the file that `clock.c` reads.
_ELAPSED_NS: Final = 2
_PHASE: Final = 3


class CountedCluster:
    """Counts machine instructions, or with `by_function` the bytecodes of each function.

    A `secure` cluster has TLS on all connections, as after `raftq setup`, and a token for each client connection.
    """

    def __init__(self, folder: Path, first_port: int, *, by_function: bool, secure: bool = False) -> None:
        _build_clock(folder / "clock.so")
        self._folder = folder
        self._by_function = by_function
        self._ports = range(first_port, first_port + 3)
        self._parent: subprocess.Popen[bytes] | None = None
        self._pids: list[int] = []
        self._sockets: list[socket.socket] = []
        self._credentials = LocalCredentials(folder) if secure else None
        self._tokens: list[str | None] = []
        self._leader_pid = self._now_ms = 0
        # The monotonic clock is a day ahead, so that no timed wait of a thread, such as that for the GIL, ever ends.
        monotonic = int(time.monotonic()) + 86_400
        wall = (int(time.time()) // 3600 + 24) * 3600
        (folder / "clock").write_bytes(struct.pack("4q", monotonic * 10**9, wall * 10**9, 0, 0))
        with (folder / "clock").open("r+b") as file:
            self._clock = memoryview(mmap.mmap(file.fileno(), 0)).cast("q")

    def start(self, checkout: Path | None, node_flags: Sequence[str]) -> None:
        """Start the nodes, and connect to the leader."""
        for port in range(self._ports[0], self._ports[0] + 6):
            if _listens(port):
                raise BenchmarkError(f"port {port} is in use: choose six other ports with PORT=")
        if self._credentials:
            self._credentials.prepare()
            self._tokens = [self._credentials.first_token] * CONNECTIONS_MAX
            for port in self._ports:
                self._credentials.issue(f"n{port}")
        self._spawn(checkout, node_flags)
        for port in self._ports:
            while not _listens(port):
                self._check_alive()
                time.sleep(0.2)
        self._pause(2400)  # for the election, and the switch to the newest machine version
        self._sockets = [self._connect(self._ports[0])]
        port = int(self.send([plain_request("GET", "/v1/cluster")])[0]["leader"].removeprefix("n"))
        self._sockets.pop().close()
        self._leader_pid = self._pids[self._ports.index(port)]
        self._sockets = [self._connect(port) for _ in range(CONNECTIONS_MAX)]
        if self._credentials:
            grants = [{"scope": scope, "names": "*"} for scope in ("produce", "consume", "admin")]
            contents = [{"name": f"host-{at}", "namespace": "*", "grants": grants} for at in range(CONNECTIONS_MAX)]
            created = self.send([plain_request("POST", "/v1/tokens", content) for content in contents])
            self._tokens = [response["token"] for response in created]

    def _connect(self, port: int) -> socket.socket:
        connection = socket.create_connection(("127.0.0.1", port))
        if self._credentials:
            self._pause(10)  # a node pauses between TLS handshakes
            context = create_context(ca_file_path(self._folder))
            connection = context.wrap_socket(connection, server_hostname="127.0.0.1")
            # Read the session tickets along with a response, since `_receive` would mistake them for one.
            connection.sendall(plain_request("GET", "/healthz"))
            connection.recv(1 << 20)
        return connection

    def close(self) -> None:
        for pid in self._pids:
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        for connection in self._sockets:
            connection.close()
        if self._parent:
            with self._parent:
                self._parent.kill()

    def end_warm_up(self) -> None:
        """Wait for a checkpoint, and then for a multiple of `COUNT_MS`, where the nodes expect a count to begin."""
        self._pause(COUNT_MS + -self._now_ms % COUNT_MS)

    def count(self, run: Callable[[CountedCluster], None]) -> dict[str, defaultdict[str, float]]:
        """Return the counts of the leader and of an average follower for one call of `run`."""
        began_ms = self._now_ms
        self._begin_or_end_count()
        run(self)
        self._pause(began_ms + COUNT_MS - self._now_ms)
        self._begin_or_end_count()
        by_role: dict[str, defaultdict[str, float]] = {"leader": defaultdict(float), "follower": defaultdict(float)}
        for pid in self._pids:
            text = (self._folder / f"count-{pid}.{self._clock[_PHASE] // 2}").read_text()
            counts = json.loads(text) if self._by_function else {"total": re.findall(r"(?m)^totals: (\d+)", text)[0]}
            if pid == self._leader_pid:
                role = "leader"
                nodes = 1
            else:
                role = "follower"
                nodes = 2
            for key, count in counts.items():
                by_role[role][key] += int(count) / nodes
        return by_role

    def send(self, requests: Sequence[bytes], after_ms: int = 0) -> list[Any]:
        """Advance the clock, send each request on a connection of its own, and return the decoded responses."""
        self._advance(after_ms)
        connections = self._sockets[: len(requests)]
        if self._tokens:
            requests = [
                request.replace(b"\r\n", f"\r\nAuthorization: Bearer {token}\r\n".encode(), 1)
                for request, token in zip(requests, self._tokens, strict=False)
            ]
        if len(requests) > 1:
            os.kill(self._leader_pid, signal.SIGSTOP)
            while _state(Path(f"/proc/{self._leader_pid}")) != "T":
                time.sleep(0.0005)
        for connection, request in zip(connections, requests, strict=True):
            connection.sendall(request)
        if len(requests) > 1:
            os.kill(self._leader_pid, signal.SIGCONT)
        return [self._receive(connection) for connection in connections]

    def _spawn(self, checkout: Path | None, node_flags: Sequence[str]) -> None:
        folder = self._folder
        members = ",".join(f"n{port}=127.0.0.1:{port + 3}" for port in self._ports)
        commands = [
            [
                *("raftq", "node", f"--node-id=n{port}", "--cluster-id=cost", f"--data=n{port}"),
                *(f"--members={members}", f"--api-listen=127.0.0.1:{port}", f"--peer-listen=127.0.0.1:{port + 3}"),
                *("--archive-seconds=1d", f"--heartbeat-ms={PERIOD_MS}", *node_flags),
                *(self._credentials.flags(f"n{port}") if self._credentials else ()),
            ]
            for port in self._ports
        ]
        env = {name: value for name, value in os.environ.items() if not name.startswith("RAFTQ_")}
        env |= {"COST_CLOCK": str(folder / "clock"), "LD_PRELOAD": str(folder / "clock.so"), "PYTHONHASHSEED": "0"}
        if checkout:
            env["PYTHONPATH"] = str(checkout.resolve() / "src")
        script = Path(__file__).resolve().with_name("nodes.py")
        command = [sys.executable, "-P", str(script), json.dumps([commands, self._by_function, COUNT_MS, PERIOD_MS])]
        with (folder / "log").open("wb") as log:
            self._parent = subprocess.Popen(
                command if self._by_function else [*CALLGRIND.split(), *command],
                env=env,
                cwd=folder,
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                stderr=log,
                start_new_session=True,
            )
        assert self._parent.stdout
        self._pids = json.loads(self._parent.stdout.readline() or "[]")

    def _check_alive(self) -> None:
        if not self._parent or self._parent.poll() is not None or not self._pids:
            raise BenchmarkError("a node has exited:\n" + (self._folder / "log").read_text()[-4000:])

    def _wait_until_idle(self) -> None:
        """Wait until all threads of all nodes sleep, and none has run between two polls."""
        before = None
        while True:
            self._check_alive()
            now = None
            with suppress(OSError):  # a thread has exited
                tasks = [task for pid in self._pids for task in Path(f"/proc/{pid}/task").iterdir()]
                if all(_state(task) == "S" for task in tasks):
                    now = [(task / "schedstat").read_bytes() for task in tasks]
            if now is None:
                time.sleep(0.005)
            elif now == before:
                return
            before = now

    def _advance(self, ms: int) -> None:
        self._wait_until_idle()
        self._now_ms += ms
        self._clock[_ELAPSED_NS] = self._now_ms * 10**6

    def _pause(self, ms: int) -> None:
        """Advance the clock in steps, and let the nodes run their timers after each step."""
        for step_ms in filter(None, [ms % STEP_MS, *[STEP_MS] * (ms // STEP_MS)]):
            self._advance(step_ms)
            self._signal_nodes(signal.SIGRTMIN + 3)
        self._wait_until_idle()

    def _receive(self, connection: socket.socket) -> Any:
        data = b""
        while (content := decode_response(data)) is None:
            while not select.select([connection], [], [], 0.05)[0]:
                self._wait_until_idle()
                if not select.select([connection], [], [], 0.02)[0]:
                    self._pause(1)  # the request waits for a timer
            if not (received := connection.recv(1 << 20)):
                raise BenchmarkError("the leader has closed a connection")
            data += received
        return content

    def _signal_nodes(self, number: int) -> None:
        for pid in self._pids:
            os.kill(pid, number)

    def _begin_or_end_count(self) -> None:
        self._clock[_PHASE] += 1
        if self._by_function:
            self._signal_nodes(signal.SIGUSR1 if self._clock[_PHASE] % 2 else signal.SIGUSR2)
        else:
            self._signal_nodes(signal.SIGRTMIN + 3)
        self._wait_until_idle()


def _build_clock(library: Path) -> None:
    if not Path("/proc/self/schedstat").exists():
        raise BenchmarkError("make cost runs only on Linux")
    compiler = shutil.which("cc")
    if not compiler or not shutil.which("valgrind"):
        missing = "valgrind" if compiler else "a C compiler"
        raise BenchmarkError(f"make cost needs {missing}, which was not found. On Debian: apt install gcc valgrind")
    command = [compiler, "-O2", "-shared", "-fPIC", "-o", str(library), str(Path(__file__).with_name("clock.c"))]
    built = subprocess.run(command, capture_output=True, text=True, check=False)
    if built.returncode:
        raise BenchmarkError(f"clock.c was not compiled. Are the headers of valgrind installed?\n{built.stderr}")


def _listens(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


def _state(task: Path) -> str:
    return (task / "stat").read_text().rpartition(")")[2].split()[0]
