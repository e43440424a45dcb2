"""Route handlers for the cluster (members, leader, digest, backup) and for this node's health and readiness."""

import asyncio
import re
import secrets
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial

import msgspec
import structlog
from aiohttp import HttpVersion11, hdrs

from raftq.api.http import identifiers, problems, request_schemas, response_schemas
from raftq.api.http.headers import END_MARKER, PREFER, PREFER_STREAM
from raftq.api.http.problems import Problem
from raftq.api.http.responses import ChunkedResponse, Response, StreamedResponse
from raftq.api.interfaces import Backup, BackupRefused
from raftq.api.request import advertised_urls, attempts, auth, leader_retries, reads
from raftq.api.request.audit import RequestActivity
from raftq.api.request.context import RequestContext
from raftq.api.routes import stats
from raftq.replication.replica import NotLeader, OutcomeUnknown

TEXT = "text/plain; charset=utf-8"

_ADDRESS = re.compile(r"(\[[0-9A-Fa-f:.]+\]|[^\s:\[\]/,=]+):(\d{1,5})")
#: Wildcard addresses: a node can listen on them, but other nodes cannot connect to them.
_WILDCARDS = frozenset(("0.0.0.0", "[::]"))  # noqa: S104 - refused
#: Maximum attempts at the linearizable read before a backup. It is retried only while the node keeps applying entries.
_CATCH_UP_ATTEMPTS = 8
#: How long that read waits while the node applies nothing.
_STALLED_SECONDS = 15.0
_LEADER_POLL_SECONDS = 0.05
_NO_QUORUM = (
    "A promotion needs a majority of the voters, and {node} reaches no leader. Start the voters, or repair the link. "
    "Only if they are lost for good, stop the standby and make it a new cluster: raftq recover --data FOLDER"
)

_log = structlog.get_logger("raftq.api")

_WELCOME = b"""raftq: a message queue for work you cannot lose.

  put one   curl -d hello http://HOST/q/jobs
  lease it  curl -L --json '{"lease_seconds": 60}' http://HOST/v1/queues/jobs/lease
  ack it    curl -L --json '{"receipts": ["THE-RECEIPT"]}' http://HOST/v1/queues/jobs/ack
  queues    curl -L 'http://HOST/v1/queues?stats=true'
  cluster   curl http://HOST/v1/cluster

The HTTP API is at http://HOST/docs, and as OpenAPI at http://HOST/openapi.json.
"""


async def welcome(_ctx: RequestContext) -> Response:
    """GET /: Return a short introduction to raftq in plain text."""
    return Response(_WELCOME, content_type=TEXT)


async def describe(ctx: RequestContext) -> Response:
    """GET /v1/cluster: Describe the cluster as this node sees it. Any node responds.

    A standby is listed with an empty `api_url`, so that clients send it no requests. A node that has stopped serving,
    because a recovery has replaced its cluster, lists every node with an empty `api_url`.

    With `Cache-Control: max-stale=1`, the response is cheaper, and may be 50 ms old unless the leader has changed.
    """
    headers = ctx.request.headers
    host = headers.get(hdrs.HOST)
    cached = ctx.shared.probes.bodies() if headers.get(hdrs.CACHE_CONTROL) == "max-stale=1" else {}
    if (body := cached.get((host, ctx.response_type))) is not None:
        return Response(body, 200, ctx.response_type)
    cluster = _description(ctx, host)
    response = ctx.respond(cluster)
    if cluster.ready:  # clients must see the end of an outage at once
        cached[host, response.content_type] = response.body
    return response


