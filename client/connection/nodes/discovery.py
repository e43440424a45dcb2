"""Node discovery and load balancing: chooses the node for the client's next request.

Requests go to the leader if it is known, and otherwise to the known nodes round robin. Many concurrent requests are
spread over all nodes.

One seed URL is enough to start. Several seeds are first queried all at once, so that a silent one delays nothing. Each
response from `/v1/cluster` replaces the list of nodes, so all nodes of a cluster can be replaced over time. The seeds
are kept as a last resort. All of this state is only a hint: a node that is not the leader says so, and the client tries
another.

Nodes advertise each other by their `api_url`. If the client cannot reach the leader at that URL, for example because
Docker publishes other ports or a route has failed, it asks another node to forward its requests. After a
timeout, it bypasses the leader for a while even if probes reach it: a route may drop only large packets.

All of this describes one cluster. `cluster_identity.py` keeps others out, and decides when one takes its place.

The token is sent only to the seeds, and to nodes that `/v1/cluster` of such a node lists. Redirects to other URLs are
not followed. If a seed has an https URL, nodes with http URLs are contacted only if they are seeds.

A client with neither a URL nor a token starts at the first node of `raftq up`. If that node refuses connections, the
client tries the ports of the other two nodes.
"""

from __future__ import annotations

import asyncio
import math
from collections import Counter
from collections.abc import Awaitable, Callable, Container, Sequence
from contextlib import suppress

from raftq.client.connection.nodes.cluster_identity import ClusterIdentity
from raftq.client.log import Log, RateLimitedLog
from raftq.client.models import Cluster
from raftq.common.urls import DEFAULT_URL, FALLBACK_URLS, DefaultUrl, node_url

#: Requests `/v1/cluster` from the node at a URL. Returns None if the node does not respond.
Probe = Callable[[str], Awaitable[Cluster | None]]
#: When many concurrent requests are spread over the nodes of a cluster of at least this size, the leader is left out.
#: It is busy enough with the commands that followers forward. `make bench NAME=nodes` measures this threshold.
MANY_NODES = 5
#: Interval between updates of the node list while no request fails.
_REFRESH_SECONDS = 30.0
#: How long the round robin skips a node after a request to it has failed.
_AVOID_SECONDS = 10.0
#: Once a node has responded to a new client, the client waits at most this long for the leader.
_START_SECONDS = 0.25
#: How long the leader is bypassed after one timeout, which is enough for the retry, and after a repeated timeout.
_FIRST_BYPASS_SECONDS = 3.0
_BYPASS_SECONDS = 30.0
#: A timeout counts as repeated if the previous timeout is at most this old.
_REPEATED_TIMEOUT_SECONDS = 120.0

_log = RateLimitedLog(Log("raftq.client"))


