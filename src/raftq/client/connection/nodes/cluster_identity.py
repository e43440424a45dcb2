"""The cluster that a client works with, and when it leaves it: after a recovery, a restore or a fresh `raftq up`.

Nodes name their cluster in the header `Rq-Cluster`: a list of members, see `api/request/cluster_identity.py`. The
client sends the last value back, and a node of another cluster refuses the request.

Such a node is a *stranger*, and its address counts as unreachable. Only a stranger at a seed can succeed
the client's cluster, because the program has chosen that URL. The client follows it:

- at once if it has recovered the client's cluster with `--stop-old-site`;
- as soon as no known address responds as the client's cluster;
- if that cluster has had no leader for LEADERLESS_SECONDS, or for as long as this client has known it.

A stranger at any other address may be a recovered node, or an unrelated cluster behind a tunnel. The client cannot
tell which, so it only names that address while its own cluster is down.
"""

import asyncio
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import contextmanager
from contextvars import Context, ContextVar
from dataclasses import dataclass, field
from typing import NamedTuple, Protocol

from raftq.client.connection.http.transport import Response
from raftq.client.connection.response_outcomes import CLUSTER_HEADER, PROVISIONAL, is_recorded
from raftq.client.errors import NODE_TYPES, Refused
from raftq.client.log import Log
from raftq.client.models import Cluster

#: Only young clusters are likely to issue equal receipts, so the latest leases are enough.
_REMEMBERED_LEASES_MAX = 4096
#: Much longer than an election, during which a rehearsed recovery must not take the clients of production.
LEADERLESS_SECONDS = 30.0
_PAUSE_SECONDS = 1.0
#: Lets the retries of a refused request go first. If one succeeds, no probe is needed.
_FIRST_PAUSE_SECONDS = 0.1
#: A load balancer may have nodes of both clusters, so a stranger's address gets this many probes at once.
_PROBES_PER_ADDRESS = 8
#: Nodes remember former members only for a while, so a cluster may share none with the list of an idle client.
_NO_RESPONSE = (
    "no node of the previous cluster responds. It may be the same cluster if all members were replaced since this "
    "client's last request"
)

_log = Log("raftq.client")


@dataclass(eq=False)
class ClusterIdentity:
    """Stays the same object while members are replaced. A client that changes its cluster gets another one."""

    #: The value of the header. Empty until a node has sent one.
    members: str = ""
    #: The number of clusters that the client has left before this one.
    generation: int = 0
    #: The `cluster_id`, once a probe has shown it.
    name: str | None = None
    has_had_leader: bool = False
    is_left: bool = False
    #: A lease whose receipts the program has got -> the `generation` that gave it. Successors share this object.
    _issuers: OrderedDict[str, int] = field(default_factory=OrderedDict, repr=False)

    def successor(self, members: str) -> ClusterIdentity:
        self.is_left = True
        return ClusterIdentity(members, self.generation + 1, _issuers=self._issuers)

    def record_receipts(self, receipts: Iterable[str]) -> None:
        """Record that this cluster has issued them. Any thread may call this."""
        for lease in set(map(_lease_of, receipts)):
            self._issuers.pop(lease, None)
            self._issuers[lease] = self.generation
            if len(self._issuers) > _REMEMBERED_LEASES_MAX:
                self._issuers.popitem(last=False)

    def issuer_of(self, receipt: object) -> int | None:
        """Return the `generation` that has issued the receipt, if known."""
        return self._issuers.get(_lease_of(receipt)) if isinstance(receipt, str) else None

    def is_former(self, receipt: object) -> bool:
        return self.issuer_of(receipt) not in (None, self.generation)

    def recognize(self, members: str | None, *, is_from_seed: bool = False) -> bool:
        """Return whether a response with this header may be from this cluster. If so, take over its members.

        A provisional identity keeps other clusters out of the addresses that nodes advertise, but binds to no seed.
        """
        if members is None or members == self.members:
            return True

        shares_a_member = not _folders(members).isdisjoint(_folders(self.members))
        if is_recorded(self.members):
            is_same = shares_a_member and is_recorded(members)
        else:
            is_same = shares_a_member or is_from_seed or not self.members

        if is_same:
            self.members = members
        return is_same


