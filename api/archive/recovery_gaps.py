"""The gaps that recoveries leave in the archive. No log entry is missing, so `ArchiveReader` cannot see them."""

from raftq.api.request.context import RequestContext


def recovery_gaps(ctx: RequestContext) -> list[tuple[int, int]]:
    """Return the periods, in wall time, whose finished messages stayed in a cluster that this one has replaced."""
    return [(item.point_ms, max(item.at_ms, item.point_ms)) for item in ctx.shared.members.recoveries]
