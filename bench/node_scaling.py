"""Benchmark of scaling out: the leader's CPU for requests sent to a follower, and throughput with more nodes and
clusters.
"""

from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from typing import Annotated

from raftq.bench import cluster, load_generator, request_scripts
from raftq.bench.cluster import Cluster, Node
from raftq.bench.connection import encode_request
from raftq.bench.cpu_limits import limit_cpu
from raftq.bench.report import BenchmarkResult, Row, Table, describe_rounds, print_progress, with_range
from raftq.bench.request_scripts import Script
from raftq.bench.system_stats import cpu_seconds, medians
from raftq.bench.thresholds import at_most
from raftq.client.connection.nodes.node_choice import MANY_NODES
from raftq.client.connection.request_retries import LEADER_ONLY_REQUESTS_MAX

CONNECTIONS = 64
SHARE_MAX = 0.4
SIZES = (3, 5, 7)
#: Numbers of independent clusters that run at the same time.
CLUSTERS = (1, 2, 4)
#: Numbers of concurrent requests to try. They show from which concurrency on it is faster to use all nodes than only
#: the leader.
CONCURRENCIES = (8, 16, 24, 48)
QUEUE = "jobs"

#: Header that makes a follower forward a request to the leader instead of redirecting the client.
FORWARDED = {"Raftq-Forward": "proxy"}
ENQUEUE = request_scripts.enqueue(QUEUE, headers=FORWARDED)
KINDS = {
    "enqueue": ENQUEUE,
    "enqueue, lease and ack": request_scripts.cycle(QUEUE, 1, headers=FORWARDED),
    "linearizable read": request_scripts.repeat(encode_request("GET", f"/v1/queues/{QUEUE}", headers=FORWARDED)),
}


def run(
    folder: Path,
    *,
    rounds: Annotated[int, "of alternating measurements"] = 5,
    seconds: Annotated[int, "per measurement"] = 5,
    cores: Annotated[float, "of a node"] = 0.15,
) -> BenchmarkResult:
    """Measure the leader's CPU for requests sent to followers, and the throughput with more nodes."""
    costs = {}
    gains: dict[int, list[float]] = {}
    capacities: dict[int, list[tuple[float, ...]]] = {}
    with cluster.running(folder) as nodes:
        leader, follower, *_ = _leader_first(nodes)
        for what, script in KINDS.items():
            print_progress(f"the leader's CPU: {what}")
            pairs = [[_cpu_us(leader, node, script, seconds) for node in (leader, follower)] for _ in range(rounds)]
            costs[what] = medians((*pair, pair[1] / pair[0]) for pair in pairs)
    for size in SIZES:
        print_progress(f"{size} nodes")
        with cluster.running(folder, size) as nodes:
            all_nodes = _leader_first(nodes)
            with limit_cpu([node.pid for node in all_nodes], cores):
                capacities[size] = [_capacity(all_nodes, seconds, cores) for _ in range(rounds)]
                for count in CONCURRENCIES if size == SIZES[0] else ():
                    pairs = [
                        [_rate(targets, count, seconds) for targets in (all_nodes[:1], all_nodes)]
                        for _ in range(rounds)
                    ]
                    gains[count] = [spread / alone for alone, spread in pairs]
    print_progress(f"{CLUSTERS[-1]} clusters")
    with ExitStack() as stack:
        clusters = [_leader_first(stack.enter_context(cluster.running(folder))) for _ in range(CLUSTERS[-1])]
        stack.enter_context(limit_cpu([node.pid for nodes in clusters for node in nodes], cores))
        leaders = [leader for leader, *_ in clusters]
        rates = [[_rate(leaders[:count], CONNECTIONS * count, seconds) for count in CLUSTERS] for _ in range(rounds)]
    by_clusters = {count: [each[at] / each[0] for each in rates] for at, count in enumerate(CLUSTERS) if at}
    return build_result(cores, costs, capacities, gains, by_clusters)