def _folders(members: str) -> set[str]:
    return set(members.removeprefix(PROVISIONAL).split("."))


class ClusterLeft(Refused):
    """The request is valid only in a cluster that the client has left. It never reaches the program."""

    @classmethod
    def create(cls) -> ClusterLeft:
        return cls(421, {"type": f"{NODE_TYPES}other-cluster", "detail": "the client has changed to another cluster"})


required_cluster: ContextVar[ClusterIdentity | None] = ContextVar("required_cluster", default=None)


@contextmanager
def only_in(cluster: ClusterIdentity | None) -> Iterator[None]:
    """Send the block's requests to no other cluster. They raise ClusterLeft instead, or OutcomeUnknown if in doubt."""
    token = required_cluster.set(cluster)
    try:
        yield
    finally:
        required_cluster.reset(token)


class FormerReceipts(Exception):
    """A request was not applied, because some of its receipts are from a cluster that the client has left."""


@contextmanager
def only_at_issuer(cluster: ClusterIdentity, receipts: Iterable[object]) -> Iterator[None]:
    """Like `only_in`, for receipts that the program passes. Raises FormerReceipts.

    `cluster` is the current one. Receipts of other clients go to any cluster, since their origin is unknown.
    """
    is_bound = required_cluster.get() is not None
    issuers = set() if is_bound else set(map(cluster.issuer_of, receipts)) - {None}
    if not issuers:
        yield
        return
    if issuers != {cluster.generation}:
        raise FormerReceipts

    try:
        with only_in(cluster):
            yield
    except ClusterLeft as error:
        raise FormerReceipts from error


def _lease_of(receipt: str) -> str:
    return receipt.rpartition(".")[0]


class _Discovery(Protocol):
    """What `Succession` needs of `Discovery`."""

    cluster: ClusterIdentity

    @property
    def seeds(self) -> list[str]: ...

    @property
    def is_cut_off(self) -> bool: ...

    def nodes(self) -> list[str]: ...

    def record_failure(self, url: str, *, connected: bool = True) -> None: ...

    def change_cluster(self, cluster: ClusterIdentity, url: str, view: Cluster | None) -> None: ...


class _Stranger(NamedTuple):
    url: str
    members: str
    #: None if the node has refused a request. It may have other tokens, or a proxy may block `/v1/cluster`.
    view: Cluster | None


