"""The saved states of the restores into a queue, and what other repairs learn from them."""

from typing import Final

import msgspec

from raftq.api.repairs.restore_schemas import RestoreRequest
from raftq.api.repairs.runs import Run, RunStore
from raftq.api.repairs.targets import Target
from raftq.api.request.context import RequestContext
from raftq.api.routes.messages import copies

INHERITED: Final = "If this cluster began with that cluster's data, messages that both repairs bring will run twice."


class SourceCluster(msgspec.Struct, frozen=True):
    id: str = ""
    folders: tuple[str, ...] = ()
    #: See `RestoreTarget.scope`.
    scope: str = ""


class RestoreRun(Run, kw_only=True):
    """The saved state of a restore. It uses only the fields `target`, `salt` and `is_done` of `Run`."""

    source: SourceCluster = SourceCluster()
    #: True if the restore has finished, and none of its runs has stored a copy. Unlike the cached replies, which say
    #: the same, this field outlasts a deletion of the target.
    has_skipped_all: bool = False
    #: The `created_index` of the queue that this restore has created. A later queue of that name has another one.
    created_index: int | None = None


class Sources(Run, kw_only=True):
    """The ids of the last restores into a queue."""

    ids: list[str]


def store_of(ctx: RequestContext, key: str, restore_id: str) -> RunStore[RestoreRun]:
    return RunStore(ctx, ctx.node.replica.stale(), RestoreRun, [key, restore_id])


def warnings_for_undo(ctx: RequestContext, key: str) -> list[str]:
    """Return a warning if an undo into this queue may not recognize what a restore has added."""
    target = Target(ctx, key)
    for restore_id, run in _runs_with_partitions(ctx, key):
        if run.salt is not None and is_foreign(ctx, restore_id, run.source) and target.is_kept_since(run.target):
            return [f"A restore has put messages from another cluster's backup into {target.name}. {INHERITED}"]
    return []


def has_run_without_identities(ctx: RequestContext, key: str, since_index: int) -> bool:
    """Return whether a restore without identities has begun to fill this queue since that log index."""
    marks = [run.target for _, run in _runs_with_partitions(ctx, key) if run.salt is None]
    return any(mark is not None and mark.index >= since_index for mark in marks)


def _runs_with_partitions(ctx: RequestContext, key: str) -> list[tuple[str, RestoreRun]]:
    """Return the ids and states of the restores into a queue, or into one of its partitions."""
    partitions = range(ctx.node.replica.stale().partitions(key) or 0)
    names = [key, *[f"{key}.{index}" for index in partitions]]
    return [item for name in names for item in _earlier_runs(ctx, name).items()]


def is_foreign(ctx: RequestContext, restore_id: str, source: SourceCluster) -> bool:
    """Return whether this cluster may know the messages by other identities. Stranded messages never reached it."""
    return source.scope != ctx.node.replica.status().cluster_id and not restore_id.startswith(copies.STRANDED)


def sources_of(ctx: RequestContext, key: str) -> RunStore[Sources]:
    """Return the list of restores. A recovery has its own stranded messages, so a new cluster id has a new list."""
    replica = ctx.node.replica
    return RunStore(ctx, replica.stale(), Sources, [key, replica.status().cluster_id])


def _earlier_runs(ctx: RequestContext, key: str) -> dict[str, RestoreRun]:
    sources = sources_of(ctx, key).latest
    ids = [] if sources is None else sources.ids
    return {each: run for each in ids if (run := store_of(ctx, key, each).latest) is not None}


def source_cluster(ctx: RequestContext, request: RestoreRequest) -> SourceCluster:
    """Name the backup's cluster: by its id, as its own undos do, unless the queue knows another one with that id."""
    status = ctx.node.replica.status()
    known = [SourceCluster(status.cluster_id, tuple(status.folders), status.cluster_id)]
    known += [run.source for run in _earlier_runs(ctx, ctx.queue).values()]
    namesakes = [other for other in known if other.id == request.source_cluster]
    folders = tuple(request.source_folders)
    new_scope = request.source_cluster
    if namesakes:
        new_scope += f"/{min(folders, default=request.id)}"
    scope = next((other.scope for other in namesakes if set(other.folders) & set(folders)), new_scope)
    return SourceCluster(request.source_cluster, folders, scope)
