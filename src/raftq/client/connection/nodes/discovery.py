"""Finds the nodes of the cluster and its leader, and records what each request shows about them.

`node_choice.py` chooses the node for a request from these records.

One seed URL is enough to start. Several seeds are first queried all at once, so that a silent one delays nothing. Each
response from `/v1/cluster` that names a leader replaces the list of nodes, so all nodes of a cluster can be replaced
over time. The seeds are kept as a last resort. All of this state is only a hint: a node that is not the leader says so,
and the client tries another.

Nodes advertise each other by their `api_url`. If the client cannot reach the leader at that URL, for example because
Docker publishes other ports or a route has failed, it asks another node to forward its requests. After a
timeout, it bypasses the leader for a while even if probes reach it: a route may drop only large packets.

All of this describes one cluster. `cluster_identity.py` keeps others out, and decides when one takes its place.

The token is sent only to the seeds, and to nodes that `/v1/cluster` of such a node lists. Redirects to other URLs are
not followed. If a seed has an https URL, nodes with http URLs are contacted only if they are seeds.

A client with neither a URL nor a token starts at the first node of `raftq up`. If that node refuses connections, the
client tries the ports of the other two nodes.
"""

import asyncio
import math
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress

from raftq.client.connection.nodes import node_choice
from raftq.client.connection.nodes.cluster_identity import ClusterIdentity
from raftq.client.connection.nodes.node_choice import LeaderTimeout, NodeRecord, NodeTable
from raftq.client.log import Log, RateLimitedLog
from raftq.client.models import Cluster
from raftq.common.urls import DEFAULT_URL, FALLBACK_URLS, DefaultUrl, node_url

#: Requests `/v1/cluster` from the node at a URL. Returns None if the node does not respond.
Probe = Callable[[str], Awaitable[Cluster | None]]
#: Interval between updates of the node list while no request fails.
_REFRESH_SECONDS = 30.0
#: Once a node has responded to a new client, the client waits at most this long for the leader.
_START_SECONDS = 0.25
#: How long the leader is bypassed after one timeout, which is enough for the retry, and after a repeated timeout.
_FIRST_BYPASS_SECONDS = 3.0
_BYPASS_SECONDS = 30.0
#: A timeout counts as repeated if the previous timeout is at most this old.
_REPEATED_TIMEOUT_SECONDS = 120.0
#: Responses that name no leader extend the list of nodes only to this length.
_MEMBERS_MAX = 64

_log = RateLimitedLog(Log("raftq.client"))