class Succession:
    """probe: requests `/v1/cluster`, and reports the response to `recognize` and `record_view`.
    on_follow: called right after the client has changed to another cluster.
    """

    def __init__(
        self, discovery: _Discovery, probe: Callable[[str], Awaitable[object]], on_follow: Callable[[], None]
    ) -> None:
        self._discovery = discovery
        self._probe = probe
        self._on_follow = on_follow
        self._candidate: _Stranger | None = None
        #: The last address that is no seed, and has led to another cluster. None once the client's own works again.
        self._refused_url: str | None = None
        self._has_advised = False
        self._task: asyncio.Task[None] | None = None
        #: Whether a node of the client's cluster has responded in this round of probes.
        self._has_responded = False
        self._has_warned = False
        #: The event loop time of the first round without a leader. None once the cluster has had one again.
        self._leaderless_since: float | None = None

    def reset(self) -> None:
        """Forget the task of a previous event loop."""
        self._task = None

    async def close(self) -> None:
        if self._task is not None and self._task.cancel():
            await asyncio.wait([self._task])

    async def wait(self, seconds: float) -> None:
        """Wait for a pending decision."""
        if self._task is not None:
            await asyncio.wait([self._task], timeout=seconds)

    def recognize(self, url: str, response: Response, view: Cluster | None = None) -> bool:
        """Return False if the response is a stranger's. `view` is its body, if it describes a cluster."""
        members = response.headers.get(CLUSTER_HEADER)
        is_from_seed = url in self._discovery.seeds
        if self._discovery.cluster.recognize(members, is_from_seed=is_from_seed):
            if url == self._refused_url:
                self._refused_url = None
            return True

        assert members is not None
        self._discovery.record_failure(url, connected=False)
        if not is_from_seed:
            if is_recorded(members):
                self._refuse(url)
            return False

        stranger = _Stranger(url, members, view)
        may_serve = response.status < 500 if view is None else _has_leader(view)
        if may_serve and is_recorded(members):
            self._consider(stranger)
        elif self._candidate is not None and self._candidate.url == url:
            self._candidate = None
        return self._discovery.cluster.members == members

    def _refuse(self, url: str) -> None:
        self._refused_url = url
        if self._discovery.is_cut_off and not self._has_advised:
            self._has_advised = True
            _log.warning("the cluster does not respond at the URLs of this client%s", self.advice())

    def advice(self) -> str:
        """Return the end of a message that says that the client's cluster does not respond. It may be empty."""
        if self._refused_url is None:
            return ""
        return (
            f". Another cluster responds at {self._refused_url}, which a node has advertised: if that is the result "
            f"of a recovery, restart this program with the URL {self._refused_url}"
        )

    def record_view(self, view: Cluster) -> None:
        """Record a response of the client's cluster to a probe."""
        self._discovery.cluster.name = view.cluster_id
        self._has_responded |= not _is_stopped(view)
        if _has_leader(view):
            self.record_leader()

    def record_leader(self) -> None:
        """Record that the client's cluster works."""
        if self._candidate is not None and not self._has_warned:
            self._has_warned = True
            _log.warning(
                "%s also reaches a cluster that this client does not use. A new client can get either, and this one "
                "changes to it if its own goes down: remove that cluster from the URLs",
                self._candidate.url,
            )

        self._discovery.cluster.has_had_leader = True
        self._leaderless_since = None
        self._candidate = None
        self._refused_url = None
        self._has_advised = False

    def _consider(self, stranger: _Stranger) -> None:
        name = self._discovery.cluster.name
        recoveries = () if stranger.view is None else stranger.view.recoveries
        if any(each.stops_old_site and each.old_cluster_id == name for each in recoveries):
            self._follow(stranger, "a recovery has replaced the previous cluster")
            return

        self._candidate = stranger
        if self._task is None or self._task.done():
            self._task = asyncio.create_task(self._decide(), context=Context())

    async def _decide(self) -> None:
        """Probe in rounds, until the client's cluster shows a leader, or the client has left it."""
        now = asyncio.get_running_loop().time
        await asyncio.sleep(_FIRST_PAUSE_SECONDS)
        while self._candidate is not None:
            self._has_responded = False
            await self._probe_while_undecided(self._discovery.nodes())
            if self._candidate is not None:
                await self._probe_while_undecided([self._candidate.url] * _PROBES_PER_ADDRESS)
            if self._candidate is None:
                return

            if self._leaderless_since is None:
                self._leaderless_since = now()
            is_overdue = now() - self._leaderless_since >= LEADERLESS_SECONDS
            if not self._has_responded:
                self._follow(self._candidate, _NO_RESPONSE)
            elif is_overdue or not self._discovery.cluster.has_had_leader:
                self._follow(self._candidate, "the previous cluster has no leader")
            else:
                await asyncio.sleep(_PAUSE_SECONDS)

    async def _probe_while_undecided(self, urls: list[str]) -> None:
        pending = {asyncio.ensure_future(self._probe(url)) for url in urls}
        try:
            while pending and self._candidate is not None:
                _, pending = await asyncio.wait(pending, return_when=asyncio.FIRST_COMPLETED)
        finally:
            for probe in pending:
                probe.cancel()

    def _follow(self, stranger: _Stranger, reason: str) -> None:
        cluster = self._discovery.cluster.successor(stranger.members)
        self._discovery.change_cluster(cluster, stranger.url, stranger.view)
        self._candidate = None
        self._refused_url = None
        self._leaderless_since = None
        if stranger.view is not None:
            self.record_view(stranger.view)

        _log.warning("%s leads to another cluster, which this client uses from now on: %s", stranger.url, reason)
        self._on_follow()


def _is_stopped(view: Cluster) -> bool:
    """A node that a recovery has stopped lists no URLs."""
    return not any(node.api_url for node in view.nodes)


def _has_leader(view: Cluster) -> bool:
    """A node that is not ready may name a leader that is long gone, unless the reason is a halt."""
    is_current = view.ready or view.halt is not None
    return view.leader is not None and is_current and not _is_stopped(view)