def _leader_first(nodes: Cluster) -> list[Node]:
    nodes.request("PUT", f"/v1/queues/{QUEUE}", {})
    return [nodes.leader(), *nodes.followers()]


def _cpu_us(leader: Node, target: Node, script: Script, seconds: int) -> float:
    """Send load to `target`, and return the leader's CPU time per message in microseconds."""
    with load_generator.running(target.api_url, script, connections=CONNECTIONS, seconds=seconds) as load:
        before = cpu_seconds(leader.pid)
        done = load.wait().require_success()
    return (cpu_seconds(leader.pid) - before) / done.messages * 1e6


def _capacity(nodes: Sequence[Node], seconds: int, cores: float) -> tuple[float, ...]:
    """Return three values: the rate with clients spread over the nodes, as the Python client does it, divided by the
    rate with all clients on the leader; and, with spread clients, the share of its CPU quota used by the leader and by
    the busiest follower.
    """
    alone = _rate(nodes[:1], CONNECTIONS, seconds)
    before = [cpu_seconds(node.pid) for node in nodes]
    spread = _rate(nodes[1:] if len(nodes) >= MANY_NODES else nodes, CONNECTIONS, seconds)
    allowed = cores * (load_generator.WARMUP_SECONDS + seconds)
    leader, *others = ((cpu_seconds(node.pid) - then) / allowed for node, then in zip(nodes, before, strict=True))
    return spread / alone, leader, max(others)


def _rate(targets: Sequence[Node], connections: int, seconds: int) -> float:
    """Return the rate of single enqueues per second, with `connections` divided evenly among `targets`."""

    def one(node: Node) -> float:
        each = connections // len(targets)
        return load_generator.run_load(node.api_url, ENQUEUE, connections=each, seconds=seconds).require_success().rate

    with ThreadPoolExecutor(len(targets)) as pool:
        return sum(pool.map(one, targets))


def build_result(
    cores: float,
    costs: Mapping[str, Sequence[float]],
    capacities: Mapping[int, Sequence[Sequence[float]]],
    gains: Mapping[int, Sequence[float]],
    by_clusters: Mapping[int, Sequence[float]],
) -> BenchmarkResult:
    """Build the result tables. `costs` has, for each kind of request, the leader's CPU per message when it is sent
    directly and through a follower, and their ratio. The remaining arguments have the result of each round, by the
    number of nodes, of concurrent requests, and of clusters.
    """
    gain = "throughput at all nodes / at the leader only"
    rows: list[Row] = [
        (size, with_range(each[0] for each in rounds), *(f"{share:.0%}" for share in medians(rounds)[1:]))
        for size, rounds in capacities.items()
    ]
    parts = (
        Table(("nodes", gain, "leader's CPU", "busiest follower's CPU"), rows),
        (
            f"The load is single enqueues on {CONNECTIONS} connections. Each node is limited to {cores:g} of a core, "
            "so that it behaves like a separate, slow machine. Clients spread their requests over all nodes, or, with "
            f"{MANY_NODES} or more nodes, over all followers. The leader still orders every command, and every node "
            "applies every command."
        ),
        Table(("concurrent requests, 3 nodes", gain), [(count, with_range(each)) for count, each in gains.items()]),
        (
            f"With up to {LEADER_ONLY_REQUESTS_MAX} concurrent requests, the Python client sends all of them to the "
            "leader. Above that, it spreads requests over the nodes."
        ),
        "### Clusters",
        Table(
            ("clusters", "throughput / one cluster's throughput"),
            [(count, with_range(each)) for count, each in by_clusters.items()],
        ),
        "Independent clusters of three nodes run side by side, and clients send single enqueues to each leader. "
        + describe_rounds(len(capacities[SIZES[0]])),
    )
    thresholds = [
        at_most(f"leader's CPU through a follower: {what}", share, SHARE_MAX, "of a direct one")
        for what, (_, _, share) in costs.items()
    ]
    return BenchmarkResult(parts, thresholds, {"costs": costs})
