"""`make bench NAME=peers`: raftq against RabbitMQ and NATS on this machine, with a cluster of three nodes each.

Every acknowledged message is synced to disk on a majority: RabbitMQ uses quorum queues and publisher confirms, NATS a
JetStream with three replicas and `sync_interval: always`. Both are Debian's newest builds, unpacked into `build/peers`.
The load generator is a Go program (`peers_load/`), so that it uses little CPU. One system runs at a time, because idle
nodes of the others would slow it down. The speed of a machine changes within minutes, so the systems alternate, and
each ratio compares results of the same round. raftq runs on Debian's Python with the locked dependencies, as in its
Docker image. All servers run in a network namespace that has only the loopback interface.
"""

from __future__ import annotations

import ctypes
import json
import os
import shutil
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Annotated, Final, NamedTuple

import msgspec

from raftq.bench import bodies, cluster, system_stats
from raftq.bench.connection import BenchmarkError
from raftq.bench.report import BenchmarkResult, Row, Table, describe_rounds, print_progress, with_range
from raftq.bench.thresholds import at_least
from raftq.common.free_ports import free_port_range

SYSTEMS: Final = ("raftq", "rabbitmq", "nats")
#: The name of a fourth system: raftq from another checkout.
OTHER: Final = "other checkout"
#: Appended to a scenario's name, for the run in which raftq gets no request ids and NATS no message ids.
WITHOUT_IDS: Final = ", without ids"
_NODES: Final = 3
_TRIES: Final = 3
_CLONE_NEWNET: Final = 0x40000000
#: Pause after the start of a system, before its memory is measured.
_SETTLE_SECONDS: Final = 2.0
#: The load that each system gets before it is measured.
_WARM_UP: Final = ("-connections=32", "-ids", "-seconds=0.5")
CHECKOUT: Final = Path(__file__).resolve().parents[1]
_VENV: Final = CHECKOUT / "build" / "peers-python"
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
    "python3-venv iproute2"
)


#: Output of the Go load generator: messages per second, request latency in ms, and the CPU time of all nodes per 10,000
#: messages.
Result = dict[str, float]
#: The result of each round, by the name of the table row and by system.
Results = dict[str, dict[str, list[Result]]]


class Scenario(NamedTuple):
    name: str
    #: Command-line arguments of the Go load generator.
    load: tuple[str, ...]
    #: Threshold for raftq's rate divided by the rate of the faster of RabbitMQ and NATS, with ids.
    ratio_min: float


class RunningSystem(NamedTuple):
    """A running cluster: HOST:PORT of each node, and the ids of all its processes."""

    hosts: list[str]
    pids: list[int]


SCENARIOS: Final = {
    "1": Scenario("1 connection, 1 in flight", ("-connections=1",), 1.0),
    "32": Scenario("32 connections, 1 in flight each", ("-connections=32",), 1.4),
    "256": Scenario("256 connections, 1 in flight each", ("-connections=256",), 1.15),
    "hosts": Scenario("256 addresses, varied headers, 1 in flight each", ("-connections=256", "-fleet"), 1.1),
    "stream": Scenario("1 connection, 256 in flight", ("-kind=stream",), 2.0),
    "bulk": Scenario("8 connections, 100 messages per request", ("-kind=batch", "-connections=8"), 3.5),
    "cycle": Scenario("enqueue, deliver, ack, in bulk", ("-kind=cycle",), 3.0),
}
_ROWS: Final = ",".join([*SCENARIOS, "no-ids"])


def run(
    folder: Path,
    *,
    rounds: Annotated[int, "over all systems"] = 5,
    seconds: Annotated[float, "per measurement"] = 3.0,
    rows: Annotated[str, "to measure; no-ids repeats the others without ids"] = _ROWS,
    source: Annotated[str, "another checkout of raftq, to measure in the same rounds"] = "",
) -> BenchmarkResult:
    """Compare raftq with RabbitMQ and NATS."""
    keys = rows.split(",")
    scenarios = [scenario for key, scenario in SCENARIOS.items() if key in keys]
    if not scenarios or not set(keys) <= set(_ROWS.split(",")):
        raise SystemExit(f"--rows is {rows!r}: choose from {_ROWS}")
    results: Results = {}
    idle: dict[str, list[float]] = {}

    def measure_memory(system: str, running: RunningSystem) -> None:
        time.sleep(_SETTLE_SECONDS)
        idle.setdefault(system, []).append(system_stats.memory(running.pids).pss)

    def measure(system: str, command: list[str]) -> None:
        for at, scenario in enumerate(scenarios):
            result = run_load([*command, *scenario.load, "-ids"], f"ids-{at}")
            print_progress(f"  {scenario.name}: {result['rate']:,.0f} per second")
            results.setdefault(scenario.name, {}).setdefault(system, []).append(result)
            if "no-ids" in keys and system != OTHER:
                if system != "rabbitmq":  # its quorum queues do not deduplicate, so one measurement serves both rows
                    result = run_load([*command, *scenario.load], f"queue-{at}")
                results.setdefault(scenario.name + WITHOUT_IDS, {}).setdefault(system, []).append(result)

    alternating_systems(folder, rounds, seconds, measure, source, on_start=measure_memory)
    return build_result(rounds, seconds, results, idle, _versions())


