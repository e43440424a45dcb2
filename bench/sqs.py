"""`make bench NAME=sqs`: raftq's SQS API against moto's server, and single sends against raftq's own API.

Each worker is a process with boto3 that sends, receives and deletes ten messages at a time. moto keeps messages in the
memory of one process, and is made for tests.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Sequence
from functools import partial
from multiprocessing.synchronize import Barrier
from pathlib import Path
from typing import Annotated, Any, Final
from uuid import uuid4

from raftq.bench import cluster, load_generator, request_scripts, system_stats
from raftq.bench.connection import encode_request
from raftq.bench.report import BenchmarkResult, Table, describe_rounds, print_progress, with_range
from raftq.bench.system_stats import medians
from raftq.bench.thresholds import at_most
from raftq.common.free_ports import free_port
from raftq.common.percentiles import percentile

_WORKERS: Final = 8
_CONNECTIONS: Final = (1, 8, 32)
_BATCH: Final = 10
#: Threshold for the CPU of a single send through SQS, as a multiple of an enqueue through raftq's own API.
SINGLE_SENDS_MAX: Final = 2.0


def run(
    folder: Path, *, rounds: Annotated[int, "over both servers"] = 3, seconds: Annotated[int, "per measurement"] = 5
) -> BenchmarkResult:
    """Compare SQS clients with moto's server, and single sends with raftq's own API."""
    port = free_port()
    moto = [cluster.find_command("moto_server"), "-H", "127.0.0.1", "-p", str(port)]
    results: dict[str, list[Sequence[float]]] = {"raftq, three nodes": [], "moto, one process": []}
    singles: dict[int, list[Sequence[float]]] = {connections: [] for connections in _CONNECTIONS}
    with cluster.running(folder) as nodes, cluster.running_process(moto, nodes.folder) as server:
        cluster.wait_until(lambda: cluster.is_listening(port), "moto listens")
        for round_index in range(rounds):
            print_progress(f"round {round_index + 1}")
            url = nodes.leader().api_url
            queue = f"queue-{round_index}"
            pids = [node.pid for node in nodes.nodes()]
            servers = ((url, pids), (f"http://127.0.0.1:{port}", [server.pid]))
            for rows, target in zip(results.values(), servers, strict=True):
                rows.append(_measure_workers(*target, queue, seconds))
            for connections, rows in singles.items():
                rows.append(_single_sends(nodes, connections, seconds))
    parts = (
        Table(
            (f"{_WORKERS} boto3 workers", "messages per second", "p99 of a request, ms", "CPU µs per message"),
            [(name, with_range(row[0] for row in rows), *medians(rows)[1:]) for name, rows in results.items()],
        ),
        f"Each worker sends, receives and deletes {_BATCH} messages at a time. The CPU time is the sum of all servers.",
        Table(
            ("connections, single sends", "throughput of SQS / native API", "CPU time of SQS / native API"),
            [(str(count), *map(with_range, zip(*rows, strict=True))) for count, rows in singles.items()],
        ),
        "A single send through SQS has the HTTP headers of boto3, and a native enqueue has a `request_id`. "
        + describe_rounds(rounds),
    )
    most = max(medians(rows)[1] for rows in singles.values())
    return BenchmarkResult(
        parts, [at_most("CPU of a send through SQS", most, SINGLE_SENDS_MAX, "times that of raftq's own API")]
    )


def _single_sends(nodes: cluster.Cluster, connections: int, seconds: int) -> tuple[float, float]:
    """Return the rate and the CPU time of sends through SQS, each divided by the value for raftq's own API."""
    _client(nodes.leader().api_url).create_queue(QueueName="single")
    sqs, own = (
        nodes.run_load(script, connections=connections, seconds=seconds)
        for script in (partial(_send, "single"), partial(_enqueue, "single"))
    )
    return sqs.load.require_success().rate / own.load.require_success().rate, sqs.cpu_us / own.cpu_us


