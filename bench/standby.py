"""Benchmark of what a standby costs the cluster while the standby is paused, has a full disk, or has a slow link."""

import os
import signal
import socket
import socketserver
import statistics
import tempfile
import threading
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Annotated, Any, Final

from raftq.bench import cluster, load_generator, request_scripts
from raftq.bench.report import BenchmarkResult, Table, describe_rounds, mib, print_progress, with_range
from raftq.bench.thresholds import Threshold, at_least, at_most
from raftq.common.free_ports import free_port

NONE = "none"
PAUSED = "paused"
FULL = "disk full"
SLOW = "link of 1 MB/s"
CONDITIONS: Final = (NONE, PAUSED, FULL, SLOW)
LINK_BYTES_PER_SECOND: Final = 1_000_000
CONNECTIONS: Final = 8
#: Messages in each request. The load must write more than the slow link can carry.
BULK: Final = 100
#: Body length in the measurement of disk use, which must write several times the size limit of the log.
LARGE_CHARACTERS: Final = 4000
_NAME: Final = "dr1"
_CHUNK_BYTES: Final = 16 << 10


@dataclass(frozen=True)
class Sample:
    rate: float
    p99_ms: float


@dataclass(frozen=True)
class DiskUse:
    written_bytes: int
    #: Peak size of the leader's data folder in the first and in the second half of the load.
    peak_bytes: tuple[int, int]


def run(
    folder: Path,
    *,
    seconds: Annotated[int, "of load in each round and condition"] = 3,
    rounds: Annotated[int, "of all conditions"] = 5,
    megabytes: Annotated[int, "of message bodies for each measurement of disk use"] = 600,
) -> BenchmarkResult:
    """Measure throughput, latency and disk use of a cluster whose standby is paused, full or behind a slow link."""
    samples: dict[str, list[Sample]] = {condition: [] for condition in CONDITIONS}
    with cluster.running(folder) as nodes:
        for number in range(rounds):
            # Rotate the order, so that a drift of the machine's speed affects all conditions alike.
            first = number % len(CONDITIONS)
            for condition in (*CONDITIONS[first:], *CONDITIONS[:first]):
                with _standby(nodes, condition):
                    script = request_scripts.cycle("jobs", BULK)
                    load = load_generator.run_load(
                        nodes.leader().api_url, script, connections=CONNECTIONS, seconds=seconds
                    ).require_success()
                samples[condition].append(Sample(load.rate, load.latency.p99_ms))
                print_progress(f"round {number + 1}, standby {condition}: {samples[condition][-1]}")
        disks = {condition: _measure_disk(nodes, condition, megabytes * 1_000_000) for condition in (PAUSED, SLOW)}
    return build_result(samples, disks)


def _measure_disk(nodes: cluster.Cluster, condition: str, total_bytes: int) -> DiskUse:
    leader = nodes.leader()
    queue = f"large-{CONDITIONS.index(condition)}"
    peaks = [0, 0]
    written = 0
    nodes.request("PUT", f"/v1/queues/{queue}", {})
    script = request_scripts.cycle(queue, BULK, characters=LARGE_CHARACTERS)
    with _standby(nodes, condition), load_generator.running(leader.api_url, script, connections=2) as load:
        while written < total_bytes:
            half = 2 * written // total_bytes
            peaks[half] = max(peaks[half], round(leader.metric("raftq_disk_used_bytes")))
            time.sleep(0.1)
            written = nodes.stats(queue)["totals"]["enqueued"] * LARGE_CHARACTERS
        load.stop().require_success()
    return DiskUse(written, (peaks[0], peaks[1]))


@contextmanager
def _standby(nodes: cluster.Cluster, condition: str) -> Iterator[None]:
    """Give the cluster a new standby that is in this condition, and remove the standby after the `with` block."""
    if condition == NONE:
        yield
        return
    leader = nodes.leader()
    port = free_port()
    view = nodes.view(leader)
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(dir=nodes.folder)))
        link = stack.enter_context(_link_to(port))
        address = f"127.0.0.1:{link.server_address[1]}"
        settings = {
            "node-id": _NAME,
            "cluster-id": view["cluster_id"],
            "data": folder / "data",
            "members": ",".join(f"{node['id']}={node['peer_address']}" for node in view["nodes"]),
            "api-listen": f"127.0.0.1:{free_port()}",
            "peer-listen": f"127.0.0.1:{port}",
            "peer-address": address,
        }
        if condition == FULL:
            settings["disk-reserve-bytes"] = 1 << 50
        command = [cluster.find_command("raftq"), "node", "--join"]
        command += [f"--{name}={value}" for name, value in settings.items()]
        process = stack.enter_context(cluster.running_process(command, folder))
        cluster.wait_until(partial(cluster.is_listening, port), "the standby listens")
        add = {"id": _NAME, "peer_address": address, "standby": True}
        index = cluster.wait_until(lambda: nodes.request("POST", "/v1/cluster/nodes", add), "it is added")["index"]
        if condition == FULL:
            cluster.wait_until(lambda: _status(nodes)["disk_low"], "the leader knows that the standby is full")
        else:
            cluster.wait_until(lambda: (_status(nodes)["applied_index"] or 0) >= index, "the standby has caught up")
        # A real standby has its own processors.
        os.setpriority(os.PRIO_PGRP, process.pid, 19)
        if condition == PAUSED:
            process.send_signal(signal.SIGSTOP)
        link.is_slow = condition == SLOW
        yield
        cluster.wait_until(lambda: nodes.request("DELETE", f"/v1/cluster/nodes/{_NAME}"), "the standby is removed")


