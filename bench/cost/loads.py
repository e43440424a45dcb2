"""The loads whose instructions are counted."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any, ClassVar, Final

from raftq.bench import bodies
from raftq.bench.cost.cluster import STEP_MS, CountedCluster
from raftq.bench.cost.http_messages import (
    client_enqueue,
    client_probe,
    client_request,
    fleet_enqueue,
    plain_request,
    sqs_request,
    sqs_send,
)
from raftq.client.consuming.settlements import REQUEST_SECONDS

BODY: Final = "x" * 100
#: What a consumer of the Python client adds to each lease and ack.
_CONSUMER_FIELDS: Final = {"request_seconds": REQUEST_SECONDS}
#: To a node, a Celery task is a JSON object of about 1 KiB with one attribute.
_CELERY_TASK: Final = {"body": bodies.order(1024), "attributes": {"task": "shop.tasks.send_receipt"}}


def plain_enqueue(queue: str, size: int = 1) -> bytes:
    content = {"body": BODY} if size == 1 else {"messages": [{"body": BODY}] * size}
    return plain_request("POST", f"/v1/queues/{queue}/messages", content)


@dataclass(frozen=True)
class Load(ABC):
    """`rounds` rounds, `round_ms` apart, in which each connection sends one request for `size` messages."""

    name: str
    connections: int
    size: int
    rounds: int
    round_ms: int
    roles: ClassVar[tuple[str, ...]] = ("leader", "follower")

    @property
    def messages(self) -> int:
        return self.connections * self.size * self.rounds

    @abstractmethod
    def warm_up(self, cluster: CountedCluster) -> None:
        """Create what the load needs, and run its code once."""

    @abstractmethod
    def run_round(self, cluster: CountedCluster, after_ms: int) -> None: ...

    def run(self, cluster: CountedCluster) -> None:
        for _ in range(self.rounds):
            self.run_round(cluster, self.round_ms)


@dataclass(frozen=True)
class Enqueues(Load):
    request: Callable[[str], bytes]

    def warm_up(self, cluster: CountedCluster) -> None:
        cluster.send([plain_enqueue(f"in-{self.size}")])  # an SQS send does not create its queue
        # Python specializes a function's bytecode after eight calls.
        for _ in range(16 if self.connections == 1 else 2):
            self.run_round(cluster, self.round_ms)

    def run_round(self, cluster: CountedCluster, after_ms: int) -> None:
        cluster.send([self.request(f"in-{self.size}") for _ in range(self.connections)], after_ms)


@dataclass(frozen=True)
class Deliveries(Load):
    request: Callable[[str, dict[str, Any]], bytes]

    def warm_up(self, cluster: CountedCluster) -> None:
        # The job timings measure all of a queue's first leases in a minute, and only a sample of the later ones.
        rounds = 16 if self.size == 1 else 1
        for _ in range(0, self.messages + rounds * self.connections * self.size, 32 * 150):
            cluster.send([plain_enqueue("work", 150)] * 32)
        for _ in range(rounds):
            self.run_round(cluster, 0)

    def run_round(self, cluster: CountedCluster, after_ms: int) -> None:
        requests = [self.request("/v1/queues/work/lease", {"max": self.size}) for _ in range(self.connections)]
        leases = cluster.send(requests, after_ms)
        assert all(len(lease["messages"]) == self.size for lease in leases)
        acks = [{"receipts": [message["receipt"] for message in lease["messages"]]} for lease in leases]
        cluster.send([self.request("/v1/queues/work/ack", ack) for ack in acks], after_ms)


@dataclass(frozen=True)
class SingleJobs(Load):
    """Each connection takes and finishes one job at a time, from a backlog of copies of `message`."""

    queue: str
    message: dict[str, Any]

    def warm_up(self, cluster: CountedCluster) -> None:
        rounds, content = 8, {"messages": [self.message] * self.connections}
        cluster.send(
            [client_request(f"/v1/queues/{self.queue}/messages", content) for _ in range(rounds + self.rounds)]
        )
        for _ in range(rounds):
            self.run_round(cluster, 0)


@dataclass(frozen=True)
class WorkerJobs(SingleJobs):
    """The requests of the client's consumer, which `raftq worker` and the Celery transport use."""

    #: The record of an acked lease is removed at its deadline. Only with a short lease does the count include that.
    lease_seconds: float = 30.0

    def run_round(self, cluster: CountedCluster, after_ms: int) -> None:
        def send(verb: str, contents: list[dict[str, Any]]) -> list[Any]:
            path = f"/v1/queues/{self.queue}/{verb}"
            return cluster.send([client_request(path, each | _CONSUMER_FIELDS) for each in contents], after_ms)

        leases = send("lease", [{"max": 1, "wait_seconds": 10, "lease_seconds": self.lease_seconds}] * self.connections)
        acks = send("ack", [{"receipts": [lease["messages"][0]["receipt"]]} for lease in leases])
        assert all(ack["results"][0]["status"] == "done" for ack in acks)