def _description(ctx: RequestContext, host: str | None) -> response_schemas.Cluster:
    status = ctx.node.replica.status()
    own = advertised_urls.own_urls(status)
    urls = [advertised_urls.url_for_client(advertised_urls.urls_for_clients(peer), own, host) for peer in status.peers]
    if ctx.shared.is_replaced:
        urls = [""] * len(urls)
    nodes = [
        msgspec.structs.replace(response_schemas.PeerStatus(**msgspec.structs.asdict(peer)), api_url=url)
        for peer, url in zip(status.peers, urls, strict=True)
    ]
    members = ctx.shared.members
    failures = members.handshake_failures()
    for node in nodes:
        node.handshake_failure = None if node.reachable else failures.get(node.id)
    halt = msgspec.convert(status.halt, response_schemas.Halt | None, from_attributes=True)
    cluster = response_schemas.Cluster(status.cluster_id, status.leader, status.term, nodes, halt=halt)
    cluster.ready = status.ready
    cluster.machine_version = status.machine_version
    cluster.upgrade_waits_for = status.upgrade_waits_for
    cluster.clock_jump_seconds = ctx.node.replica.jump_ms() / 1000
    cluster.recoveries = msgspec.convert(members.recoveries, list[response_schemas.Recovery], from_attributes=True)
    cluster.verifying = status.verification.running
    cluster.damaged = list(status.verification.damaged)
    if (last := status.verification.last) is not None:
        age_seconds = max(ctx.node.replica.wall_ms() - last.at_ms, 0) / 1000
        cluster.verification = response_schemas.Verification(
            last.index, last.at_ms, age_seconds, last.result, last.nodes
        )
    return cluster


async def transfer(ctx: RequestContext) -> Response:
    """POST /v1/cluster/leader: Transfer leadership to another node."""
    payload = await ctx.decode(request_schemas.TRANSFER)
    node_ids = [peer.id for peer in ctx.node.replica.status().peers]
    if payload.node is not None and payload.node not in node_ids:
        raise problems.invalid("node", f"is one of {', '.join(node_ids)}")
    leader = await _change_cluster(ctx, lambda: ctx.node.replica.transfer(payload.node, token=ctx.token))
    ctx.activity = RequestActivity(name=leader)
    return ctx.respond(response_schemas.TransferResponse(leader))


async def add(ctx: RequestContext) -> Response:
    """POST /v1/cluster/nodes: Add a node. It begins as a learner, and becomes a voter when it has caught up.

    With `standby`, the node stores the whole log, and does not vote unless you promote it.
    """
    payload = await ctx.decode(request_schemas.NODE)
    node = identifiers.checked_name("id", payload.id)
    address = _checked_address(payload.peer_address)
    replaces = None if payload.replaces is None else identifiers.checked_name("replaces", payload.replaces)
    replica = ctx.node.replica
    is_standby = payload.standby or any(peer.standby for peer in replica.status().peers if peer.id == replaces)
    add_node = replica.add_standby if payload.standby else replica.add
    index = await _change_cluster(ctx, lambda: add_node(node, address, replaces=replaces, token=ctx.token))
    changes = {"peer_address": address, "replaces": replaces, "standby": is_standby}
    ctx.activity = RequestActivity(name=node, changes={name: value for name, value in changes.items() if value})
    added = response_schemas.Learner(node, address, "standby" if is_standby else "learner", False, replaces)
    return ctx.respond(response_schemas.AddNodeResponse(index, added), 202)


async def promote(ctx: RequestContext) -> Response:
    """POST /v1/cluster/promote: Turn standbys into voters. Each must have caught up. The request can be repeated.

    This needs a leader. If the voters are lost for good, `raftq recover` turns a standby into a new cluster.
    """
    nodes = await _nodes_to_change(ctx)
    replica = ctx.node.replica
    deadline = asyncio.get_running_loop().time() + leader_retries.LEADER_WAIT_SECONDS
    while not (status := replica.status()).ready and not status.halts and not ctx.node.stopping:
        if (
            status.leaderless_seconds > leader_retries.LEADER_WAIT_SECONDS
            or asyncio.get_running_loop().time() > deadline
        ):
            raise Problem("conflict", _NO_QUORUM.format(node=status.node_id))
        await asyncio.sleep(_LEADER_POLL_SECONDS)
    index = await _change_cluster(ctx, lambda: replica.promote(nodes, token=ctx.token))
    ctx.activity = RequestActivity(name=", ".join(nodes))
    return ctx.respond(response_schemas.RoleChangeResponse(index))