def _status(nodes: cluster.Cluster) -> dict[str, Any]:
    members: list[dict[str, Any]] = nodes.view(nodes.leader())["nodes"]
    return next(node for node in members if node["id"] == _NAME)


class _Link(socketserver.ThreadingTCPServer):
    """A TCP proxy in front of the standby. While `is_slow`, all connections to the standby share 1 MB/s."""

    daemon_threads = True

    def __init__(self, port: int) -> None:
        super().__init__(("127.0.0.1", 0), socketserver.BaseRequestHandler)
        self.is_slow = False
        self._port = port
        self._wire = threading.Lock()

    def finish_request(self, request: socket.socket | tuple[bytes, socket.socket], _client_address: object) -> None:
        assert isinstance(request, socket.socket)
        with suppress(OSError), socket.create_connection(("127.0.0.1", self._port)) as standby:
            threading.Thread(target=self._forward, args=(standby, request, False), daemon=True).start()
            self._forward(request, standby, True)

    def _forward(self, source: socket.socket, target: socket.socket, is_to_standby: bool) -> None:
        with suppress(OSError):
            while chunk := source.recv(_CHUNK_BYTES if self.is_slow else 1 << 20):
                if self.is_slow and is_to_standby:
                    with self._wire:
                        time.sleep(len(chunk) / LINK_BYTES_PER_SECOND)
                target.sendall(chunk)
            target.shutdown(socket.SHUT_WR)


@contextmanager
def _link_to(port: int) -> Iterator[_Link]:
    with _Link(port) as link:
        threading.Thread(target=link.serve_forever, args=(0.05,), daemon=True).start()
        try:
            yield link
        finally:
            link.shutdown()


def build_result(samples: Mapping[str, Sequence[Sample]], disks: Mapping[str, DiskUse]) -> BenchmarkResult:
    rows = []
    thresholds = list[Threshold]()
    for condition in (PAUSED, FULL, SLOW):
        pairs = list(zip(samples[condition], samples[NONE], strict=True))
        rates = [sample.rate / baseline.rate for sample, baseline in pairs]
        p99s = [sample.p99_ms / baseline.p99_ms for sample, baseline in pairs]
        rows.append((condition, with_range(rates), with_range(p99s)))
        unit = "times that without a standby"
        thresholds.append(at_least(f"throughput, standby {condition}", statistics.median(rates), 0.9, unit))
        thresholds.append(at_most(f"p99, standby {condition}", statistics.median(p99s), 1.1, unit))
    for condition, disk in disks.items():
        growth = disk.peak_bytes[1] / disk.peak_bytes[0]
        thresholds.append(at_most(f"peak disk use, standby {condition}", growth, 1.25, "times that of the first half"))
    disk_rows = [(name, mib(disk.written_bytes), *map(mib, disk.peak_bytes)) for name, disk in disks.items()]
    parts: list[Table | str] = [
        Table(("standby", "throughput with / without the standby", "p99 with / without the standby"), rows),
        (
            f"{CONNECTIONS} connections enqueue, lease and ack {BULK} messages at a time; p99 is the latency of all "
            f"three requests together. {describe_rounds(len(samples[NONE]))} The standby shares the machine with the "
            "cluster, at the lowest CPU priority. Its disk is full in the sense that the free space is "
            "below `disk_reserve_bytes`."
        ),
        Table(("standby", "MiB enqueued and acked", "leader's peak MiB, first half", "second half"), disk_rows),
        "The second table shows the size of the leader's data folder while the standby falls behind.",
    ]
    return BenchmarkResult(parts, thresholds, {"samples": samples, "disks": disks})