class SqsJobs(SingleJobs):
    def run_round(self, cluster: CountedCluster, after_ms: int) -> None:
        receives = [sqs_request("ReceiveMessage", self.queue, WaitTimeSeconds=20) for _ in range(self.connections)]
        handles = [response["Messages"][0]["ReceiptHandle"] for response in cluster.send(receives, after_ms)]
        cluster.send([sqs_request("DeleteMessage", self.queue, ReceiptHandle=handle) for handle in handles], after_ms)


class ClientJobs(Load):
    """The Python client enqueues, leases and acks dicts of 2 KiB."""

    def warm_up(self, cluster: CountedCluster) -> None:
        for _ in range(4):
            self.run_round(cluster, self.round_ms)

    def run_round(self, cluster: CountedCluster, after_ms: int) -> None:
        def send(verb: str, contents: list[dict[str, Any]]) -> list[Any]:
            return cluster.send([client_request(f"/v1/queues/orders/{verb}", each) for each in contents], after_ms)

        send("messages", [{"messages": [{"body": bodies.order(2048)}] * self.size}] * self.connections)
        leases = send("lease", [{"max": self.size}] * self.connections)
        assert all(len(lease["messages"]) == self.size for lease in leases)
        send("ack", [{"receipts": [message["receipt"] for message in lease["messages"]]} for lease in leases])


@dataclass(frozen=True)
class Reads(Load):
    path: str
    roles = ("leader",)

    def warm_up(self, cluster: CountedCluster) -> None:
        for first in range(0, 90, 30):
            cluster.send([plain_enqueue(f"q{number:03}") for number in range(first, first + 30)])
        for _ in range(2):
            self.run_round(cluster, 0)

    def run_round(self, cluster: CountedCluster, after_ms: int) -> None:
        cluster.send([plain_request("GET", self.path)], after_ms)


class Probes(Load):
    roles = ("leader",)

    def warm_up(self, cluster: CountedCluster) -> None:
        self.run_round(cluster, 0)

    def run_round(self, cluster: CountedCluster, after_ms: int) -> None:
        cluster.send([client_probe()] * self.connections, after_ms)


#: Runs before the counted loads, because the first count of a cluster includes work that is done only once.
PRIMER: Final = Enqueues("primer", 1, 1, 8, 1, plain_enqueue)
LOADS: Final = (
    Enqueues("plain enqueue, 1 connection", 1, 1, 40, 1, plain_enqueue),
    Enqueues("plain enqueue, 32 connections", 32, 1, 6, 5, plain_enqueue),
    Enqueues("client enqueue, 1 connection", 1, 1, 40, 1, partial(client_enqueue, body=BODY)),
    Enqueues("client enqueue, 32 connections", 32, 1, 6, 5, partial(client_enqueue, body=BODY)),
    Enqueues("client enqueue, 32 hosts", 32, 1, 6, 5, partial(fleet_enqueue, body=BODY, varied=False)),
    Enqueues("client enqueue, 32 hosts, varied", 32, 1, 6, 5, partial(fleet_enqueue, body=BODY, varied=True)),
    Enqueues("SQS send, 32 connections", 32, 1, 6, 5, partial(sqs_send, body=BODY)),
    Enqueues("bulk enqueue, 8 x 100", 8, 100, 5, 6, partial(plain_enqueue, size=100)),
    Deliveries("bulk lease and ack, 8 x 100", 8, 100, 8, 5, partial(plain_request, "POST")),
    Deliveries("lease and ack, 32 connections", 32, 1, 10, 5, partial(plain_request, "POST")),
    Reads("list of 90 queues (per request)", 1, 1, 2, STEP_MS, "/v1/queues?prefix=q"),
    Reads("stats of all (per request)", 1, 1, 2, STEP_MS, "/v1/stats"),
    ClientJobs("client dict of 2 KiB to its ack, 8 x 10", 8, 10, 5, 5),
    Deliveries("client lease and ack, 32 connections", 32, 1, 10, 5, client_request),
    WorkerJobs("worker job, 32 connections", 32, 1, 6, 5, "jobs", {"body": {"user": 7}}),
    WorkerJobs("worker job and its cleanup", 32, 1, 6, 5, "short", {"body": {"user": 7}}, lease_seconds=0.1),
    WorkerJobs("Celery task, 32 connections", 32, 1, 6, 5, "celery", _CELERY_TASK),
    SqsJobs("SQS receive and delete, 32 connections", 32, 1, 6, 5, "sqs", {"body": BODY}),
    Probes("client probe, 32 connections", 32, 1, 10, STEP_MS),
)