def alternating_systems(
    folder: Path,
    rounds: int,
    seconds: float,
    measure: Callable[[str, list[str]], None],
    source: str = "",
    *,
    on_start: Callable[[str, RunningSystem], None] = lambda *_: None,
) -> None:
    """Start and warm up each system in turn, and call `measure` with its name and the load generator's command.

    `source` is another checkout of raftq. `on_start` runs before the warm-up.
    """
    starters = dict(_STARTERS)
    checkouts = [CHECKOUT]
    if source:
        checkouts.append(find_checkout(source))
        starters = {OTHER: partial(running_raftq, checkout=checkouts[-1]), **starters}
    _unpack()
    with isolated(folder, checkouts) as (data, program):
        for round_index in range(rounds):
            for system in reversed(starters) if round_index % 2 else starters:
                print_progress(f"round {round_index + 1}: {system}")
                with starters[system](data) as running:
                    on_start(system, running)
                    measure(system, warm_up(program, "raftq" if system == OTHER else system, running, seconds))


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
    command = [str(program), f"-system={system}"]
    command += [f"-hosts={','.join(running.hosts)}", f"-pids={','.join(map(str, running.pids))}"]
    run_load([*command, *_WARM_UP], "warm-up")
    return [*command, f"-seconds={seconds}"]


def _leave_network() -> None:
    """Move this thread, and every process that it starts from now on, into a network with only a loopback interface."""
    ip = shutil.which("ip")
    if ip is None:
        raise SystemExit(_INSTALL_HINT)
    if ctypes.CDLL(None, use_errno=True).unshare(_CLONE_NEWNET):
        raise SystemExit(f"no network namespace was created ({os.strerror(ctypes.get_errno())}): run as root")
    subprocess.run([ip, "link", "set", "lo", "up"], check=True)


def _prepare_python(checkouts: Iterable[Path]) -> None:
    """Install the dependencies of the Docker image, and compile the checkouts: compiling inflates a node's memory."""
    lock, installed = CHECKOUT / "deploy" / "requirements.lock", _VENV / "requirements.lock"
    python = _VENV / "bin" / "python"
    if not installed.exists() or installed.read_bytes() != lock.read_bytes():
        print_progress("installing the dependencies of raftq for Debian's Python")
        if subprocess.run(["/usr/bin/python3", "-m", "venv", "--clear", _VENV], check=False).returncode:
            raise SystemExit(_INSTALL_HINT)
        subprocess.run([python, "-m", "pip", "install", "--quiet", "--require-hashes", "-r", lock], check=True)
        subprocess.run([python, "-m", "pip", "uninstall", "--quiet", "--yes", "pip", "setuptools"], check=True)
        shutil.copy(lock, installed)
    for checkout in checkouts:
        imports = "import raftq.cli.cluster.node, raftq.node.main"
        subprocess.run([python, "-P", "-c", imports], env=os.environ | _python_variables(checkout), check=True)


def _python_variables(checkout: Path) -> dict[str, str]:
    cache = {"PYTHONPYCACHEPREFIX": str(_VENV / "bytecode"), "PYTHONDONTWRITEBYTECODE": ""}
    return {"PYTHONPATH": str(checkout / "src"), **cache}


def _unpack() -> None:
    """Unpack RabbitMQ and NATS with their dependencies into `build/peers`, unless that exists.

    Nothing is installed on the host.
    """
    mmdebstrap = shutil.which("mmdebstrap")
    if mmdebstrap is None:
        raise SystemExit(_INSTALL_HINT)
    if not _DEBIAN.exists():
        print_progress("unpacking RabbitMQ and NATS")
        new, apt = _DEBIAN.with_suffix(".new"), _DEBIAN.with_suffix(".apt")
        shutil.rmtree(new, ignore_errors=True)  # left by a failed attempt
        _DEBIAN.parent.mkdir(exist_ok=True)
        known = subprocess.run(["/usr/bin/apt-config", "dump"], capture_output=True, text=True, check=True).stdout
        apt.write_text("".join(line for line in known.splitlines(keepends=True) if line.startswith("Acquire")))
        packages = ("--include=?essential", "--include=rabbitmq-server", "--include=nats-server")
        subprocess.run(
            [mmdebstrap, "--quiet", "--variant=extract", f"--aptopt={apt}", *packages, "testing", new], check=True
        )
        apt.unlink()
        (new / "mnt").mkdir(exist_ok=True)
        (new / "etc" / "hosts").write_text("127.0.0.1 localhost\n")
        new.rename(_DEBIAN)


