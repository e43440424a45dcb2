"""The route with which `raftq restore` begins to fill a queue. It applies the rule of `targets` to a second run.

The id of a restore is `restore-{digest}-{queue number}`, with an `s` before the backup's digest for stranded messages.
The route decides whether its copies carry identities. They cannot if the command or a node is older, if the token lacks
`admin`, or if the restore has begun without them.

Such a restore recognizes only its own pages, by the request id `{id}-{position}-{suffix}`. The suffix is normally the
number of the target, which a purge changes. Releases up to 0.9.0 chose other suffixes, so a second run asks for it.
"""

from __future__ import annotations

from functools import partial
from typing import Annotated, Final, Literal

import msgspec
from msgspec import UNSET, Meta, UnsetType

from raftq.api.http import identifiers
from raftq.api.http.problems import Problem
from raftq.api.http.request_schemas import Schema
from raftq.api.http.response_schemas import Count, ResponseStruct
from raftq.api.http.responses import Response
from raftq.api.repairs.runs import ARCHIVE_RUN, Run, RunStore, TargetMark
from raftq.api.repairs.targets import EMPTIED, Target
from raftq.api.request import auth
from raftq.api.request.context import RequestContext
from raftq.api.request.reads import linearizable_view
from raftq.api.routes.messages import copies
from raftq.queues import commands
from raftq.queues.reads import END
from raftq.queues.views.view import View
from raftq.requests import Id, Priority

#: Number of earlier requests that are examined for each partition.
_REQUESTS_MAX: Final = 16
#: Number of pages that are searched for one that has stored a copy. A restore with more is assumed to have stored one.
_SKIPPED_PAGES_MAX: Final = 1000
#: Number of restores that are remembered for each queue.
_SOURCES_MAX: Final = 16
#: Number of copies that one request can look up. Each may need the record of another page.
LOOKUP_COPIES_MAX: Final = 200
_INHERITED: Final = "If this cluster began with that cluster's data, messages that both repairs bring will run twice."

_Name = Annotated[str, Meta(max_length=200)]


class CopyQuery(msgspec.Struct, forbid_unknown_fields=True, gc=False):
    """Names a copy by the fields with which it was enqueued."""

    identity: Annotated[str, Meta(pattern="^[0-9a-f]{48}$", max_length=48)]
    priority: Priority = 0


class RestoreRequest(msgspec.Struct, forbid_unknown_fields=True, gc=False):
    """Names the messages that a restore is about to enqueue."""

    #: The start of the request ids of its pages.
    id: Id
    #: Go on although messages of an earlier run may have run before the queue was purged or deleted, or have come
    #: from another backup of the old site.
    again: bool = False
    #: For a client that can send identities. `repeat` is like `begin`, but gives the copies new identities unless an
    #: earlier run is unfinished. `end` follows the last copy, and is refused if the queue was emptied meanwhile.
    stage: Literal["begin", "repeat", "end"] | None = None
    #: The id of the backup's cluster, and the uuids of its members' data folders. Two backups are of one cluster if
    #: they share the id and a folder.
    source_cluster: _Name = ""
    source_folders: Annotated[list[_Name], Meta(max_length=100)] = []
    #: true if the client can mark its copies with `repair`. The response then has `takes_repair`.
    sends_repair: bool = False
    #: Whether this run has created the queue. If it is given, the response has `created`.
    created: bool | None = None
    #: Only look up these copies, and change nothing. It needs `admin`. The response then has `found`.
    find: Annotated[list[CopyQuery], Meta(max_length=LOOKUP_COPIES_MAX)] = []


class RestorePartition(ResponseStruct):
    """A queue or a partition that a restore fills."""

    #: The first part of its message ids, and the last part of the next id.
    number: Count
    next_sequence: Count
    #: The end of the request ids of its pages.
    suffix: str


class RestoreTarget(ResponseStruct):
    """The state of a target queue, which a restore checks to avoid duplicates."""

    #: The partitions, or the queue itself. Empty if the queue does not exist, and in the response to `find`.
    partitions: list[RestorePartition]
    #: The end of the request ids of pages that are sent to the queue's own name.
    suffix: str
    #: true if an earlier run has enqueued messages.
    continues: bool
    warnings: list[str]
    #: Only if the copies may carry identities: "" or a text from which to derive new identities, and this cluster's id.
    salt: str | UnsetType = UNSET
    cluster_id: str | UnsetType = UNSET
    #: With `salt`: the name of the backup's cluster in identities. It is `cluster_id` only for this cluster's backups.
    scope: str | UnsetType = UNSET
    #: With `salt`, if the request has `sends_repair`: whether all nodes support copies with `repair`.
    takes_repair: bool | UnsetType = UNSET
    #: If the request has `created`: whether a run of this restore is known to have created the queue.
    created: bool | UnsetType = UNSET
    #: For each copy in `find`: whether it is still in the queue, neither cancelled nor replaced.
    found: list[bool] | UnsetType = UNSET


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