class Discovery:
    def __init__(self, seeds: Sequence[str], probe: Probe, *, has_token: bool = False) -> None:
        self._may_fall_back = not has_token and any(isinstance(seed, DefaultUrl) for seed in seeds)
        self._has_token = has_token
        self._secure = any(seed.startswith("https:") for seed in seeds)
        self._probe = probe
        self._is_start_running = False
        self._begin(ClusterIdentity(), [str(seed) for seed in seeds])

    def _begin(self, cluster: ClusterIdentity, seeds: list[str]) -> None:
        self.cluster = cluster
        self._table = NodeTable(seeds)
        self._turn = 0
        #: The Raft term of the newest leader that `/v1/cluster` has named.
        self.term = 0
        #: URLs that may lead to any node: one that several members advertise, or an only seed that none advertises.
        self.proxies = set(seeds) if len(seeds) == 1 else set()
        #: Whether the last response from `/v1/cluster` had a URL for every member.
        self._is_list_complete = False
        #: URL of the leader to which a request failed most recently. Followers keep naming it as the leader until they
        #: notice the failure, so such reports are ignored.
        self._failed_leader: str | None = None
        #: URL of a leader that this client cannot reach, but to which another node has forwarded one of its requests.
        self._forwarded_to: str | None = None
        #: Event loop time at which the next update of the node list is due.
        self._refresh_at = 0.0

    def change_cluster(self, cluster: ClusterIdentity, url: str, view: Cluster | None) -> None:
        """Forget all nodes, and start again with the cluster that has responded at the seed `url`."""
        self._begin(cluster, self.seeds)
        self._record(url).responder = "node"
        if view is not None:
            self._update_nodes(view)

    @property
    def seeds(self) -> list[str]:
        return self._table.seeds

    @property
    def leader(self) -> str | None:
        return self._table.leader

    @property
    def direct_leader(self) -> str | None:
        """The leader, unless it is bypassed. Any thread may read this."""
        leader = self._table.leader
        return None if leader == self._table.bypassed else leader

    def nodes(self) -> list[str]:
        return self._table.urls()

    def _record(self, url: str) -> NodeRecord:
        """Return the record for a change."""
        records = self._table.records
        return records.get(url) or records.setdefault(url, NodeRecord())

    def _adopt_leader(self, url: str) -> None:
        self._table.leader = url
        self._failed_leader = None

    @property
    def is_starting(self) -> bool:
        """Whether the next request must wait for `start`."""
        if self._is_start_running:
            return True
        for record in self._table.records.values():
            if record.responder is not None:
                return False
        return len(self.nodes()) > 1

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
                    responders = {record.responder for record in self._table.records.values()}
                    if "node" in responders or ("another server" in responders and now() >= halfway):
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
        table = self._table
        now = asyncio.get_running_loop().time()
        if now >= table.timeout.bypass_until:
            table.bypassed = None
        url, self._turn = node_choice.choose(table, self._turn, now, spread=spread)
        return url

    async def next_node(self) -> str:
        """Return the URL of the next node in round robin order, for a request that any node can serve."""
        if not self._table.members:
            await self.refresh()
        url, self._turn = node_choice.next_in_turn(self._table, self._turn, asyncio.get_running_loop().time())
        return url

    @property
    def needs_forwarding(self) -> bool:
        return node_choice.needs_forwarding(self._table)

    @property
    def is_cut_off(self) -> bool:
        """Whether the client knows no leader, and can reach none of its seeds."""
        return self.leader is None and all(self._table.records[seed].is_unreachable for seed in self.seeds)

    def adopt_nodes(self, other: Discovery) -> None:
        """Take over the nodes that another client of the cluster has discovered. Any thread may call this."""
        if other.cluster.members:
            self.cluster = other.cluster
        self._table.members = list(other._table.members) or self._table.members

    @property
    def lacks_other_nodes(self) -> bool:
        """Whether the client knows only one node, although the cluster may have more."""
        return not self._is_list_complete and len(self._table.members) <= 1 and len(self.seeds) == 1

    def replace_seed(self, seed: str, replacement: str) -> None:
        """Replace a seed URL whose path turned out to be wrong."""
        self._table.seeds = list(dict.fromkeys(replacement if url == seed else url for url in self.seeds))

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
        table = self._table

        def rank(url: str) -> tuple[bool, bool, bool]:
            record = table.records[url]
            return url != table.leader, record.is_unreachable, record.responder is None

        return sorted(table.urls(), key=rank)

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
        if self._table.records[leader].is_unreachable:
            self._table.leader = None
        else:
            self._adopt_leader(leader)
        return True

    def record_response(self, url: str, leader: str | None, *, leads: bool) -> None:
        """Record that the node at `url` has responded.

        leader: URL of the leader, if the node forwarded the request.
        leads: the request needed the leader, so this node is the leader unless it forwarded the request.
        """
        record = self._record(url)
        record.responder = "node"
        if leader is None:
            if leads and (self.needs_forwarding or url == self._failed_leader):
                self._adopt_leader(url)
        elif self._table.records[leader].is_unreachable:
            if self._forwarded_to != leader:
                self._forwarded_to = leader
                self._refresh_at = 0.0
        elif leader in self.nodes():
            self._adopt_leader(leader)
        elif self._is_allowed(leader):
            self._refresh_at = 0.0
        if record.is_unreachable:
            record.is_unreachable = False
            self._forwarded_to = None

    def record_foreign_response(self, url: str) -> None:
        """Record that another server than a node has responded at `url`.

        That counts only while no node has served `/v1/cluster`: proxies may refuse that route, and pass the others.
        """
        if not self._table.members:
            self.record_response(url, None, leads=False)
            self._record(url).responder = "another server"

    async def is_replaced(self, url: str, probe: Probe, seconds: float) -> bool:
        """Return whether `url` does not serve `/v1/cluster`, while another address does so within `seconds`."""
        others = [node for node in self.nodes() if node != url]
        with suppress(TimeoutError):
            async with asyncio.timeout(None if seconds == math.inf else seconds):
                if others and await probe(url) is None:
                    return await _query_until(lambda _: True, others, probe)
        return False

    def has_responded(self, url: str) -> bool:
        return self._table.records[url].responder is not None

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
        for url in sorted(self._unreachable_urls()):
            if await self._probe(url) is not None:
                self._record(url).is_unreachable = False
            elif url == self._forwarded_to and self.leader is None:
                _log.warning(
                    f"cannot reach the leader at its api_url {url}: another node forwards the requests, which is "
                    "slower. Check the network, and set the api_url of each node to a URL that clients can reach"
                )
        probed_url = self.choose()
        is_first_update = not self._table.members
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
            idle_seeds = set(self.seeds) - working - self._unreachable_urls() - {probed_url}
            await asyncio.gather(*map(self._probe, sorted(idle_seeds)))

    def _unreachable_urls(self) -> set[str]:
        return {url for url, record in self._table.records.items() if record.is_unreachable}

    def record_failure(self, url: str, *, connected: bool = True) -> None:
        """Avoid the node for a while. If it was not `connected`, avoid it until it responds to a probe."""
        record = self._record(url)
        record.failed_at = asyncio.get_running_loop().time()
        if not connected:
            record.is_unreachable = True
        if self.leader == url:
            self._table.leader = None
            self._failed_leader = url

    def record_timeout(self, url: str, began_at: float) -> None:
        """Record that an attempt has met silence until its timeout. Concurrent attempts count as one."""
        last = self._table.timeout
        if url != self.leader or (url == last.url and began_at < last.at):
            return

        now = asyncio.get_running_loop().time()
        is_repeated = url == last.url and now - last.at < _REPEATED_TIMEOUT_SECONDS
        bypass_seconds = _BYPASS_SECONDS if is_repeated else _FIRST_BYPASS_SECONDS
        self._table.timeout = LeaderTimeout(url, now, now + bypass_seconds)
        self._table.bypassed = url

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
        if leader is None or leader == self._failed_leader or self._table.records[leader].is_unreachable:
            return False
        self._adopt_leader(leader)
        return True

    def _update_nodes(self, cluster: Cluster) -> dict[str, str]:
        """Update the node list. Return node id -> URL for all members that the client may contact."""
        # Skip members without a URL: a node that has just started does not know the URLs of its peers yet.
        advertised = {node.id: node_url(node.api_url) for node in cluster.nodes if node.api_url}
        urls = {node: url for node, url in advertised.items() if self._is_allowed(url)}
        has_leader = cluster.leader is not None
        self._table.members = _next_members(self._table.members, list(urls.values()), has_leader=has_leader)
        self._forget_outdated_records()

        counts = Counter(urls.values())
        self.proxies = {url for url, count in counts.items() if count > 1}
        if len(self.seeds) == 1 and len(cluster.nodes) > 1:
            self.proxies |= set(self.seeds) - counts.keys()
        self._is_list_complete = len(advertised) == len(cluster.nodes)
        if has_leader:
            self.term = max(self.term, cluster.term)
        return urls

    def _forget_outdated_records(self) -> None:
        """A node has listed the members. So forget other servers, and the failures of URLs that are not listed."""
        listed = self.nodes()
        for url, record in list(self._table.records.items()):
            if record.responder == "another server":
                record.responder = None
            if url in listed:
                continue

            if record.responder is None:
                del self._table.records[url]
            else:
                self._table.records[url] = NodeRecord(record.responder)

    def _is_allowed(self, url: str) -> bool:
        return url in self.seeds or url.startswith("https:") or not self._secure


def _next_members(known: list[str], listed: list[str], *, has_leader: bool) -> list[str]:
    """A node without a leader may have just started, or may have been removed. So its list only adds to the known."""
    if has_leader:
        return listed or known

    added = [url for url in dict.fromkeys(listed) if url not in known]
    room = max(_MEMBERS_MAX - len(known), 0)
    return [*known, *added[:room]]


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