async def demote(ctx: RequestContext) -> Response:
    """POST /v1/cluster/demote: Turn voters into standbys. The request can be repeated.

    If the leader is one of them, it first transfers leadership to a voter that remains.
    """
    nodes = await _nodes_to_change(ctx)
    index = await _change_cluster(ctx, lambda: ctx.node.replica.demote(nodes, token=ctx.token))
    ctx.activity = RequestActivity(name=", ".join(nodes))
    return ctx.respond(response_schemas.RoleChangeResponse(index))


async def _nodes_to_change(ctx: RequestContext) -> list[str]:
    payload = await ctx.decode(request_schemas.ROLES)
    return list(dict.fromkeys(identifiers.checked_name("nodes", node) for node in payload.nodes))


async def remove(ctx: RequestContext) -> Response:
    """DELETE /v1/cluster/nodes/{node}: Remove a node. If the node is the leader, it first transfers leadership, and
    redirects the request."""
    replica = ctx.node.replica
    node = identifiers.checked_name("node", ctx.parameters[0])
    node_ids = [peer.id for peer in replica.status().peers]
    if node not in node_ids:
        raise problems.unknown_node(node, node_ids)
    removed = response_schemas.RemoveNodeResponse(
        await _change_cluster(ctx, lambda: replica.remove(node, token=ctx.token))
    )
    ctx.activity = RequestActivity()
    return ctx.respond(removed)


async def void(ctx: RequestContext) -> Response:
    """POST /v1/cluster/void: End a halt by skipping the failed log entry and all commands after it.

    This can lose acknowledged messages: read `halt.risk` of GET /v1/cluster first.
    """
    payload = await ctx.decode(request_schemas.VOID)
    without = sorted({identifiers.checked_name("without", node) for node in payload.without})
    index = await _change_cluster(ctx, lambda: ctx.node.replica.void(payload.index, without, token=ctx.token))
    ctx.activity = RequestActivity(
        name=ctx.node.replica.status().node_id, changes={"entry": payload.index, "without": ", ".join(without)}
    )
    return ctx.respond(response_schemas.VoidResponse(index))


def _checked_address(text: str) -> str:
    """Validate a peer address of the form `host:port`, and return it. Raises Problem 422."""
    match = _ADDRESS.fullmatch(text)
    if match is None or int(match[2]) > 65535:
        raise problems.invalid("peer_address", f"give host:port, where the other nodes reach it, not {text[:100]!r}")
    if match[1] in _WILDCARDS:
        raise problems.invalid("peer_address", f"the other nodes cannot dial {match[1]}: name the host")
    return text


async def _change_cluster[T](ctx: RequestContext, change: Callable[[], Awaitable[T]]) -> T:
    """Run a change of membership or leadership, and return its result.

    Raises ReplicaError, or Problem 503 if the outcome is unknown. That Problem tells the client to check the cluster
    first, because such a change has no request id that would make a retry safe.
    """

    async def change_unless_revoked() -> T:
        await attempts.check(ctx)
        auth.check_token_still_valid(ctx)  # the leader checks only the tokens of forwarded changes
        return await change()

    try:
        return await leader_retries.run_with_retry(ctx, change_unless_revoked)
    except OutcomeUnknown as error:
        detail = f"The change may have happened ({error}): check GET /v1/cluster before you repeat it."
        raise Problem("outcome-unknown", detail, applied="unknown", retry_after=1) from error


