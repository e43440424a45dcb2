"""The client's methods for the cluster's members, its backups and its repair."""

from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Any, BinaryIO
from urllib.parse import quote

from raftq.client.connection.api_request import ApiRequest
from raftq.client.models import (
    BackedUp,
    Changed,
    ClocksAccepted,
    Cluster,
    Led,
    Quarantine,
    Quarantines,
    VerificationStarted,
)
from raftq.client.operations.base import BaseOperations, decode_response


class ClusterOperations(BaseOperations):
    async def cluster(self, *, of_leader: bool = False) -> Cluster:
        """Return the members and the leader of the cluster, as one node sees them.

        Args:
            of_leader: Query the leader if there is one. Only the leader knows the log index of each node.
        """
        if of_leader and self._caller.discovery.leader is None:
            await self._caller.discovery.refresh()
            await self._caller.watch.probe_leader()
        return await self._get("/v1/cluster", Cluster)

    async def add_node(
        self, node: str, peer_address: str, *, replaces: str | None = None, standby: bool = False
    ) -> int:
        """Add a node as a learner, and return the log index of the change. Once the node has caught up, it becomes a
        voter, and the node `replaces` is removed. If both have the same name, the node starts again with an empty data
        folder.

        With `standby`, the node stores the whole log, and does not vote unless you promote it. A node that replaces a
        standby is always a standby.

        Args:
            peer_address: The host and port at which the other nodes reach the new node.

        Raises:
            OutcomeUnknown: The response was lost. Check `cluster` before you retry.
        """
        body: dict[str, Any] = {"id": node, "peer_address": peer_address, "replaces": replaces}
        if standby:
            body["standby"] = True
        return (await self._post("/v1/cluster/nodes", body, Changed)).index

    async def promote_nodes(self, *nodes: str) -> int:
        """Turn standbys into voters, and return the log index of the change.

        Args:
            *nodes: The names of the standbys. Nodes that already vote are skipped.

        Raises:
            Refused: A standby has not caught up, or the cluster has no leader.
        """
        api_request = ApiRequest("POST", "/v1/cluster/promote", idempotent=True)
        return (await self._exchange(api_request, Changed, {"nodes": nodes})).index

    async def demote_nodes(self, *nodes: str) -> int:
        """Turn voters into standbys, and return the log index of the change. A leader transfers leadership first.

        Args:
            *nodes: The names of the voters. Nodes that are already standbys are skipped.

        Raises:
            Refused: Too few of the remaining voters respond.
        """
        api_request = ApiRequest("POST", "/v1/cluster/demote", idempotent=True)
        return (await self._exchange(api_request, Changed, {"nodes": nodes})).index

    async def remove_node(self, node: str) -> int | None:
        """Remove a node, and return the log index of the change.

        A leader transfers leadership first. Returns None if a response was lost and the first attempt may have
        removed the node.

        Raises:
            NotFound: The node is not a member.
        """
        response = await self._delete(f"/v1/cluster/nodes/{quote(node, safe='')}")
        return None if response is None else decode_response(response, Changed).index

    async def void_entry(self, index: int, *, without: Sequence[str] = ()) -> int:
        """End the halt at the log entry `index` by skipping it and all commands after it. Read `Halt.risk` first.

        The nodes `without` are removed from the cluster. Returns the index of the first entry that is applied again.
        """
        return (await self._post("/v1/cluster/void", {"index": index, "without": list(without)}, Changed)).index

    async def transfer(self, node: str | None = None) -> str:
        """Transfer leadership to `node`, or to the follower with the longest log. Returns the new leader."""
        api_request = ApiRequest("POST", "/v1/cluster/leader", idempotent=node is not None)
        return (await self._exchange(api_request, Led, {"node": node})).leader

    async def start_verification(self) -> int:
        """Start a verification of the data of all nodes, and return its log index.

        It has ended when the `verification` of `cluster()` has at least this index.
        """
        return (
            await self._exchange(ApiRequest("POST", "/v1/cluster/verify", idempotent=True), VerificationStarted)
        ).index

    async def accept_clocks(self) -> float:
        """Let cluster time follow clocks that have jumped ahead by more than a week. Return how many seconds it moved.

        This cannot be undone. Every delay, retention period and token that ends within the difference ends at once.
        """
        api_request = ApiRequest("POST", "/v1/cluster/accept-clocks", idempotent=True)
        return (await self._exchange(api_request, ClocksAccepted)).moved_seconds

    async def quarantines(self) -> list[Quarantine]:
        """Return the queues, topics, batches and schedules that a defect of raftq has stopped, the oldest first."""
        return (await self._get("/v1/quarantines", Quarantines)).quarantines

    async def lift_quarantine(self, name: str, *, kind: str = "queue") -> Quarantine:
        """Lift a quarantine, so that the quarantined object runs again. This needs a cluster token.

        Messages in the `holding_queue` of the result stay there until they are moved.

        Args:
            name: The name of the quarantined object.
            kind: "queue", "topic", "batch", "schedule" or "task".

        Raises:
            NotFound: There is no such quarantine.
        """
        path = f"/v1/quarantines/{quote(kind, safe='')}/{quote(name, safe='')}"
        return await self._exchange(ApiRequest("DELETE", path, idempotent=True), Quarantine)

    async def backup(self, target: str | Path | BinaryIO, *, silent_seconds: float = 600.0) -> BackedUp:
        """Save a backup of everything that one node has applied, from the first of the client's `urls` that can
        make one. A node that has a leader is preferred.

        Args:
            target: A path either gets the complete backup or stays unchanged. After an error, a file object may
                contain a partial backup. If the new backup may not continue the history of the file at the path, that
                file is kept with the suffix `.kept-N`, and a warning is logged.
            silent_seconds: How long the node may send nothing. The whole backup can take any time.

        Raises:
            OSError: The target cannot be written.
        """
        from raftq.client.connection.download import download
        from raftq.client.operations.backups import PREFER_STREAM, save_backup  # imported lazily: few programs need it

        fetch = partial(download, self._caller, "/v1/cluster/snapshot", PREFER_STREAM, silent_seconds)
        return await save_backup(Path(target) if isinstance(target, str) else target, fetch)
