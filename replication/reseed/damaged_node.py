"""Asks the cluster to re-seed a node whose data folder is damaged. The node runs no replica meanwhile.

The node dials its peers with a handshake that has the request and no folder uuid. So no node admits it, and each
refusal brings a decision. The connections are authenticated like all others.
"""

import asyncio
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Final

from raftq.replication.clock_and_io_providers import REAL, Dependencies
from raftq.replication.network import addresses
from raftq.replication.network.wire import PROTOCOL, Hello, Refusal, ReseedDecision, ReseedRequest
from raftq.replication.raft.journal import FIRST_INDEX
from raftq.replication.replica import ReplicaError
from raftq.replication.replica_config import ReplicaConfig

#: A peer's response counts for this long. Peers are asked every few seconds.
_CURRENT_SECONDS: Final = 6.0
#: An unchanged reason to wait is reported again after this long.
_REPEAT_SECONDS: Final = 60.0
#: Maximum number of peers that are asked.
_PEERS_MAX: Final = 32


class ReseedRefused(ReplicaError):
    """The leader will never re-seed this node, because its data folder is not that of a member."""


class DamagedNode:
    def __init__(
        self,
        config: ReplicaConfig,
        known_addresses: Mapping[str, str],
        request: Callable[[], ReseedRequest],
        on_waiting: Callable[[str], None],
        dependencies: Dependencies = REAL,
    ) -> None:
        """`known_addresses` has the members as the node last knew them. `config.node_uuid` is not used.

        `request` is called for each handshake, so that it can report the present free space. `on_waiting` is called
        with the reason why the node must wait, when that changes and once a minute.
        """
        self._config = config
        self._request = request
        self._on_waiting = on_waiting
        self._monotonic = dependencies.monotonic
        self._addresses = {**config.members, **known_addresses}
        self._addresses.pop(config.node_id, None)
        #: Peer -> when it last responded, and its decision. None if its release knows no re-seeding.
        self._responses: dict[str, tuple[float, ReseedDecision | None]] = {}
        self._final: ReseedDecision | None = None
        self._responded = asyncio.Event()
        self._peers = dependencies.peers(
            self._hello,
            config.peer_listen,
            on_message=lambda _node, _message: None,
            on_connected=lambda _node, _hello: None,
            on_disconnected=lambda _node: None,
            on_bytes=lambda _node: None,
            on_refused=self._on_refused,
            admit=self._refuse,
            fallback_addresses=config.members,
            security=config.peer_security,
        )

    async def wait_for_approval(self) -> None:
        """Return once the cluster has excluded the damaged folder, and waits for this node with an empty one.

        Raises ReseedRefused, and OSError if the peer address is in use.
        """
        self._peers.set_members(self._addresses)
        try:
            await self._peers.start()
            decision = await self._final_decision()
        finally:
            await self._peers.close()
        if decision.state == "refused":
            raise ReseedRefused(decision.reason)

    async def _final_decision(self) -> ReseedDecision:
        started_at = reported_at = self._monotonic()
        reported = ""
        while self._final is None:
            with suppress(TimeoutError):
                async with asyncio.timeout(1.0):
                    await self._responded.wait()
            self._responded.clear()
            now = self._monotonic()
            reason = self._leaders_reason() or (self._why_no_decision() if now - started_at > _CURRENT_SECONDS else "")
            if self._final is None and reason and (reason != reported or now - reported_at >= _REPEAT_SECONDS):
                reported = reason
                reported_at = now
                self._on_waiting(reason)
        return self._final

    def _current_responses(self) -> dict[str, ReseedDecision | None]:
        since = self._monotonic() - _CURRENT_SECONDS
        return {node: decision for node, (at, decision) in sorted(self._responses.items()) if at >= since}

    def _leaders_reason(self) -> str:
        decisions = filter(None, self._current_responses().values())
        return next((decision.reason for decision in decisions if decision.state == "waiting"), "")

    def _why_no_decision(self) -> str:
        if undecided := [node for node, decision in self._current_responses().items() if decision is None]:
            return f"no leader responds, and there is no decision from {', '.join(undecided)}"
        return "no leader responds. A majority of the nodes must run on intact data"

    def _hello(self) -> Hello:
        config = self._config
        return Hello(
            protocol=PROTOCOL,
            cluster_id=config.cluster_id,
            node_id=config.node_id,
            node_uuid="",
            boot=0,
            api_url=config.api_url,
            peer_address=config.peer_address,
            version=config.version,
            machine_version=config.machine_version,
            # This node has had entries, so peers with empty folders must not start a new cluster.
            last_index=FIRST_INDEX + 1,
            term=0,
            member=False,
            reseed=self._request(),
        )

    def _on_refused(self, node: str, refusal: Refusal) -> None:
        decision = refusal.reseed
        self._responses[node] = self._monotonic(), decision
        if decision is not None and decision.state in ("approved", "refused"):
            self._final = self._final or decision
        self._responded.set()

    def _refuse(self, hello: Hello) -> Refusal:
        """Refuse a peer, but ask it too: the leader may be a member that this node does not know, or may have moved."""
        node = hello.node_id
        is_news = self._addresses.get(node) != hello.peer_address and node not in self._current_responses()
        if is_news and hello.member and addresses.is_dialable(hello.peer_address) and len(self._addresses) < _PEERS_MAX:
            self._addresses[node] = hello.peer_address
            asyncio.get_running_loop().call_soon(self._peers.set_members, self._addresses)
        decision = ReseedDecision("not-leader")
        return Refusal(f"the data of {self._config.node_id} is damaged, and it waits to be re-seeded", reseed=decision)