class Discovery:
    def __init__(self, seeds: Sequence[str], probe: Probe, *, has_token: bool = False) -> None:
        self.seeds = [str(seed) for seed in seeds]
        self._may_fall_back = not has_token and any(isinstance(seed, DefaultUrl) for seed in seeds)
        self._has_token = has_token
        self._secure = any(seed.startswith("https:") for seed in self.seeds)
        self._probe = probe
        self._is_start_running = False
        self._begin(ClusterIdentity())

    def _begin(self, cluster: ClusterIdentity) -> None:
        self.cluster = cluster
        self.leader: str | None = None
        #: The Raft term of the newest leader that `/v1/cluster` has named.
        self.term = 0
        self._known: list[str] = []
        #: URLs that may lead to any node: one that several members advertise, or an only seed that none advertises.
        self.proxies = set(self.seeds) if len(self.seeds) == 1 else set()
        #: Whether the last response from `/v1/cluster` had a URL for every member.
        self._is_list_complete = False
        #: Whether spreading requests over followers pays off. Followers of raftq 0.1 only proxy requests, which adds to
        #: the leader's load.
        self._can_spread = True
        self._round_robin_index = 0
        #: Nodes that have responded at least once, and nodes that have not responded since a connection failed.
        self._reached: set[str] = set()
        self._unreachable: set[str] = set()
        #: The reached URLs at which only another server has responded. See `record_foreign_response`.
        self._foreign: set[str] = set()
        #: URL of the leader at which an attempt has last timed out, and the event loop time of that timeout.
        self._timed_out_leader: str | None = None
        self._timed_out_at = -math.inf
        #: URL of a leader that gets no requests as long as another node can forward them.
        self.bypassed: str | None = None
        self._bypassed_until = -math.inf
        #: URL of the leader to which a request failed most recently. Followers keep naming it as the leader until they
        #: notice the failure, so such reports are ignored.
        self._failed_leader: str | None = None
        #: URL of a leader that this client cannot reach, but to which another node has forwarded one of its requests.
        self._forwarded_to: str | None = None
        #: Node URL -> event loop time of its last failure.
        self._failed_at: dict[str, float] = {}
        #: Event loop time at which the next update of the node list is due.
        self._refresh_at = 0.0

    def change_cluster(self, cluster: ClusterIdentity, url: str, view: Cluster | None) -> None:
        """Forget all nodes, and start again with the cluster that has responded at the seed `url`."""
        self._begin(cluster)
        self._reached.add(url)
        if view is not None:
            self._update_nodes(view)

    @property
    def is_starting(self) -> bool:
        """Whether the next request must wait for `start`."""
        return self._is_start_running or (not self._reached and len(self.nodes()) > 1)

    async def start(self, probe: Probe, seconds: float) -> None:
        """Query all nodes at once, so that `choose` returns a node that responds. Raises TimeoutError after `seconds`.

        That node is the leader if it responds in time. Otherwise another node forwards the requests until it does.
        Concurrent callers of `probe` must share a request.
        """
        now = asyncio.get_running_loop().time
        halfway = now() + seconds / 2
        self._is_start_running = True
        # `refresh` leaves its probes at the first useful response. These keep the leader's probe open to later callers.
        probes: dict[str, asyncio.Future[Cluster | None]] = {}
        lookup = asyncio.ensure_future(self._reach_leader(probe))
        try:
            async with asyncio.timeout(None if seconds == math.inf else seconds):
                while not lookup.done():
                    # Repeat failed probes: a node that has refused may be back while the lookup awaits a silent one.
                    for node in self.nodes():
                        if node not in probes or probes[node].done():
                            probes[node] = asyncio.ensure_future(probe(node))

                    await asyncio.wait([lookup], timeout=min(_START_SECONDS, seconds / 4))
                    if self._reached - self._foreign or (self._foreign and now() >= halfway):
                        break
        finally:
            self._is_start_running = False
            lookup.cancel()
            for pending in probes.values():
                pending.cancel()
            if self.leader is not None and not self.has_responded(self.leader):
                self.record_failure(self.leader, connected=False)

        if self.leader is not None:
            self._refresh_at = asyncio.get_running_loop().time() + _REFRESH_SECONDS

    async def _reach_leader(self, probe: Probe) -> None:
        await self.refresh(probe)
        if self.leader is not None and not self.has_responded(self.leader):
            await probe(self.leader)

    def choose(self, *, spread: bool = False) -> str:
        """Return the URL of the node for the next request.

        With `spread`, balance over the nodes instead of preferring the leader.
        """
        if self.bypassed is not None and asyncio.get_running_loop().time() >= self._bypassed_until:
            self.bypassed = None
        if forwarders := self._forwarders():
            return self._next(forwarders)

        # The leader's advertised URL is unreachable, and those of other nodes may be too. So prefer nodes that have
        # already responded.
        if self.needs_forwarding:
            return self._next_reached()
        if spread and self._known and self._can_spread:
            candidates = [url for url in self._known if url not in self._unreachable]
            if len(candidates) >= MANY_NODES:
                candidates = [url for url in candidates if url != self.leader]
            return self._next(candidates)
        return self.leader or self._next_reached()

    def _next_reached(self) -> str:
        return self._next(self._reached - self._foreign or self._reached)

    def _forwarders(self) -> list[str]:
        """Return the nodes that take the requests for a bypassed leader: those that have not failed since."""
        if self.bypassed is None or self.leader not in (None, self.bypassed):
            return []
        usable = self._reached.intersection(self.nodes()) - self._unreachable - {self.bypassed}
        return [url for url in usable if self._failed_at.get(url, -math.inf) < self._timed_out_at]

    @property
    def needs_forwarding(self) -> bool:
        """Whether the leader may be unreachable for this client, so that nodes must forward requests instead of
        redirecting them.
        """
        return (self.leader is None and bool(self._unreachable)) or bool(self._forwarders())

    @property
    def is_cut_off(self) -> bool:
        """Whether the client knows no leader, and can reach none of its seeds."""
        return self.leader is None and self._unreachable.issuperset(self.seeds)

    async def next_node(self) -> str:
        """Return the URL of the next node in round robin order, for a request that any node can serve."""
        if not self._known:
            await self.refresh()
        return self._next()

    def _next(self, preferred: Container[str] = ()) -> str:
        """Return the next node in round robin order, trying `preferred` nodes first and skipping nodes that failed
        recently.
        """
        nodes = [url for url in self.nodes() if url not in self._unreachable] or self.nodes()
        first = [url for url in nodes if url in preferred] or nodes
        self._round_robin_index = (self._round_robin_index + 1) % len(first)
        rotation = [
            *first[self._round_robin_index :],
            *first[: self._round_robin_index],
            *(url for url in nodes if url not in first),
        ]
        limit = asyncio.get_running_loop().time() - _AVOID_SECONDS
        return next((url for url in rotation if self._failed_at.get(url, limit) <= limit), rotation[0])

    def adopt_nodes(self, other: Discovery) -> None:
        """Take over the nodes that another client of the cluster has discovered. Any thread may call this."""
        if other.cluster.members:
            self.cluster = other.cluster
        self._known = list(other._known) or self._known

    def nodes(self) -> list[str]:
        return list(dict.fromkeys([*self._known, *self.seeds]))

    @property
    def lacks_other_nodes(self) -> bool:
        """Whether the client knows only one node, although the cluster may have more."""
        return not self._is_list_complete and len(self._known) <= 1 and len(self.seeds) == 1

    def replace_seed(self, seed: str, replacement: str) -> None:
        """Replace a seed URL whose path turned out to be wrong."""
        self.seeds = list(dict.fromkeys(replacement if url == seed else url for url in self.seeds))

    async def fall_back(self, refusing_url: str) -> None:
        """Called when a node refuses a connection. If it is the default node and the client knows no other, add a seed
        from the same local cluster. Any other cluster that happens to use the next ports is ignored.
        """
        if not self._may_fall_back or self.nodes() != [refusing_url]:
            return
        for url in FALLBACK_URLS:
            cluster = await self._probe(url)
            if cluster is not None and any(node.api_url == DEFAULT_URL for node in cluster.nodes):
                if url not in self.seeds:  # concurrent requests fall back too
                    self.seeds.append(url)
                self._update_nodes(cluster)
                return

    def best_first(self) -> list[str]:
        """Return all node URLs: the leader first, then nodes that have responded, and unreachable nodes last."""
        return sorted(
            self.nodes(), key=lambda url: (url != self.leader, url in self._unreachable, url not in self._reached)
        )

    async def follow_redirect(self, location: str) -> bool:
        """Adopt the leader that a redirect names, even if that node failed before.

        Return False if the client must not contact its URL.
        """
        leader = node_url(location)
        if self._has_token and leader not in self.nodes():
            await self.refresh()
            if leader not in self.nodes():
                return False
        if not self._is_allowed(leader):
            return False
        if leader not in self.nodes():
            self._refresh_at = 0.0
        if leader in self._unreachable:
            self.leader = None
        else:
            self.leader = leader
            self._failed_leader = None
        return True

    def record_response(self, url: str, leader: str | None, *, leads: bool) -> None:
        """Record that the node at `url` has responded.

        leader: URL of the leader, if the node forwarded the request.
        leads: the request needed the leader, so this node is the leader unless it forwarded the request.
        """
        self._reached.add(url)
        self._foreign.discard(url)
        if leader is None:
            if leads and (self.needs_forwarding or url == self._failed_leader):
                self.leader = url
                self._failed_leader = None
        elif leader in self._unreachable:
            if self._forwarded_to != leader:
                self._forwarded_to = leader
                self._refresh_at = 0.0
        elif leader in self.nodes():
            self.leader = leader
            self._failed_leader = None
        elif self._is_allowed(leader):
            self._refresh_at = 0.0
        if url in self._unreachable:
            self._unreachable.remove(url)
            self._forwarded_to = None

    def record_foreign_response(self, url: str) -> None:
        """Record that another server than a node has responded at `url`.

        That counts only while no node has served `/v1/cluster`: proxies may refuse that route, and pass the others.
        """
        if not self._known:
            self.record_response(url, None, leads=False)
            self._foreign.add(url)

    async def is_replaced(self, url: str, probe: Probe, seconds: float) -> bool:
        """Return whether `url` does not serve `/v1/cluster`, while another address does so within `seconds`."""
        others = [node for node in self.nodes() if node != url]
        with suppress(TimeoutError):
            async with asyncio.timeout(None if seconds == math.inf else seconds):
                if others and await probe(url) is None:
                    return await _query_until(lambda _: True, others, probe)
        return False

    def has_responded(self, url: str) -> bool:
        return url in self._reached

    @property
    def is_update_due(self) -> bool:
        return self.is_update_due_at(asyncio.get_running_loop().time())

    def is_update_due_at(self, loop_time: float) -> bool:
        return loop_time >= self._refresh_at

    async def update_members(self, seed_probe: Probe | None = None) -> None:
        """Update the node list by querying one node, and probe the unreachable nodes again.

        This runs periodically even if no request fails. Members may be replaced at any time, and when the leader dies,
        the client must still know a live node.

        seed_probe: replaces the usual probe if the query goes to a seed.
        """
        now = asyncio.get_running_loop().time()
        self._refresh_at = now + _REFRESH_SECONDS
        for url in sorted(self._unreachable):
            if await self._probe(url) is not None:
                self._unreachable.discard(url)
            elif url == self._forwarded_to and self.leader is None:
                _log.warning(
                    f"cannot reach the leader at its api_url {url}: another node forwards the requests, which is "
                    "slower. Check the network, and set the api_url of each node to a URL that clients can reach"
                )
        probed_url = self.choose()
        is_first_update = not self._known
        probe = seed_probe if seed_probe is not None and probed_url in self.seeds else self._probe
        cluster = await probe(probed_url)
        if cluster is None:
            self._refresh_at = now + 1.0
        elif self.leader is None or self.leader == probed_url:
            self.update_leader(cluster)
        else:
            self._update_nodes(cluster)

        if cluster is not None and self.cluster.members and not is_first_update:
            # A recovery may have taken over a seed that gets no requests, such as that of a standby.
            working = {node_url(node.api_url) for node in cluster.nodes if node.api_url and node.reachable}
            idle_seeds = set(self.seeds) - working - self._unreachable - {probed_url}
            await asyncio.gather(*map(self._probe, sorted(idle_seeds)))

    def record_failure(self, url: str, *, connected: bool = True) -> None:
        """Avoid the node for a while. If it was not `connected`, avoid it until it responds to a probe."""
        self._failed_at[url] = asyncio.get_running_loop().time()
        if not connected:
            self._unreachable.add(url)
        if self.leader == url:
            self.leader = None
            self._failed_leader = url

    def record_timeout(self, url: str, began_at: float) -> None:
        """Record that an attempt has met silence until its timeout. Concurrent attempts count as one."""
        is_same_leader = url == self._timed_out_leader
        if url != self.leader or (is_same_leader and began_at < self._timed_out_at):
            return

        now = asyncio.get_running_loop().time()
        is_repeated = is_same_leader and now - self._timed_out_at < _REPEATED_TIMEOUT_SECONDS
        self.bypassed = url
        self._bypassed_until = now + (_BYPASS_SECONDS if is_repeated else _FIRST_BYPASS_SECONDS)
        self._timed_out_leader = url
        self._timed_out_at = now

    def update_soon(self) -> None:
        """Have the next operation look up the leader in the background."""
        self._refresh_at = 0.0

    async def refresh(self, probe: Probe | None = None) -> None:
        """Query all known nodes concurrently, until one reports a leader that has not just failed."""
        await _query_until(self.update_leader, self.nodes(), probe or self._probe)

    def update_leader(self, cluster: Cluster) -> bool:
        """Update the node list and the leader from a `/v1/cluster` response.

        Return whether it names a usable leader.
        """
        leader = self._update_nodes(cluster).get(cluster.leader or "")
        if leader is None or leader == self._failed_leader or leader in self._unreachable:
            return False
        self.leader = leader
        self._failed_leader = None
        return True

    def _update_nodes(self, cluster: Cluster) -> dict[str, str]:
        """Update the node list. Return node id -> URL for all members that the client may contact."""
        # Skip members without a URL: a node that has just started does not know the URLs of its peers yet.
        advertised = {node.id: node_url(node.api_url) for node in cluster.nodes if node.api_url}
        urls = {node: url for node, url in advertised.items() if self._is_allowed(url)}
        self._known = list(urls.values()) or self._known
        self._reached -= self._foreign
        self._foreign.clear()
        counts = Counter(urls.values())
        self.proxies = {url for url, count in counts.items() if count > 1}
        if len(self.seeds) == 1 and len(cluster.nodes) > 1:
            self.proxies |= set(self.seeds) - counts.keys()
        self._is_list_complete = len(advertised) == len(cluster.nodes)
        self._can_spread = not any((node.version or "").startswith("0.1.") for node in cluster.nodes)
        self._failed_at = {url: at for url, at in self._failed_at.items() if url in self.nodes()}
        self._unreachable.intersection_update(self.nodes())
        if cluster.leader is not None:
            self.term = max(self.term, cluster.term)
        return urls

    def _is_allowed(self, url: str) -> bool:
        return url in self.seeds or url.startswith("https:") or not self._secure


async def _query_until(accept: Callable[[Cluster], bool], urls: Sequence[str], probe: Probe) -> bool:
    """Query the nodes concurrently until a response is accepted. Return False if none is."""
    probes = [asyncio.ensure_future(probe(url)) for url in urls]
    try:
        for completed in asyncio.as_completed(probes):
            cluster = await completed
            if cluster is not None and accept(cluster):
                return True
        return False
    finally:
        for pending in probes:
            pending.cancel()