RESTORE: Final = Schema(RestoreRequest)


async def begin(ctx: RequestContext) -> Response:
    """POST /v1/queues/{queue}/restores: Begin or continue a restore, as `raftq restore --queue` does. It is refused
    if messages of an earlier run may have run, and the queue was then purged or deleted.
    """
    request = await ctx.decode(RESTORE)
    identifiers.checked_id("id", request.id)
    view = await linearizable_view(ctx)
    if request.find:
        auth.require(ctx, "admin", ctx.parameters[0])
        found = view.live_copies(ctx.queue, [(bytes.fromhex(item.identity), item.priority) for item in request.find])
        return ctx.respond(RestoreTarget([], "", False, [], found=found))

    target = Target(ctx, ctx.queue)
    store = RunStore(ctx, view, RestoreRun, [ctx.queue, request.id])
    response, filled = _describe(view, ctx.queue, request.id)
    cluster_id = ctx.node.replica.status().cluster_id
    if request.stage == "end":
        await _end(target, store, has_skipped_all=not filled)
        return ctx.respond(response)
    earlier_salt = None if store.latest is None else store.latest.salt
    salt = _salt(ctx, request, store.latest, continues=response.continues)
    source = _source_cluster(ctx, request) if store.latest is None or earlier_salt is None else store.latest.source
    if salt is not None:  # commands up to 0.10.0 refuse an unknown field
        response.salt = salt
        response.cluster_id = cluster_id
        response.scope = source.scope
        if request.sends_repair:  # so does the command of 0.11.0
            response.takes_repair = view.version >= commands.EnqueueRepair.since
    created_index = _created_index(request, target, store.latest if salt == earlier_salt else None)
    if request.created is not None:  # commands up to 0.12.0 refuse the field
        response.created = created_index is not None
    check_others = partial(_check_other_backups, ctx, target, request, source.scope, has_identities=salt == "")
    sources = _sources(ctx, ctx.queue)
    earlier_ids = [] if sources.latest is None else sources.latest.ids
    other_warnings = []
    if request.id not in earlier_ids:
        other_warnings = check_others(earlier_ids)
    mark = None if store.latest is None or store.latest.has_skipped_all else store.latest.target
    if mark is not None and not filled and target.info is not None and target.info.created_index <= mark.index:
        mark = None  # the earlier run has enqueued nothing
    if mark is None and filled and target.info is not None:  # the earlier run was by a release without marks
        mark = TargetMark(target.info.created_index, sorted(filled), 0, 0)
    can_save = view.version >= commands.SaveReplayState.since
    with ctx.shared.scanner.permit(ctx):
        change = "kept" if mark is None else await target.change_since(mark)
    if change != "kept":
        if change not in ("emptied", "purged") and not request.again:
            detail = target.refusal("add --again (in the API, `again`)")
            is_finished = store.latest is not None and store.latest.is_done
            if is_finished and not request.id.startswith(copies.STRANDED):
                detail += " That repeats the whole restore, so messages that the queue still has then run twice."
            if change == "used":
                detail += f" If it has an archive, raftq queues undelete {target.name} brings back only what it had."
            raise Problem("conflict", detail, reason="target-unknown" if change == "unknown" else EMPTIED)
        keeps_identities = earlier_salt is not None and salt == earlier_salt
        response.warnings.append(target.refill_warning(keeps_identities=keeps_identities))
        if change == "purged":
            response.warnings.append("None of them has run. Any that were cancelled or deleted return too.")
        elif change != "emptied":
            response.warnings.append("Those that have run meanwhile run again.")
            response.warnings.append("Those that the earlier run left out as duplicates or as replaced may run too.")
            if mark is not None and set(mark.numbers) & set(target.mark.numbers):
                target.mark.gone = None  # the partitions that were not purged have had their messages for longer
    if target.info is not None and can_save:
        while request.id not in earlier_ids:
            ids = [*earlier_ids, request.id][-_SOURCES_MAX:]
            await sources.save(Sources(number=1, start_index=0, cursor=(0, 0), ids=ids), is_change=True)
            assert sources.latest is not None
            if request.id not in (earlier_ids := sources.latest.ids):  # another restore was first
                other_warnings = check_others(earlier_ids)
        if mark is None or change != "kept":
            mark = target.mark
        mark.numbers = target.mark.numbers
        run = RestoreRun(number=1, start_index=0, cursor=(0, 0), target=mark, salt=salt, source=source)
        run.created_index = created_index
        await store.save(run, is_change=True)
    response.warnings += other_warnings
    if salt and request.stage == "repeat":
        response.warnings.append(
            f"--again adds all messages of the backup once more: those that {target.name} still has, or has finished, "
            "run twice. Without --again, a restore adds only what earlier runs have not added."
        )
    elif salt == "" and _is_foreign(ctx, request.id, source) and _describe(view, ctx.queue, ARCHIVE_RUN)[0].continues:
        response.warnings.append(
            f"An undo or a replay has put messages into {target.name}, and this backup is of another cluster. "
            f"{_INHERITED}"
        )
    return ctx.respond(response)