async def snapshot(ctx: RequestContext) -> Response:
    """GET /v1/cluster/snapshot: Download a backup.

    Any node except a standby responds, once it has applied all acknowledged changes. A node without a leader sends what
    it has applied. `Raftq-Index` is the last log index in the backup. With `Prefer: raftq-stream`, the node starts to
    send at once, and appends the value of `Raftq-End-Marker` to a complete backup.
    """
    if not ctx.shared.has_lost_files:
        await _catch_up(ctx)
    try:
        async with ctx.node.backup(streamed=_prefers_stream(ctx)) as backup:
            name = f"{backup.cluster_id}-{backup.index}.snapshot"
            headers = [
                ("Raftq-Index", str(backup.index)),
                ("Content-Disposition", f'attachment; filename="{name}"'),
                # nginx would spool 1 GiB to its disk, and then read nothing until a slow client has taken all of it.
                ("X-Accel-Buffering", "no"),
            ]
            if backup.size_bytes is None:
                return await _send_with_end_marker(ctx, backup, headers)
            response = StreamedResponse(content_type=response_schemas.BINARY, headers=headers)
            await response.begin(ctx.connection, ctx.request, backup.size_bytes)
            with _logging_incomplete_backup():
                await _send_chunks(ctx, backup, response.send)
            return response
    except BackupRefused as error:
        raise Problem("conflict", f"{error}.") from error


def _prefers_stream(ctx: RequestContext) -> bool:
    request = ctx.request
    preferences = {item.strip().lower() for value in request.headers.getall(PREFER, ()) for item in value.split(",")}
    return PREFER_STREAM in preferences and request.method == "GET" and request.version == HttpVersion11


async def _send_with_end_marker(ctx: RequestContext, backup: Backup, headers: list[tuple[str, str]]) -> Response:
    """The last chunk of HTTP does not prove that a backup is complete, because a proxy may add it to a cut-off body."""
    marker = secrets.token_hex(16)
    connection = ctx.connection
    response = ChunkedResponse(content_type=response_schemas.BINARY, headers=[*headers, (END_MARKER, marker)])
    await response.begin(connection, ctx.request)
    with _logging_incomplete_backup():
        await _send_chunks(ctx, backup, partial(response.send, connection))
        async with asyncio.timeout(ctx.node.limits.read_seconds):
            await response.send(connection, marker.encode())
            await response.end(connection)
    return response


async def _send_chunks(ctx: RequestContext, backup: Backup, send: Callable[[bytes], Awaitable[None]]) -> None:
    while chunk := await backup.read():
        auth.check_token_still_valid(ctx)  # a large backup takes hours
        async with asyncio.timeout(ctx.node.limits.read_seconds):
            await send(chunk)


@contextmanager
def _logging_incomplete_backup() -> Iterator[None]:
    try:
        yield
    except Exception as error:  # Part of the body was sent, so it is too late for an error response.
        reason = "the client stopped reading" if isinstance(error, TimeoutError) else str(error)
        _log.warning("a backup was not sent completely", reason=reason or type(error).__name__)


async def _catch_up(ctx: RequestContext) -> None:
    """Wait until this node has applied all acknowledged changes, unless it has no leader.

    Raises Problem 409 if the node has a leader but stays behind, and whatever `reads.linearizable_view` raises.
    """
    replica = ctx.node.replica
    ctx.leader_wait_seconds = (
        leader_retries.LEADER_WAIT_SECONDS
    )  # a node that has just started does not know its leader yet
    for _ in range(_CATCH_UP_ATTEMPTS):
        applied_index = replica.status().applied_index
        try:
            await _read_unless_stalled(ctx)
            return
        except NotLeader:  # A node that is busy catching up may briefly lose contact with its leader.
            if replica.status().applied_index == applied_index:
                break
    if (halt := replica.status().halt) is not None and halt.passed and not replica.accepts_commands():
        raise Problem("conflict", f"This node has halted, and lacks later changes: ask {halt.passed[0]}.")
    if replica.accepts_commands():
        raise Problem("conflict", "This node is still catching up: wait, or ask another node.")


