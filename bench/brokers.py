"""Installs and starts the clusters of raftq, RabbitMQ and NATS, and runs the load generators against them."""

import json
import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from importlib.metadata import distributions
from pathlib import Path
from typing import Final, NamedTuple

import msgspec

from raftq.bench import bodies, cluster, debian
from raftq.bench.connection import BenchmarkError
from raftq.bench.report import print_progress
from raftq.common.free_ports import free_port_range

#: The delay that `with_slow_syncs` adds to each sync.
SYNC_DELAY_MS: Final = 2
_NODES: Final = 3
_TRIES: Final = 3
#: The load that each system gets before it is measured.
_WARM_UP: Final = ("-connections=32", "-ids", "-seconds=0.5")
CHECKOUT: Final = Path(__file__).resolve().parents[1]
#: The version of Python in raftq's Docker image.
IMAGE_PYTHON: Final = "3.15"
#: A virtual environment like the image's: that Python, with only the locked dependencies.
_ENVIRONMENT: Final = CHECKOUT / "build" / f"peers-{IMAGE_PYTHON}"
_PYTHON: Final = _ENVIRONMENT / "bin/python"
_UV: Final = (sys.executable, "-m", "uv", "--quiet")
#: The Python clients of RabbitMQ and NATS, outside the environment of raftq's nodes.
_CLIENTS: Final = CHECKOUT / "build" / f"peers-clients-{IMAGE_PYTHON}"
_CLIENT_PACKAGES: Final = ("pika", "aio-pika", "nats-py")
_LOAD: Final = Path(__file__).parent / "peers_load"
#: A root file system with RabbitMQ, NATS and the libraries that they need.
_DEBIAN: Final = CHECKOUT / "build" / "peers"
#: Path at which a cluster's folder is mounted inside that root file system.
_HOME: Final = Path("/mnt")
_RABBITMQ: Final = "/usr/lib/rabbitmq"
_NATS: Final = "/usr/sbin/nats-server"
_INSTALL_HINT: Final = (
    "make bench NAME=peers needs Go and some packages: apt-get install --no-install-recommends mmdebstrap golang-go "
    "golang-github-rabbitmq-amqp091-go-dev golang-github-nats-io-go-nats-dev golang-github-gorilla-websocket-dev "
    "iproute2 gcc libc6-dev"
)


#: Output of the Go load generator: messages per second, request latency in ms, and the CPU time of all nodes per 10,000
#: messages.
Result = dict[str, float]


class RunningSystem(NamedTuple):
    """A running cluster: HOST:PORT of each node, and the ids of each node's processes."""

    hosts: list[str]
    node_pids: list[list[int]]

    @property
    def pids(self) -> list[int]:
        return [pid for node in self.node_pids for pid in node]


class Load(NamedTuple):
    name: str
    #: Command-line arguments of the load generator.
    arguments: tuple[str, ...]
    json_kib: int = 0
    #: Whether the generator is `python_load.py` instead of the Go program.
    in_python: bool = False
    #: Whether the load is meant for a system that runs under `with_slow_syncs`.
    slow_syncs: bool = False
    body: Callable[[int], object] = bodies.order

    def run(self, command: Sequence[str], queue: str, checkout: Path = CHECKOUT) -> Result:
        """`command` comes from `warm_up`. raftq's Python client is imported from `checkout`."""
        if not self.in_python:
            return run_load([*command, *self.arguments, "-ids"], queue, json_kib=self.json_kib, body=self.body)
        script = str(_LOAD.with_name("python_load.py"))
        generator = [*python(checkout), "-P", script, *command[1:], *self.arguments]
        return run_load(generator, queue, json_kib=self.json_kib, body=self.body)


def python(checkout: Path = CHECKOUT) -> list[str]:
    """Return the command of the image's Python, with the clients of `checkout`, RabbitMQ and NATS."""
    variables = _python_variables(checkout)
    variables["PYTHONPATH"] += f":{_CLIENTS}"
    return ["env", *map("=".join, variables.items()), str(_PYTHON)]