def _versions() -> dict[str, str]:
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


def run_load(command: Sequence[str], queue: str, *, json_kib: int = 0) -> Result:
    """Run the load generator, and retry if it fails: with so many processes, a machine with few cores may elect a new
    leader. With `json_kib`, each body is a JSON object of that size.
    """
    if json_kib:
        with tempfile.NamedTemporaryFile(buffering=0) as file:
            file.write(msgspec.json.encode(bodies.order(json_kib * 1024)))
            return run_load([*command, f"-json={file.name}"], queue)
    for attempt in range(_TRIES):
        done = subprocess.run([*command, f"-queue={queue}-{attempt}"], capture_output=True, text=True, check=False)
        if done.returncode == 0:
            results: Result = json.loads(done.stdout)
            return results
        print_progress(f"again, because the load failed: {done.stderr.strip()[-300:]}")
    raise BenchmarkError(f"the load failed {_TRIES} times")


# Starting the cluster of each system


@contextmanager
def running_raftq(folder: Path, checkout: Path = CHECKOUT) -> Iterator[RunningSystem]:
    raftq = str(_VENV / "bin" / "python"), "-P", "-m", "raftq.cli"
    with cluster.running(folder, _NODES, raftq=raftq, environment=_python_variables(checkout)) as started:
        nodes = started.nodes()
        yield RunningSystem([node.api_url.removeprefix("http://") for node in nodes], [node.pid for node in nodes])


def _chroot_command(folder: Path, *command: str) -> list[str]:
    """Return the command that runs a program in a chroot of `build/peers`, with `folder` mounted at _HOME.

    Needs root.
    """
    script = 'mount --bind "$1" "$0/mnt" && mount -t proc proc "$0/proc" && shift && exec chroot "$0" "$@"'
    return ["unshare", "--mount", "sh", "-c", script, str(_DEBIAN), str(folder), *command]


@contextmanager
def _rabbitmq(folder: Path) -> Iterator[RunningSystem]:
    """Run three RabbitMQ nodes with their own Erlang port mapper, cookie and folders."""
    first = free_port_range(_NODES, 100)
    ports, mapper = range(first, first + _NODES), first + 100 + _NODES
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
            programs.append(stack.enter_context(cluster.running_process(server, home, common | own)))
        cluster.wait_until(lambda: all(map(cluster.is_listening, ports)), "RabbitMQ listens")
        joined = _chroot_command(
            home, f"{_RABBITMQ}/bin/rabbitmqctl", "--node", f"p{first}@localhost", "await_online_nodes", str(_NODES)
        )
        subprocess.run(joined, env=os.environ | common, stdout=subprocess.DEVNULL, check=True)
        yield RunningSystem([f"127.0.0.1:{port}" for port in ports], _processes(programs))


@contextmanager
def _nats(folder: Path) -> Iterator[RunningSystem]:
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
            programs.append(stack.enter_context(cluster.running_process(command, home)))
        cluster.wait_until(lambda: all(map(cluster.is_listening, ports)), "NATS listens")
        yield RunningSystem([f"127.0.0.1:{port}" for port in ports], _processes(programs))


_STARTERS: Final[dict[str, Callable[[Path], AbstractContextManager[RunningSystem]]]] = {
    "raftq": running_raftq,
    "rabbitmq": _rabbitmq,
    "nats": _nats,
}


def _processes(programs: Sequence[subprocess.Popen[bytes]]) -> list[int]:
    """Return the process ids of these programs and of all their children."""
    sessions = {program.pid for program in programs}
    pids = [int(path.name) for path in Path("/proc").glob("[0-9]*")]
    members = []
    for pid in pids:
        with suppress(ProcessLookupError):
            if os.getsid(pid) in sessions:
                members.append(pid)
    return members


def ratios(by_system: dict[str, list[Result]], name: str, systems: Sequence[str] = SYSTEMS) -> list[list[float]]:
    """Return, for each later system, the first system's value `name` divided by that system's value in each round."""
    own, *others = (by_system[system] for system in systems)
    return [[ours[name] / theirs[name] for ours, theirs in zip(own, other, strict=True)] for other in others]


def busy_cores(rounds: Iterable[Result]) -> float:
    return system_stats.median(result["rate"] * result["cpu_seconds"] / 10_000 for result in rounds)