def _created_index(request: RestoreRequest, target: Target, earlier: RestoreRun | None) -> int | None:
    """Return the target's `created_index` if this run, or the run that it continues, has created the target."""
    if target.info is None:
        return None
    is_from_earlier_run = earlier is not None and earlier.created_index == target.info.created_index
    return target.info.created_index if request.created or is_from_earlier_run else None


def warnings_for_undo(ctx: RequestContext, key: str) -> list[str]:
    """Return a warning if an undo into this queue may not recognize what a restore has added."""
    target = Target(ctx, key)
    for restore_id, run in _runs_with_partitions(ctx, key):
        if run.salt is not None and _is_foreign(ctx, restore_id, run.source) and target.is_kept_since(run.target):
            return [f"A restore has put messages from another cluster's backup into {target.name}. {_INHERITED}"]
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


def _is_foreign(ctx: RequestContext, restore_id: str, source: SourceCluster) -> bool:
    """Return whether this cluster may know the messages by other identities. Stranded messages never reached it."""
    return source.scope != ctx.node.replica.status().cluster_id and not restore_id.startswith(copies.STRANDED)


def _sources(ctx: RequestContext, key: str) -> RunStore[Sources]:
    """Each recovery has its own stranded messages, and changes the cluster's id."""
    replica = ctx.node.replica
    return RunStore(ctx, replica.stale(), Sources, [key, replica.status().cluster_id])


def _earlier_runs(ctx: RequestContext, key: str) -> dict[str, RestoreRun]:
    view = ctx.node.replica.stale()
    sources = _sources(ctx, key).latest
    ids = [] if sources is None else sources.ids
    return {each: run for each in ids if (run := RunStore(ctx, view, RestoreRun, [key, each]).latest) is not None}


def _source_cluster(ctx: RequestContext, request: RestoreRequest) -> SourceCluster:
    """The scope is the cluster's id, as in its own undos, unless the queue knows another cluster with that id."""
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


def _salt(ctx: RequestContext, request: RestoreRequest, earlier: RestoreRun | None, *, continues: bool) -> str | None:
    """Return the salt, if any. Raises Problem 409 if the restore has sent identities, and this run cannot."""
    view = ctx.node.replica.stale()
    earlier_salt = None if earlier is None else earlier.salt
    if continues and earlier_salt is None:
        return None
    if request.stage is None or view.version < commands.EnqueueCopies.since or not _may_send_copies(ctx):
        if continues:
            raise copies.needs_identities()
        return None
    if request.stage == "repeat" and (earlier is None or earlier.is_done):
        return f"{ctx.node.replica.status().cluster_id} {view.index}"
    return earlier_salt or ""


def _may_send_copies(ctx: RequestContext) -> bool:
    try:
        auth.require(ctx, "admin", ctx.parameters[0])
    except Problem:
        return False
    return True


async def _end(target: Target, store: RunStore[RestoreRun], *, has_skipped_all: bool) -> None:
    """Record that the restore is complete. Raises Problem 409."""
    run = store.latest
    if run is None or not target.is_kept_since(run.target):
        detail = f"{target.name} was purged or deleted during the restore: repeat it, with --add."
        raise Problem("conflict", detail, reason=EMPTIED)
    run.is_done = True
    run.has_skipped_all = has_skipped_all
    await store.save(run, is_change=True)