def _send(queue: str, _connection_index: int) -> request_scripts.Conversation:
    """Send messages as boto3 does. Each send has a new invocation id, because a repeated id is treated as a retry."""
    content = {
        "QueueUrl": f"http://127.0.0.1:7701/000000000000/{queue}",
        "MessageBody": "x" * request_scripts.BODY_CHARACTERS,
    }
    headers = {
        "Accept-Encoding": "identity",
        "Content-Type": "application/x-amz-json-1.0",
        "X-Amz-Target": "AmazonSQS.SendMessage",
        "X-Amzn-Query-Mode": "true",
        "User-Agent": "Boto3/1.40.0 md/Botocore#1.40.0 ua/2.1 os/linux lang/python#3.11.7 cfg/retry-mode#legacy",
        "X-Amz-Date": "20260101T000000Z",
        "Authorization": "AWS4-HMAC-SHA256 Credential=any/20260101/us-east-1/sqs/aws4_request, "
        f"SignedHeaders=content-type;host;x-amz-date;x-amz-target;x-amzn-query-mode, Signature={'0' * 64}",
        "amz-sdk-request": "attempt=1",
    }
    while True:
        yield encode_request("POST", "/", content, headers | {"amz-sdk-invocation-id": str(uuid4())})
        yield request_scripts.Done()


def _enqueue(queue: str, _connection_index: int) -> request_scripts.Conversation:
    """Enqueue messages as raftq's own client does."""
    while True:
        yield encode_request(
            "POST", f"/v1/queues/{queue}/messages", request_scripts.messages() | {"request_id": uuid4().hex}
        )
        yield request_scripts.Done()


def _measure_workers(url: str, pids: Sequence[int], queue: str, seconds: float) -> tuple[float, float, float]:
    """Run the boto3 workers. Return messages per second, the p99 request latency in ms, and the server's CPU time per
    message in microseconds.
    """
    _client(url).create_queue(QueueName=queue)
    ready = load_generator.SPAWN.Barrier(_WORKERS + 1)
    with load_generator.SPAWN.Pool(_WORKERS, _prepare, (ready,)) as pool:
        ready.wait()
        before = sum(map(system_stats.cpu_seconds, pids))
        done = pool.starmap(_work, [(url, queue, seconds)] * _WORKERS, chunksize=1)
        cpu = sum(map(system_stats.cpu_seconds, pids)) - before
    messages = sum(count for count, _ in done)
    durations = sorted(ms for _, requests in done for ms in requests)
    return messages / seconds, percentile(durations, 0.99), cpu / messages * 1e6


def _client(url: str) -> Any:
    import boto3  # only this benchmark needs it

    os.environ.pop("AWS_ENDPOINT_URL", None)
    return boto3.Session("any", "any", region_name="us-east-1").client("sqs", endpoint_url=url)


def _prepare(ready: Barrier) -> None:
    """Import boto3, and wait until all workers have done so."""
    _client("http://127.0.0.1")
    ready.wait()


def _work(url: str, name: str, seconds: float) -> tuple[int, list[float]]:
    """Send, receive and delete messages.

    Return the number of messages, and the latency of each request in milliseconds.
    """
    client = _client(url)
    queue = client.get_queue_url(QueueName=name)["QueueUrl"]
    entries = [{"Id": str(at), "MessageBody": "x" * request_scripts.BODY_CHARACTERS} for at in range(_BATCH)]
    messages = 0
    durations: list[float] = []

    def timed(call: Callable[..., Any], **options: Any) -> Any:
        start = time.perf_counter()
        response = call(QueueUrl=queue, **options)
        durations.append((time.perf_counter() - start) * 1e3)
        return response

    until = time.monotonic() + seconds
    while time.monotonic() < until:
        timed(client.send_message_batch, Entries=entries)
        if received := timed(client.receive_message, MaxNumberOfMessages=_BATCH).get("Messages"):
            done = [{"Id": str(at), "ReceiptHandle": one["ReceiptHandle"]} for at, one in enumerate(received)]
            timed(client.delete_message_batch, Entries=done)
            messages += len(received)
    return messages, durations
