"""Requests to a cluster of real processes. Redirects are followed."""

import msgspec

from raftq.node.local import http_probe
from raftq.node.local.http_probe import ProbeResponse
from raftq.node.local.local_cluster import LocalCluster
from raftq.node.local.polling import wait_until

SECONDS = 60.0


def ask(method: str, url: str, given: object = None) -> ProbeResponse:
    """Repeat the request while there is no leader: a busy machine may elect another at any time. Raises OSError without
    an answer."""
    body = None if given is None else msgspec.json.encode(given).decode()

    def answer() -> ProbeResponse | None:
        found = http_probe.request(method, url, body, seconds=SECONDS)
        if found.location is not None:
            return ask(method, found.location, given)
        return None if found.status == 503 and "/problems/no-leader" in found.text else found

    return wait_until(answer, SECONDS, f"{url} to know a leader")


def enqueue(cluster: LocalCluster, node: str, body: object) -> ProbeResponse:
    return ask("POST", f"{cluster.url(node)}/v1/queues/jobs/messages", {"body": body})


def drain(cluster: LocalCluster, node: str) -> list[object]:
    """Lease and ack all ready messages, and return their bodies."""
    url = f"{cluster.url(node)}/v1/queues/jobs"
    found: list[object] = []
    while True:
        leased = ask("POST", f"{url}/lease", {"max": 1000})
        assert leased.status == 200, leased.text
        if not (messages := leased.json()["messages"]):
            return found
        found += [message["body"] for message in messages]
        receipts = {"receipts": [message["receipt"] for message in messages]}
        results = ask("POST", f"{url}/ack", receipts).json()["results"]
        assert all(result["status"] == "done" for result in results)