def find_checkout(source: str) -> Path:
    checkout = Path(source).resolve()
    if not (checkout / "src/raftq").is_dir():
        raise SystemExit(f"{source} is not a checkout of raftq: it has no src/raftq")
    return checkout


@contextmanager
def isolated(folder: Path, checkouts: Iterable[Path]) -> Iterator[tuple[Path, Path]]:
    """Prepare the checkouts, and leave the network. Yield a folder for clusters, and the load generator's path."""
    with tempfile.TemporaryDirectory(prefix="peers-", dir=folder) as name:
        data = Path(name).absolute()
        program = _build_load_program(data)
        _prepare_python(checkouts)
        _leave_network()
        yield data, program


def warm_up(program: Path, system: str, running: RunningSystem, seconds: float) -> list[str]:
    """Put a first load on a system, and return the load generator's command for a measurement."""
    pids = ",".join("+".join(map(str, node)) for node in running.node_pids)
    command = [str(program), f"-system={system}"]
    command += [f"-hosts={','.join(running.hosts)}", f"-pids={pids}"]
    run_load([*command, *_WARM_UP], "warm-up")
    return [*command, f"-seconds={seconds}"]


def _leave_network() -> None:
    """Move this thread, and every process that it starts from now on, into a network with only a loopback interface."""
    ip = shutil.which("ip")
    if ip is None:
        raise SystemExit(_INSTALL_HINT)

    try:
        os.unshare(os.CLONE_NEWNET)
    except OSError as error:
        raise SystemExit(f"no network namespace was created ({error.strerror}): run as root") from error
    subprocess.run([ip, "link", "set", "lo", "up"], check=True)


def _prepare_python(checkouts: Iterable[Path]) -> None:
    """Install the image's Python and dependencies, and compile the checkouts: compiling inflates a node's memory."""
    lock = CHECKOUT / "deploy" / "requirements.lock"
    installed = _ENVIRONMENT / "requirements.lock"
    if not installed.exists() or installed.read_bytes() != lock.read_bytes():
        print_progress("installing the dependencies of raftq for the Python of its image")
        interpreter = subprocess.check_output([CHECKOUT / ".ci/toolchain", "python", IMAGE_PYTHON], text=True).strip()
        subprocess.run([*_UV, "venv", "--clear", "--python", interpreter, _ENVIRONMENT], check=True)
        subprocess.run([*_UV, "pip", "install", "--python", _PYTHON, "--require-hashes", "-r", lock], check=True)
        shutil.copy(lock, installed)

    for checkout in checkouts:
        imports = "import raftq.cli.cluster.node, raftq.node.main"
        subprocess.run([_PYTHON, "-P", "-c", imports], env=os.environ | _python_variables(checkout), check=True)


def _python_variables(checkout: Path) -> dict[str, str]:
    cache = {"PYTHONPYCACHEPREFIX": str(_ENVIRONMENT / "bytecode"), "PYTHONDONTWRITEBYTECODE": ""}
    return {"PYTHONPATH": f"{checkout}/src", **cache}


def install_peers() -> None:
    """Unpack RabbitMQ and NATS with their dependencies into `build/peers`, unless that exists.

    Their Python clients go into another folder. Nothing is installed on the host.
    """
    if not _CLIENTS.exists():
        target = ("--python-version", IMAGE_PYTHON, "--target", str(_CLIENTS))
        subprocess.run([*_UV, "pip", "install", *target, *_CLIENT_PACKAGES], check=True)
    debian.unpack("testing", ["?essential", "rabbitmq-server", "nats-server"], _DEBIAN)


def python_clients() -> list[str]:
    """Return the name and version of each Python client of RabbitMQ and NATS."""
    found = {each.name.replace("_", "-"): each.version for each in distributions(path=[str(_CLIENTS)])}
    return [f"{name} {found[name]}" for name in _CLIENT_PACKAGES]


def peer_versions() -> dict[str, str]:
    """Return the versions of RabbitMQ and NATS."""
    [rabbitmq] = (_DEBIAN / "usr/lib/rabbitmq/lib").glob("rabbitmq_server-*")
    nats = subprocess.run(["/usr/sbin/chroot", _DEBIAN, _NATS, "--version"], capture_output=True, text=True, check=True)
    return {"rabbitmq": rabbitmq.name.partition("-")[2], "nats": nats.stdout.strip().rpartition("v")[2]}