async def _read_unless_stalled(ctx: RequestContext) -> None:
    """A leader stays in office, and commits nothing, if its majority needs a voter that responds but stores nothing."""
    replica = ctx.node.replica
    while True:
        applied_index = replica.status().applied_index
        with suppress(TimeoutError):
            async with asyncio.timeout(_STALLED_SECONDS):
                await reads.linearizable_view(ctx)
                return
        if replica.status().applied_index == applied_index:
            detail = (
                "The cluster commits nothing, so this node may lack acknowledged changes: see raftq why. To save "
                "all that the node has, stop it and run raftq backup with --data."
            )
            raise Problem("conflict", detail)


async def digest(ctx: RequestContext) -> Response:
    """GET /v1/cluster/digest: Compute a digest of each node's data at one log index. Nodes with equal digests have
    identical data."""
    index, digests = await leader_retries.run_with_retry(ctx, lambda: ctx.node.replica.digest(token=ctx.token))
    return ctx.respond(response_schemas.Digests(index, digests))


async def verify(ctx: RequestContext) -> Response:
    """POST /v1/cluster/verify: Start a verification of the data of all nodes. GET /v1/cluster has the result.

    Each node verifies its checksums and computes a digest in a throttled scan. A node that differs from a majority
    stops serving. A voter with a wrong checksum normally keeps serving until it can be repaired.
    """
    index = await _change_cluster(ctx, lambda: ctx.node.replica.verify(token=ctx.token))
    ctx.activity = RequestActivity(name="all")
    return ctx.respond(response_schemas.VerificationStarted(index), 202)


async def accept_clocks(ctx: RequestContext) -> Response:
    """POST /v1/cluster/accept-clocks: Let cluster time follow clocks that have jumped ahead by more than a week.

    This cannot be undone. Every delay, retention period and token that ends within the difference ends at once.
    """
    moved_ms = await _change_cluster(ctx, lambda: ctx.node.replica.accept_clocks(token=ctx.token))
    ctx.activity = RequestActivity(name="all")
    return ctx.respond(response_schemas.ClocksAccepted(moved_ms / 1000))


async def health(ctx: RequestContext) -> Response:
    """GET /healthz?queues=&prefix=&limit=&cursor=: Check that the process responds.

    With queues=true, also return the number of messages in each queue, as this node has applied them: a page of at most
    500 queues, by name.
    """
    if stats.wants_queues(ctx):
        return await stats.queue_counts_page(ctx)
    return Response(b"ok\n", content_type=TEXT)


async def readiness(ctx: RequestContext) -> Response:
    """GET /readyz: Check that this node is a voter, has caught up, and can serve writes."""
    node = ctx.node
    if node.stopping:
        raise problems.stopping()
    if node.replica.is_standby:
        raise problems.standby()
    if ctx.shared.is_replaced:
        raise problems.replaced()
    if ctx.shared.has_lost_files:
        raise problems.files_lost()
    status = node.replica.status()
    if (halted := problems.if_halted(status)) is not None:
        raise halted
    if not status.ready:
        leader = f"the leader {status.leader} is not confirmed" if status.leader else "there is no leader"
        raise Problem("no-leader", f"Not ready: {leader} in term {status.term}. Retry.", retry_after=1)
    # A learner does not count as ready, so that Kubernetes does not go on to stop another node. Until the learner
    # votes, the cluster may not survive the loss of one more node.
    if not any(peer.voter for peer in status.peers if peer.id == status.node_id):
        raise Problem("catching-up", "Not ready: this node does not vote before it has all data. Retry.", retry_after=1)
    if not status.has_caught_up:
        raise Problem("catching-up", "Not ready: this node has not caught up with the leader. Retry.", retry_after=1)
    if ctx.shared.commit_watch.is_stalled(status):
        raise Problem(
            "no-leader", f"Not ready: the leader {status.leader} commits nothing. See raftq why.", retry_after=1
        )
    return Response(b"ready\n", content_type=TEXT)
