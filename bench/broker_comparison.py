"""`make bench NAME=peers`: raftq against RabbitMQ and NATS on this machine, with a cluster of three nodes each.

Every acknowledged message is synced to disk on a majority: RabbitMQ uses quorum queues and publisher confirms, NATS a
JetStream with three replicas and `sync_interval: always`. Both are Debian's newest builds, unpacked into `build/peers`.
The load generator is a Go program (`peers_load/`), so that it uses little CPU. One system runs at a time, because idle
nodes of the others would slow it down. The speed of a machine changes within minutes, so the systems alternate, and
each ratio compares results of the same round. raftq runs on the Python and the locked dependencies of its
Docker image. All servers run in a network namespace that has only the loopback interface.
"""

import time
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from pathlib import Path
from typing import Annotated, Final, NamedTuple

from raftq.bench import brokers, system_stats
from raftq.bench.brokers import Result, RunningSystem, run_load, warm_up
from raftq.bench.report import BenchmarkResult, Row, Table, describe_rounds, print_progress, with_range
from raftq.bench.thresholds import at_least

SYSTEMS: Final = ("raftq", "rabbitmq", "nats")
#: The name of a fourth system: raftq from another checkout.
OTHER: Final = "other checkout"
#: Appended to a scenario's name, for the run in which raftq gets no request ids and NATS no message ids.
WITHOUT_IDS: Final = ", without ids"
#: Pause after the start of a system, before its memory is measured.
_SETTLE_SECONDS: Final = 2.0
#: The result of each round, by the name of the table row and by system.
Results = dict[str, dict[str, list[Result]]]


class Scenario(NamedTuple):
    name: str
    #: Command-line arguments of the Go load generator.
    load: tuple[str, ...]
    #: Threshold for raftq's rate divided by the rate of the faster of RabbitMQ and NATS, with ids.
    ratio_min: float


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
    return build_result(rounds, seconds, results, idle, brokers.peer_versions())


def alternating_systems(
    folder: Path,
    rounds: int,
    seconds: float,
    measure: Callable[[str, list[str]], None],
    source: str = "",
    *,
    on_start: Callable[[str, RunningSystem], None] = lambda *_: None,
    slow_syncs: bool = False,
) -> None:
    """Start and warm up each system in turn, and call `measure` with its name and the load generator's command.

    `source` is another checkout of raftq. `on_start` runs before the warm-up.
    """
    starters = dict(brokers.STARTERS)
    checkouts = [brokers.CHECKOUT]
    if source:
        checkouts.append(brokers.find_checkout(source))
        starters = {OTHER: partial(brokers.running_raftq, checkout=checkouts[-1]), **starters}
    brokers.install_peers()
    with brokers.isolated(folder, checkouts) as (data, program):
        prefix = brokers.with_slow_syncs(data) if slow_syncs else []
        for round_index in range(rounds):
            for system in reversed(starters) if round_index % 2 else starters:
                print_progress(f"round {round_index + 1}: {system}")
                with starters[system](data, prefix) as running:
                    on_start(system, running)
                    measure(system, warm_up(program, "raftq" if system == OTHER else system, running, seconds))


def order(names: list[str], number: int) -> list[str]:
    """Rotate the names, so that each takes each position equally often."""
    shift = number % len(names)
    return names[shift:] + names[:shift]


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
        return list(map(min, *ratios(results[scenario], "rate", (system, *SYSTEMS[1:])), strict=False))

    def against_other(scenario: str) -> Row:
        by_system = results[scenario]
        both = ("raftq", OTHER)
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
        (
            f"An idle raftq cluster uses {own_memory / 2**20:.0f} MiB: "
            f"{own_memory / rabbitmq_memory:.2f} times the memory of RabbitMQ, and "
            f"{own_memory / nats_memory:.1f} times the memory of NATS."
        ),
        (
            "Each system has three nodes, and only one system runs at a time. A ratio compares two measurements of "
            f"{seconds:g} s from the same round, after a warm-up. raftq runs on the Python of its image. "
            f"{describe_rounds(rounds)}"
        ),
        (
            "The load generator shares the cores with the nodes. It has a minimal HTTP client for raftq, because Go's "
            "`net/http` needs twice the CPU time of NATS's client."
        ),
        (
            "With 256 addresses, each message has its own `traceparent` header. Each row uses one queue, without TLS "
            "or tokens. With many queues, fewer of raftq's enqueues can share a command."
        ),
        (
            "Unless a row says otherwise, the load generator sends ids that make it safe to repeat an enqueue: a "
            "`request_id` in each request to raftq, and a `Nats-Msg-Id` in each message to NATS. With ids and 256 "
            "messages in flight, the waiting messages share one request to raftq, as in its Python client. Without "
            "ids, each is a request of its own. RabbitMQ gets no ids, since its quorum queues do not deduplicate. "
            "raftq's archive is on."
        ),
        (
            "All three systems sync each message to disk on a majority of the nodes before they respond. The load "
            "generator uses raftq's WebSocket API for 256 messages in flight and for bulk deliveries, and HTTP "
            f"otherwise. RabbitMQ {versions['rabbitmq']} uses quorum queues, publisher confirms and "
            f"`raft.segment_max_entries = 32768`. NATS {versions['nats']} uses JetStream with three replicas, "
            "`sync_interval: always` and atomic batch publishing. All other settings have their defaults."
        ),
    )
    if OTHER in idle:
        columns = "this / faster peer", "other / faster peer", "rate, this / other", "p99 latency, this / other"
        parts += (
            Table(("this and the other checkout", *columns), [against_other(name) for name in names]),
            f"An idle cluster of the other checkout uses {system_stats.median(idle[OTHER]) / 2**20:.0f} MiB.",
        )
    return BenchmarkResult(parts, thresholds, {"results": results, "idle_bytes": idle})