def _build_load_program(folder: Path) -> Path:
    """Compile the Go load generator with Debian's Go packages, and return its path."""
    go = shutil.which("go")
    if go is None or not Path("/usr/share/gocode/src/github.com/nats-io").exists():
        raise SystemExit(_INSTALL_HINT)
    path = folder / "peers_load"
    packages = {"GO111MODULE": "off", "GOPATH": "/usr/share/gocode", "GOCACHE": str(_DEBIAN.with_name("go-cache"))}
    subprocess.run([go, "build", "-o", path, "."], cwd=_LOAD, env=os.environ | packages, check=True)
    return path


def with_slow_syncs(folder: Path) -> list[str]:
    """Compile `slow_syncs.c` into the folder, and return the prefix for a command whose syncs it should delay."""
    compiler = shutil.which("cc")
    program = folder / "slow_syncs"
    if compiler is None:
        raise SystemExit(_INSTALL_HINT)
    subprocess.run([compiler, "-O2", "-o", program, _LOAD.with_name("slow_syncs.c")], check=True)
    return [str(program), str(SYNC_DELAY_MS * 1000)]


def run_load(
    command: Sequence[str], queue: str, *, json_kib: int = 0, body: Callable[[int], object] = bodies.order
) -> Result:
    """Run the load generator, and retry if it fails: with so many processes, a machine with few cores may elect a new
    leader. With `json_kib`, each message is a `body` of that size.
    """
    if json_kib:
        with tempfile.NamedTemporaryFile(buffering=0) as file:
            file.write(msgspec.json.encode(body(json_kib * 1024)))
            return run_load([*command, f"-json={file.name}"], queue)
    for attempt in range(_TRIES):
        done = subprocess.run([*command, f"-queue={queue}-{attempt}"], capture_output=True, text=True, check=False)
        if done.returncode == 0:
            results: Result = json.loads(done.stdout)
            return results
        print_progress(f"again, because the load failed: {done.stderr.strip()[-300:]}")
    raise BenchmarkError(f"the load failed {_TRIES} times")


# Starting the cluster of each system. `prefix` precedes the command of each server.


@contextmanager
def running_raftq(folder: Path, prefix: Sequence[str], checkout: Path = CHECKOUT) -> Iterator[RunningSystem]:
    raftq = *prefix, str(_PYTHON), "-P", "-m", "raftq.cli"
    with cluster.running(folder, _NODES, raftq=raftq, environment=_python_variables(checkout)) as started:
        nodes = started.nodes()
        yield RunningSystem([node.api_url.removeprefix("http://") for node in nodes], [[node.pid] for node in nodes])


def _chroot_command(folder: Path, *command: str) -> list[str]:
    """Return the command that runs a program in a chroot of `build/peers`, with `folder` mounted at _HOME.

    Needs root.
    """
    script = 'mount --bind "$1" "$0/mnt" && mount -t proc proc "$0/proc" && shift && exec chroot "$0" "$@"'
    return ["unshare", "--mount", "sh", "-c", script, str(_DEBIAN), str(folder), *command]


