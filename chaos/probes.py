"""Reads the state of individual nodes during a chaos run, with short timeouts and without redirects or retries."""

import asyncio
import re
from collections.abc import Mapping
from typing import Any

import msgspec

from raftq.chaos.clusters.cluster import Cluster, authorization
from raftq.chaos.history import Sample
from raftq.client.connection.http.transport import AiohttpTransport, Exchange, Lost, NotSent

_SECONDS = 1.0
_ROLE = re.compile(r'^raftq_role\{.*role="(\w+)".*\} 1', re.MULTILINE)
#: Field of `Sample` -> the Prometheus metric that it is read from.
_METRICS = {
    "term": "raftq_raft_term",
    "commit_index": "raftq_raft_commit_index",
    "applied_index": "raftq_raft_applied_index",
    "rss_bytes": "process_resident_memory_bytes",
    "descriptors": "process_open_fds",
    "disk_bytes": "raftq_disk_used_bytes",
}


class Probes:
    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._transport = AiohttpTransport(ca_file=cluster.access.ca_file)

    async def close(self) -> None:
        await self._transport.close()

    async def get(self, node: str, path: str, *, seconds: float = _SECONDS) -> bytes | None:
        """Return the body of a GET response, or None unless the node responds with 200."""
        url = self._cluster.direct_url(node) + path
        headers = authorization(self._cluster.access)
        exchange = Exchange("GET", url, headers, None, seconds)
        try:
            response = await self._transport.send(exchange)
        except NotSent, Lost:
            return None
        return response.body if response.status == 200 else None

    async def describe(self, node: str) -> dict[str, Any] | None:
        """Return the node's view of the cluster (`GET /v1/cluster`), or None if it does not respond."""
        return _decode(await self.get(node, "/v1/cluster"))

    async def leader(self) -> str | None:
        """Return the node that claims to lead in the highest term."""
        views = await asyncio.gather(*map(self.describe, self._cluster.nodes))
        leading = [
            (view["term"], node)
            for node, view in zip(self._cluster.nodes, views, strict=True)
            if view and view["leader"] == node
        ]
        return max(leading)[1] if leading else None

    async def voters(self) -> list[str] | None:
        """Return the voters as the leader knows them, or None without a leader."""
        leader = await self.leader()
        view = None if leader is None else await self.describe(leader)
        return [node["id"] for node in view["nodes"] if node["voter"]] if view else None

    async def wait_ready(self, node: str, seconds: float = 60.0) -> None:
        """Wait until the node is ready to serve requests. Raises TimeoutError."""
        async with asyncio.timeout(seconds):
            while await self.get(node, "/readyz") is None:
                await asyncio.sleep(0.05)

    async def wait_caught_up(self, nodes: list[str], seconds: float = 60.0) -> None:
        """Wait until these nodes, which must include the leader, have applied everything that is committed now.

        Raises TimeoutError.
        """
        committed = None
        async with asyncio.timeout(seconds):
            while True:
                leader = await self.leader()
                # A node that serves a linearizable read knows everything that is committed.
                if leader in nodes and await self.get(leader, "/v1/queues") is not None:
                    samples = await asyncio.gather(*map(self.sample, nodes))
                    if committed is None:
                        committed = max(sample.commit_index or 0 for sample in samples)
                    if min(sample.applied_index or 0 for sample in samples) >= committed:
                        return
                await asyncio.sleep(0.05)

    async def counts(self, node: str) -> dict[str, dict[str, int]] | None:
        """Return the message counts in this node's own state: queue -> {"ready", "leased", "delayed"}."""
        page = _decode(await self.get(node, "/healthz?queues=true&limit=500", seconds=5.0))
        if page is None:
            return None
        kinds = ("ready", "leased", "delayed")
        return {queue: {kind: counts[kind] for kind in kinds} for queue, counts in page["queues"].items()}

    async def digests(self) -> dict[str, Any]:
        """Return a hash of each node's state machine tables, all taken at the same log index, or {}
        without a leader.
        """
        leader = await self.leader()
        return {} if leader is None else _decode(await self.get(leader, "/v1/cluster/digest", seconds=30.0)) or {}

    async def sample(self, node: str) -> Sample:
        if not self._cluster.is_up(node):
            return Sample(node=node, up=False)
        view, page = await asyncio.gather(self.describe(node), self.get(node, "/metrics"))
        sample = Sample(node=node, up=True, leader=view["leader"] if view else None)
        if page is not None:
            text = page.decode()
            role = _ROLE.search(text)
            sample.role = role[1] if role else None
            for field, value in _parse_metrics(text).items():
                setattr(sample, field, value)
        return sample


def _parse_metrics(text: str) -> Mapping[str, int]:
    """Extract the fields of a `Sample` from the text of `/metrics`."""
    found = {name: re.search(rf"^{metric} (\S+)$", text, re.MULTILINE) for name, metric in _METRICS.items()}
    return {name: int(float(match[1])) for name, match in found.items() if match}


def _decode(body: bytes | None) -> dict[str, Any] | None:
    return None if body is None else msgspec.json.decode(body, type=dict[str, Any])
