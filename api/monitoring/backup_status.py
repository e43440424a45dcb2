"""Route handlers that record complete backups, and report their age.

A node cannot know whether a download has reached a disk intact, so a backup counts only when its client reports it.
"""

from raftq.api.diagnosis.backup_rules import missed_since_ms
from raftq.api.http import problems, request_schemas
from raftq.api.http.response_schemas import ResponseStruct
from raftq.api.http.responses import Response
from raftq.api.request.audit import RequestActivity
from raftq.api.request.context import RequestContext
from raftq.api.request.proposals import propose
from raftq.queues import commands, replies


class NightlyBackupStatus(ResponseStruct):
    """The nightly backup on the machine of one voter."""

    node: str
    #: Time since its last complete backup. null if none is recorded.
    age_seconds: float | None
    missed: bool


class BackupStatus(ResponseStruct):
    """The age of the cluster's backups."""

    #: Always true.
    supported: bool
    #: Time since the last complete backup, whether nightly or not. null if none is recorded.
    age_seconds: float | None
    #: One item for each voter. Empty if no nightly backups are expected.
    nightly: list[NightlyBackupStatus]


async def read_backups(ctx: RequestContext) -> Response:
    """GET /v1/cluster/backups: Read the age of the last complete backups, as this node knows it."""
    replica = ctx.node.replica
    view = replica.stale()
    now_ms = replica.wall_ms()
    record = view.backups()

    def age_seconds(completed_ms: int | None) -> float | None:
        return None if completed_ms is None else max(now_ms - completed_ms, 0) / 1000

    ages = {node: age_seconds(item.completed_ms) for node, item in record.nightly.items()}
    nightly = [
        NightlyBackupStatus(peer.id, ages.get(peer.id), missed_since_ms(record, peer.id, now_ms) is not None)
        for peer in replica.status().peers
        if peer.voter and record.nightly
    ]
    return ctx.respond(BackupStatus(True, age_seconds(record.completed_ms), nightly))


async def record_backup(ctx: RequestContext) -> Response:
    """POST /v1/cluster/backups: Report that a backup is verified and stored durably."""
    node = (await ctx.decode(request_schemas.BACKUP)).nightly_node
    members = [peer.id for peer in ctx.node.replica.status().peers]
    if node is not None and node not in members:
        raise problems.invalid("nightly_node", f"is one of {', '.join(members)}")
    await propose(ctx, commands.RecordBackup(node), replies.BackupsUpdated, "")
    ctx.activity = RequestActivity(name=node or "all")
    return Response(status=204, content_type="")


async def expect_backups(ctx: RequestContext) -> Response:
    """PUT /v1/cluster/backups: Set whether each voter is expected to report a nightly backup."""
    nightly = (await ctx.decode(request_schemas.BACKUP_SETTINGS)).nightly
    # A standby makes no backups, so its wait must not begin yet.
    nodes = [peer.id for peer in ctx.node.replica.status().peers if not peer.standby]
    await propose(ctx, commands.ExpectNightlyBackups(nodes if nightly else []), replies.BackupsUpdated, "")
    ctx.activity = RequestActivity(name="all", changes={"nightly": nightly})
    return Response(status=204, content_type="")