@contextmanager
def _rabbitmq(folder: Path, prefix: Sequence[str]) -> Iterator[RunningSystem]:
    """Run three RabbitMQ nodes with their own Erlang port mapper, cookie and folders."""
    first = free_port_range(_NODES, 100)
    ports = range(first, first + _NODES)
    mapper = first + 100 + _NODES
    home = Path(tempfile.mkdtemp(prefix="rabbitmq-", dir=folder))
    (home / ".erlang.cookie").write_text("raftq-peers")
    (home / ".erlang.cookie").chmod(0o400)
    (home / "none").write_text("[].")
    members = "".join(
        f"cluster_formation.classic_config.nodes.{at} = p{port}@localhost\n" for at, port in enumerate(ports, 1)
    )
    with ExitStack() as stack:
        common = {"HOME": str(_HOME), "ERL_EPMD_PORT": str(mapper), "ERL_EPMD_ADDRESS": "127.0.0.1"}
        epmd = _chroot_command(home, "epmd", "-port", str(mapper), "-address", "127.0.0.1")
        stack.enter_context(cluster.running_process(epmd, home, common))
        cluster.wait_until(lambda: cluster.is_listening(mapper), "the port mapper of RabbitMQ listens")
        programs = []
        for port in ports:
            (home / f"{port}.conf").write_text(
                f"listeners.tcp.1 = 127.0.0.1:{port}\n{members}"
                "cluster_formation.peer_discovery_backend = classic_config\n"
                "cluster_formation.discovery_retry_interval = 300\n"
                "raft.segment_max_entries = 32768\n"  # RabbitMQ's documentation advises it for small messages
            )
            own = {
                "RABBITMQ_NODENAME": f"p{port}@localhost",
                "RABBITMQ_NODE_PORT": str(port),
                "RABBITMQ_DIST_PORT": str(port + 100),
                "RABBITMQ_CONFIG_FILE": str(_HOME / f"{port}.conf"),
                "RABBITMQ_MNESIA_BASE": str(_HOME / "data"),
                "RABBITMQ_LOG_BASE": str(_HOME / "log"),
                "RABBITMQ_CONF_ENV_FILE": "/dev/null",
                "RABBITMQ_ENABLED_PLUGINS_FILE": str(_HOME / "none"),
                "RABBITMQ_PID_FILE": str(_HOME / f"{port}.pid"),
                "RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS": "-kernel inet_dist_use_interface {127,0,0,1}",
            }
            server = _chroot_command(home, f"{_RABBITMQ}/bin/rabbitmq-server")
            programs.append(stack.enter_context(cluster.running_process([*prefix, *server], home, common | own)))
        cluster.wait_until(lambda: all(map(cluster.is_listening, ports)), "RabbitMQ listens")
        joined = _chroot_command(
            home, f"{_RABBITMQ}/bin/rabbitmqctl", "--node", f"p{first}@localhost", "await_online_nodes", str(_NODES)
        )
        subprocess.run(joined, env=os.environ | common, stdout=subprocess.DEVNULL, check=True)
        yield RunningSystem([f"127.0.0.1:{port}" for port in ports], _processes(programs))


@contextmanager
def _nats(folder: Path, prefix: Sequence[str]) -> Iterator[RunningSystem]:
    first = free_port_range(_NODES, 100)
    ports = range(first, first + _NODES)
    home = Path(tempfile.mkdtemp(prefix="nats-", dir=folder))
    routes = ", ".join(f'"nats://127.0.0.1:{port + 100}"' for port in ports)
    with ExitStack() as stack:
        programs = []
        for at, port in enumerate(ports):
            (home / f"{port}.conf").write_text(
                f'server_name: "{at}"\nlisten: "127.0.0.1:{port}"\n'
                f'jetstream {{ store_dir: "{_HOME}/{port}", sync_interval: always }}\n'
                f'cluster {{ name: peers, listen: "127.0.0.1:{port + 100}", routes: [{routes}] }}\n'
            )
            command = _chroot_command(home, _NATS, "-c", f"{_HOME}/{port}.conf")
            programs.append(stack.enter_context(cluster.running_process([*prefix, *command], home)))
        cluster.wait_until(lambda: all(map(cluster.is_listening, ports)), "NATS listens")
        yield RunningSystem([f"127.0.0.1:{port}" for port in ports], _processes(programs))


STARTERS: Final[dict[str, Callable[[Path, Sequence[str]], AbstractContextManager[RunningSystem]]]] = {
    "raftq": running_raftq,
    "rabbitmq": _rabbitmq,
    "nats": _nats,
}


def _processes(programs: Sequence[subprocess.Popen[bytes]]) -> list[list[int]]:
    """Return the process ids of each program, including its children."""
    sessions: dict[int, list[int]] = {program.pid: [] for program in programs}
    for path in Path("/proc").glob("[0-9]*"):
        pid = int(path.name)
        with suppress(ProcessLookupError, KeyError):
            sessions[os.getsid(pid)].append(pid)
    return list(sessions.values())
