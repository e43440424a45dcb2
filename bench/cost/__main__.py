"""Counts the instructions of nodes and the bytecodes of clients and workers, and compares them with a baseline.

Exits with 1 if a count has grown by more than 5 %. Needs Linux. Nodes need a C compiler, and valgrind with its headers.
"""

import argparse
import re
import signal
import sys
import tempfile
from collections.abc import Sequence
from contextlib import closing
from pathlib import Path

from raftq.bench.connection import BenchmarkError
from raftq.bench.cost import baseline
from raftq.bench.cost.client_loads import CLIENT_LOADS
from raftq.bench.cost.clients import count_clients
from raftq.bench.cost.cluster import CountedCluster
from raftq.bench.cost.loads import LOADS, PRIMER, Load
from raftq.common import defects


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m raftq.bench.cost", description=__doc__)
    parser.add_argument("--only", default="", help="a regular expression that selects loads by name")
    parser.add_argument("--functions", action="store_true", help="count the bytecodes of each function instead")
    parser.add_argument("--secure", action="store_true", help="use TLS, and a token for each connection")
    parser.add_argument("--save", action="store_true", help="write the counts into the baseline")
    parser.add_argument("--baseline", type=Path, help="the file to compare with, or to save into")
    parser.add_argument("--source", type=Path, help="another checkout of raftq, which is counted instead")
    parser.add_argument("--port", type=int, default=18950, help="the first of six ports (default: %(default)s)")
    parser.add_argument("node_flags", nargs="*", help="flags for the nodes, after --, such as --archive-seconds=0")
    options = parser.parse_args()
    if options.source and not (options.source / "src/raftq").is_dir():
        parser.error(f"{options.source} is not a checkout of raftq: it has no src/raftq")
    try:
        options.loads = [load for load in LOADS if re.search(options.only, load.name)]
        options.client_loads = [load for load in CLIENT_LOADS if re.search(options.only, load.name)]
    except re.error as error:
        parser.error(f"--only is not a regular expression: {error}")
    if options.secure:  # the SQS requests have no valid signature, and the clients' node has no TLS
        options.client_loads = []
        options.loads = [load for load in options.loads if "SQS" not in load.name]
    if not options.loads and not options.client_loads:
        names = [load.name for load in LOADS] + [load.name for load in CLIENT_LOADS]
        parser.error(f"no load matches {options.only!r}. The loads are: {'; '.join(names)}")
    return options


def count(cluster: CountedCluster, loads: Sequence[Load]) -> baseline.Results:
    """Return the counts per message of each load, without the heartbeats and ticks of an idle cluster."""
    for load in loads:
        load.warm_up(cluster)
    cluster.end_warm_up()
    cluster.count(PRIMER.run)
    totals = [cluster.count(load.run) for load in loads]
    # One of the idle counts may include a node's rare periodic work.
    idle_counts = [cluster.count(lambda _: None) for _ in range(2)]
    idle = min(idle_counts, key=lambda counts: sum(counts["leader"].values()))
    return {
        load.name: {
            role: {key: (total[role][key] - idle[role][key]) / load.messages for key in total[role] | idle[role]}
            for role in load.roles
        }
        for load, total in zip(loads, totals, strict=True)
    }


def count_nodes(options: argparse.Namespace) -> baseline.Results:
    with (
        tempfile.TemporaryDirectory() as folder,
        closing(
            CountedCluster(Path(folder), options.port, by_function=options.functions, secure=options.secure)
        ) as cluster,
    ):
        cluster.start(options.source, options.node_flags)
        loads = [load for load in options.loads if load.is_supported(cluster)]
        results = count(cluster, loads)
    for load in options.loads:
        if load not in loads:
            print(f"skipped, because these nodes refuse its requests: {load.name}", file=sys.stderr)
    return results


def main() -> int:
    options = parse_arguments()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    path = options.baseline or (baseline.BYTECODES if options.functions else baseline.INSTRUCTIONS)
    if options.secure and not options.baseline:
        path = Path("build", f"secure-{path.name}")
    before = baseline.read(path)
    against = f", against {path}" if before else ""

    results: baseline.Results = {}
    with defects.forbid():
        if options.loads:
            results = count_nodes(options)
            print(f"{'Bytecodes' if options.functions else 'Instructions'} per message{against}")
            print(baseline.table(results, before, by_function=options.functions), flush=True)
        if options.client_loads:
            of_clients = count_clients(options.client_loads, options.source, by_function=options.functions)
            print(f"Bytecodes per call or job{against}")
            print(baseline.table(of_clients, before, by_function=options.functions))
            results |= of_clients

    if options.save:
        baseline.write(path, before | results if options.only else results)
    elif grown := baseline.grown_loads(results, before):
        raise BenchmarkError(f"these loads have grown by more than {baseline.GROWTH_MAX:.0%}: {'; '.join(grown)}")
    return 0


if __name__ == "__main__":
    try:
        sys.exit(main())
    except (BenchmarkError, defects.DefectsLogged) as failure:
        sys.exit(str(failure))