def _check_other_backups(
    ctx: RequestContext,
    target: Target,
    request: RestoreRequest,
    scope: str,
    earlier_ids: list[str],
    *,
    has_identities: bool,
) -> list[str]:
    """Return a warning if the queue may not recognize what other restores have added. Raises Problem 409 if both
    bring stranded messages.
    """
    view = ctx.node.replica.stale()
    name = target.name

    def is_recognized(other: str) -> bool:
        run = RunStore(ctx, view, RestoreRun, [ctx.queue, other]).latest
        if run is None or run.source.scope != scope:
            return False
        return has_identities and run.salt == "" and target.is_kept_since(run.target)

    source = request.id.rpartition("-")[0]
    others = [other for other in earlier_ids if other.rpartition("-")[0] != source and not is_recognized(other)]
    if (
        source.startswith(copies.STRANDED)
        and any(other.startswith(copies.STRANDED) for other in others)
        and not request.again
    ):
        detail = (
            f"{name} has already got stranded messages from another backup, and those that both backups have would run "
            "twice. To continue that run, use its file. To add all stranded messages of this backup, add --again (in "
            "the API, `again`)."
        )
        raise Problem("conflict", detail, reason="other-backup")
    if any(_describe(view, ctx.queue, other)[0].continues for other in others):
        return [
            f"An earlier restore has put messages into {name}, which this one does not recognize: some may run twice."
        ]
    return []


def _describe(view: View, key: str, restore_id: str) -> tuple[RestoreTarget, set[int]]:
    """Return the response, and the numbers of the queues that earlier runs have filled."""
    if view.settings(key) is None:
        return RestoreTarget([], "", False, []), set()
    keys = [f"{key}.{index}" for index in range(view.partitions(key) or 0)] or [key]
    earlier = {name: _earlier_suffixes(view, name, restore_id) for name in dict.fromkeys([*keys, key])}
    partitions = []
    for name in keys:
        number, next_sequence = map(int, (view.peek(name, "any", 1, END)[1] or "").split("-"))
        suffixes = [suffix for suffix, numbers in earlier[name].items() if number in numbers]
        partitions.append(RestorePartition(number, next_sequence, _latest(suffixes, str(number))))
    suffix = partitions[0].suffix
    if keys != [key]:  # these pages have messages of several partitions, so the purge of one must not change their ids
        live = {partition.number for partition in partitions}
        suffixes = [suffix for suffix, numbers in earlier[key].items() if numbers & live]
        suffix = _latest(suffixes or [*earlier[key]], str(partitions[0].number))
    filled = {number for found in earlier.values() for numbers in found.values() for number in numbers}
    for name in earlier:
        filled = filled or _filled_with_identities(view, name, restore_id)
    return RestoreTarget(partitions, suffix, bool(filled), []), filled


def _earlier_suffixes(view: View, key: str, restore_id: str) -> dict[str, set[int]]:
    """Return the suffixes of earlier requests, with the numbers of the queues that got their messages."""
    found: dict[str, set[int]] = {}
    for request_id, reply in view.cached_enqueues(key, f"{restore_id}-", _REQUESTS_MAX):
        numbers = found.setdefault(request_id.rpartition("-")[2], set())
        # A page without identities counts even if it has stored nothing, because the next run must use its suffix.
        always_counts = reply.queue_numbers is None and copies.WITH_IDENTITIES not in request_id
        numbers |= {reply.queue_number} if always_counts else _new_in(reply.messages())
    return found


def _filled_with_identities(view: View, key: str, restore_id: str) -> set[int]:
    """Return the numbers of the queues that one page has filled. Most pages may have skipped all their messages."""
    pages = view.cached_enqueues(key, restore_id + copies.WITH_IDENTITIES, _SKIPPED_PAGES_MAX)
    for count, (_, reply) in enumerate(pages, 1):
        if numbers := _new_in(reply.messages()):
            return numbers
        if count == _SKIPPED_PAGES_MAX:
            return {reply.queue_number}
    return set()


def _new_in(messages: list[tuple[int, int, int, bool]]) -> set[int]:
    return {number for number, _, _, is_duplicate in messages if not is_duplicate}


def _latest(suffixes: list[str], default: str) -> str:
    return max(suffixes, key=lambda suffix: (len(suffix), suffix), default=default)