def busy_cores_table(results: Results, scenarios: Iterable[str]) -> Table:
    rows: list[Row] = [
        (name, *(busy_cores(results[name][system]) if system in results[name] else None for system in SYSTEMS))
        for name in scenarios
    ]
    return Table(("busy cores of the three nodes", "raftq", "RabbitMQ", "NATS"), rows)


def build_result(
    rounds: int,
    seconds: float,
    results: Results,
    idle: dict[str, list[float]],
    versions: dict[str, str],
) -> BenchmarkResult:
    """Build the result tables. `versions` has the versions of RabbitMQ and NATS."""

    def table(title: str, name: str, scenarios: Iterable[str]) -> Table:
        rows: list[Row] = [(scenario, *map(with_range, ratios(results[scenario], name))) for scenario in scenarios]
        return Table((title, "raftq / RabbitMQ", "raftq / NATS"), rows)

    def to_the_faster(scenario: str, system: str = "raftq") -> list[float]:
        return list(map(min, *ratios(results[scenario], "rate", (system, *SYSTEMS[1:]))))

    def against_other(scenario: str) -> Row:
        by_system, both = results[scenario], ("raftq", OTHER)
        p99 = with_range(ratios(by_system, "p99_ms", both)[0]) if by_system[OTHER][0]["p99_ms"] else ""
        to_peers = (with_range(to_the_faster(scenario, system)) for system in both)
        return scenario, *to_peers, with_range(ratios(by_system, "rate", both)[0]), p99

    def throughput(scenario: str) -> Row:
        rate = system_stats.median(result["rate"] for result in results[scenario]["raftq"])
        return scenario, *map(with_range, ratios(results[scenario], "rate")), rate

    thresholds = [
        at_least(f"{name}: to the faster one", system_stats.median(to_the_faster(name)), least, "of its rate")
        for name, _, least in SCENARIOS.values()
        if name in results
    ]
    own_memory, rabbitmq_memory, nats_memory = (system_stats.median(idle[system]) for system in SYSTEMS)
    names = [name for name in results if not name.endswith(WITHOUT_IDS)]
    compared = ("raftq / RabbitMQ", "raftq / NATS", "raftq's messages per second")
    parts: tuple[Table | str, ...] = (
        Table(("throughput (higher is better)", *compared), [throughput(name) for name in results]),
        table("median latency (lower is better)", "p50_ms", [name for name in names if "1 in flight" in name]),
        table("CPU time per message (lower is better)", "cpu_seconds", names),
        busy_cores_table(results, names),
        f"An idle raftq cluster uses {own_memory / 2**20:.0f} MiB: "
        f"{own_memory / rabbitmq_memory:.2f} times the memory of RabbitMQ, and "
        f"{own_memory / nats_memory:.1f} times the memory of NATS.",
        "Each system has three nodes, and only one system runs at a time. A ratio compares two measurements of "
        f"{seconds:g} s from the same round, after a warm-up. raftq runs on Debian's Python, as in its Docker image. "
        f"{describe_rounds(rounds)}",
        "The load generator shares the cores with the nodes. It has a minimal HTTP client for raftq, because Go's "
        "`net/http` needs twice the CPU time of NATS's client.",
        "With 256 addresses, each message has its own `traceparent` header. Each row uses one queue, without TLS or "
        "tokens. With many queues, fewer of raftq's enqueues can share a command.",
        "Unless a row says otherwise, the load generator sends ids that make it safe to repeat an enqueue: a "
        "`request_id` in each request to raftq, and a `Nats-Msg-Id` in each message to NATS. With ids and 256 messages "
        "in flight, the waiting messages share one request to raftq, as in its Python client. Without ids, each is a "
        "request of its own. RabbitMQ gets no ids, since its quorum queues do not deduplicate. raftq's archive is on.",
        "All three systems sync each message to disk on a majority of the nodes before they respond. The load "
        "generator uses raftq's WebSocket API for 256 messages in flight and for bulk deliveries, and HTTP otherwise. "
        f"RabbitMQ {versions['rabbitmq']} uses quorum queues, publisher confirms and `raft.segment_max_entries = "
        f"32768`. NATS {versions['nats']} uses JetStream with three replicas, `sync_interval: always` and atomic batch "
        "publishing. All other settings have their defaults.",
    )
    if OTHER in idle:
        columns = "this / faster peer", "other / faster peer", "rate, this / other", "p99 latency, this / other"
        parts += (
            Table(("this and the other checkout", *columns), [against_other(name) for name in names]),
            f"An idle cluster of the other checkout uses {system_stats.median(idle[OTHER]) / 2**20:.0f} MiB.",
        )
    return BenchmarkResult(parts, thresholds, {"results": results, "idle_bytes": idle})
