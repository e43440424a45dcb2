"""`make bench NAME=jobs`, a part of `peers`: raftq, RabbitMQ and NATS deliver single jobs and large bodies."""

from collections.abc import Callable
from pathlib import Path
from typing import Annotated, Final, NamedTuple

from raftq.bench import bodies
from raftq.bench.broker_comparison import OTHER, SYSTEMS, Results, alternating_systems, busy_cores_table, ratios
from raftq.bench.brokers import run_load
from raftq.bench.report import BenchmarkResult, Row, Table, describe_rounds, print_progress, with_range
from raftq.bench.system_stats import median
from raftq.bench.thresholds import at_least

_PEERS: Final = SYSTEMS[1:]


class Scenario(NamedTuple):
    name: str
    #: Command-line arguments of the Go load generator.
    load: tuple[str, ...]
    #: Threshold for raftq's rate divided by the rate of the faster of `peers`.
    ratio_min: float
    json_kib: int = 0
    peers: tuple[str, ...] = _PEERS
    #: The systems that tell the worker when its ack is committed.
    confirming: str = "only raftq"
    body: Callable[[int], object] = bodies.order


_WORKERS: Final = ("-kind=workers", "-connections=32")
_TWO_REQUESTS: Final = Scenario(
    "32 workers, two requests per job", (*_WORKERS, "-two-requests"), 1.4, peers=("nats",), confirming="raftq and NATS"
)
_ONE_REQUEST: Final = Scenario("32 workers, one request per job", _WORKERS, 1.0)
SCENARIOS: Final = (
    _TWO_REQUESTS,
    _ONE_REQUEST,
    Scenario("20 KiB, enqueue, deliver, ack, 12 per request", ("-kind=cycle", "-bulk=12"), 0.75, json_kib=20),
    Scenario("250 KiB, enqueue, deliver, ack, 1 per request", ("-kind=cycle", "-bulk=1"), 0.75, json_kib=250),
    Scenario("250 KiB, raftq with `--archive no-bodies`", ("-kind=cycle", "-bulk=1", "-no-bodies"), 0.75, json_kib=250),
    Scenario("20 KiB, varied JSON", ("-kind=cycle", "-bulk=12"), 0.75, json_kib=20, body=bodies.varied_order),
    Scenario("250 KiB, varied JSON", ("-kind=cycle", "-bulk=1"), 0.75, json_kib=250, body=bodies.varied_order),
    Scenario("20 KiB, incompressible", ("-kind=cycle", "-bulk=12"), 0.75, json_kib=20, body=bodies.ciphertext),
    Scenario("250 KiB, incompressible", ("-kind=cycle", "-bulk=1"), 0.75, json_kib=250, body=bodies.ciphertext),
)


def run(
    folder: Path,
    *,
    rounds: Annotated[int, "over all systems"] = 5,
    seconds: Annotated[float, "per measurement"] = 3.0,
    source: Annotated[str, "another checkout of raftq, to measure in the same rounds"] = "",
) -> BenchmarkResult:
    """Compare raftq with RabbitMQ and NATS, with workers that take one job at a time, and with large JSON bodies."""
    results: Results = {scenario.name: {} for scenario in SCENARIOS}

    def measure(system: str, command: list[str]) -> None:
        for at, scenario in enumerate(SCENARIOS):
            if system in _PEERS and system not in scenario.peers:
                continue
            result = run_load(
                [*command, *scenario.load, "-ids"], f"jobs-{at}", json_kib=scenario.json_kib, body=scenario.body
            )
            print_progress(f"  {scenario.name}: {result['rate']:,.0f} per second")
            results[scenario.name].setdefault(system, []).append(result)

    alternating_systems(folder, rounds, seconds, measure, source)
    return build_result(rounds, seconds, results)


def build_result(rounds: int, seconds: float, results: Results) -> BenchmarkResult:
    def to_each_peer(scenario: Scenario, name: str) -> list[str | None]:
        found = ratios(results[scenario.name], name, ("raftq", *scenario.peers))
        by_peer = dict(zip(scenario.peers, map(with_range, found), strict=True))
        return [by_peer.get(peer) for peer in _PEERS]

    def to_the_faster(scenario: Scenario, system: str = "raftq") -> list[float]:
        by_peer = ratios(results[scenario.name], "rate", (system, *scenario.peers))
        return list(map(min, zip(*by_peer, strict=True)))

    def throughput(scenario: Scenario) -> Row:
        rate = median(result["rate"] for result in results[scenario.name]["raftq"])
        return scenario.name, scenario.confirming, *to_each_peer(scenario, "rate"), rate

    def against_other(scenario: Scenario) -> Row:
        both = "raftq", OTHER
        to_peers = (with_range(to_the_faster(scenario, system)) for system in both)
        return scenario.name, *to_peers, with_range(ratios(results[scenario.name], "rate", both)[0])

    compared = "raftq / RabbitMQ", "raftq / NATS"
    parts: tuple[Table | str, ...] = (
        Table(
            ("throughput (higher is better)", "who confirms each ack", *compared, "raftq's messages per second"),
            [throughput(scenario) for scenario in SCENARIOS],
        ),
        Table(
            ("CPU time per message (lower is better)", *compared),
            [(scenario.name, *to_each_peer(scenario, "cpu_seconds")) for scenario in SCENARIOS],
        ),
        busy_cores_table(results, results),
        (
            "The workers take one message of 100 bytes at a time, from a backlog that was enqueued in bulk. With two "
            "requests per job, a worker waits for the response to its ack before it requests the next job. RabbitMQ "
            "has no such response. With one request per job, raftq's worker sends the ack in its next lease request, "
            "and the response confirms the ack. RabbitMQ's worker has a prefetch of 1, and NATS's worker uses a pull "
            "consumer. Neither learns whether its ack was stored."
        ),
        (
            "A large body is a shop's order with line items, which shrinks about seven times. The varied JSON shrinks "
            "about four times, and the incompressible body is a random string. raftq validates, compresses and "
            "archives the JSON. RabbitMQ and NATS treat it as bytes, but their users can compress in their clients. "
            "The load generator parses no bodies. Otherwise the method is the same as above, with "
            f"ids and measurements of {seconds:g} s. {describe_rounds(rounds)}"
        ),
    )
    if OTHER in results[_ONE_REQUEST.name]:
        head = "this and the other checkout", "this / faster peer", "other / faster peer", "rate, this / other"
        parts += (Table(head, [against_other(scenario) for scenario in SCENARIOS]),)
    thresholds = [
        at_least(f"{each.name}: to the faster peer", median(to_the_faster(each)), each.ratio_min, "of its rate")
        for each in SCENARIOS
    ]
    return BenchmarkResult(parts, thresholds, {"results": results})
