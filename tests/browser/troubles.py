"""A cluster in trouble: why work waits, made by real messages, workers and operators.

Some causes appear only after minutes, so the clocks of its nodes begin in the past, and are set to the present later.
"""

import os
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any
from unittest.mock import patch

import msgspec

from raftq.chaos.clusters import faketime
from raftq.client.models import Grant, NewMessage
from raftq.client.sync import Client
from raftq.common.free_ports import free_port_range
from raftq.node.credentials import first_token, secret_file
from raftq.node.local import http_probe
from raftq.node.local.http_probe import Credentials
from raftq.node.local.local_cluster import PEER_PORT_OFFSET, LocalCluster
from raftq.node.local.polling import wait_until
from tests.cluster.conftest import LASTING_LEADER
from tests.support.missing import skip_or_fail


def require_faketime() -> None:
    lacking = faketime.why_unavailable()
    if lacking:
        skip_or_fail(lacking)


class PastCluster(LocalCluster):
    """Three nodes that require tokens, and whose clocks are behind until `go_to`."""

    def __init__(self, folder: Path, behind_seconds: float) -> None:
        self.token, kept = first_token.generate()
        folder.mkdir()
        secret_file.write(folder / "first.token", kept)
        flags = (*LASTING_LEADER, "--archive-seconds=86400", "--tokens", f"--first-token-file={folder / 'first.token'}")
        super().__init__(folder, size=3, port=free_port_range(3, PEER_PORT_OFFSET), flags=flags)
        self._clock = folder / "clock"
        with patch.dict(os.environ, faketime.environment(self._clock)):
            faketime.write_clock(self._clock, -behind_seconds)
            self.start_all()
        self.wait_ready()
        #: When `work` ended, in cluster time.
        self.worked_until = 0.0

    @property
    def credentials(self) -> Credentials:
        return Credentials(self.token)

    def ask(self, method: str, url: str, body: Any = None, headers: Mapping[str, str] | None = None) -> Any:
        """Send a request to the leader, and return its answer."""
        text = None if body is None else msgspec.json.encode(body).decode()
        leader = self.url(self.wait_ready())
        answer = http_probe.request(method, f"{leader}/v1/{url}", text, credentials=self.credentials, headers=headers)
        assert answer.status < 300, answer
        return answer.json()

    def go_to(self, behind_seconds: float) -> None:
        """Set the clocks, and wait until the cluster's time has followed."""
        faketime.write_clock(self._clock, -behind_seconds)
        wait_until(lambda: abs(self.now() + behind_seconds - time.time()) < 10, 60, "the cluster's time")

    def now(self) -> float:
        """Return the cluster's time, rounded to 5 s."""
        return float(self.ask("GET", "history?range=1h")["until_ms"]) / 1000

    def operator(self, name: str) -> Client:
        """Return a client whose actions are noted under this name."""
        with Client(self.url(self.wait_ready()), token=self.token) as client:
            grants = [Grant(scope=scope, names="*") for scope in ("produce", "consume", "read", "admin")]
            return Client(self.url(self.wait_ready()), token=client.create_token(name, grants).token)

    def lease_as(self, worker: str, queue: str, count: int = 1) -> list[str]:
        """Lease messages as a worker of this name, and return their receipts."""
        given = {"max": count, "lease_seconds": 600}
        found = self.ask("POST", f"queues/{queue}/lease", given, {"Raftq-Worker": worker})
        return [message["receipt"] for message in found["messages"]]


def work(cluster: PastCluster, client: Client, queue: str) -> None:
    """Send messages through a queue, until the history of the cluster shows them all, and the rest after them."""

    def history(field: str) -> list[int | None]:
        return list(cluster.ask("GET", "history?range=1h")[field])

    def noted() -> int:
        return sum(count or 0 for count in history("acked"))

    def is_noted() -> bool:
        client.enqueue(queue, [NewMessage(body={"pay": at}) for at in range(20)])
        client.ack(queue, cluster.lease_as("worker-1", queue, 20))
        return noted() > 0

    # The first row of a node counts nothing: it only notes the totals.
    wait_until(lambda: history("ready")[-1] is not None, 60, "the first row of the history")
    wait_until(is_noted, 60, "the history")
    cluster.worked_until = cluster.now()
    wait_until(lambda: noted() == cluster.ask("GET", "stats")["totals"]["acked"], 60, "the rest of the history")
    wait_until(lambda: history("acked")[-1] == 0, 60, "a moment without work")


def make_troubles(cluster: PastCluster) -> None:
    lease = cluster.lease_as
    with cluster.operator("anna") as anna:
        anna.enqueue("exports", [NewMessage(body={"table": at}) for at in range(5)])

        anna.enqueue("thumbnails", [NewMessage(body={"picture": 1})])
        lease("resizer-2", "thumbnails")

        anna.enqueue("reports", [NewMessage(body={"month": at}) for at in range(1, 13)])
        anna.pause("reports")

        anna.enqueue("reminders", [NewMessage(body={"customer": 4710 + at}, delay_seconds=86_400) for at in range(3)])

        anna.enqueue("webhooks", [NewMessage(body={"url": "https://partner.example"})])
        for attempt in range(10):
            delay_seconds = 3600 if attempt == 9 else 0
            anna.nack("webhooks", lease("caller-1", "webhooks"), delay_seconds=delay_seconds, reason="500 from partner")

        anna.define_queue("orders", {"max_leased_per_group": 1})
        anna.enqueue(
            "orders", [NewMessage(body={"customer": 4711, "item": at}, group="customer-4711") for at in range(8)]
        )
        lease("worker-3", "orders")

        anna.define_queue("mail", {"dead_letter_queue": "mail.dead"})
        anna.enqueue("mail", [NewMessage(body={"to": f"user{at}@example.com"}) for at in range(5)])
        receipts = lease("mailer-1", "mail", 5)
        anna.reject("mail", receipts[:3], reason="no such mailbox")
        anna.reject("mail", receipts[3:], reason="the template has no subject")

        anna.enqueue("legacy", [NewMessage(body=1)])
        with cluster.operator("boris") as boris:
            boris.delete_queue("legacy")

        anna.define_queue("audits", {"max_messages": 1})
        anna.enqueue("audits", [NewMessage(body=1)])
        for name, queue in (("audit", "audits"), ("cleanup", "cleanups")):
            anna.define_schedule(name, {"interval_seconds": 600, "queue": queue, "message": {"body": 1}})
