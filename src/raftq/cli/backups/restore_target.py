"""Finds out what a restore must know of its target queue to enqueue no message twice, and to count what it adds."""

from typing import TYPE_CHECKING

import msgspec

from raftq.api.repairs.restore_schemas import RestoreTarget
from raftq.cli.common.output import echo
from raftq.client.errors import Forbidden, Refused
from raftq.node.exit_codes import Exit, Fatal

if TYPE_CHECKING:
    from raftq.cli.backups.provenance import Provenance
    from raftq.client.client import AsyncClient


async def check_missing(
    client: AsyncClient, queue: str, restore_id: str, *, source: Provenance, again: bool, continues: bool
) -> None:
    """Raise Refused if the queue was deleted after messages of an earlier run had left it.

    If the cluster has no record of that, only a command that `continues` the earlier run is refused.
    """
    try:
        response = await client.begin_restore(
            queue,
            restore_id,
            again=again,
            stage="begin",
            source_cluster=source.cluster_id,
            source_folders=source.folders,
        )
        warnings = response["warnings"]
    except Forbidden:  # the definition of the queue will be refused too
        return
    except Refused as error:
        if continues or error.fields.get("reason") != "target-unknown":
            raise
        warnings = [f"{queue} was deleted after an earlier restore. The jobs that ran meanwhile run again."]
    for warning in warnings:
        echo(warning, err=True)


async def begin(
    client: AsyncClient,
    queue: str,
    restore_id: str,
    *,
    source: Provenance,
    again: bool,
    repeats: bool,
    is_new: bool,
    has_created: bool,
) -> RestoreTarget:
    """Return the state of an existing queue. `is_new`: this run has called `check_missing`, and defined the queue.

    `has_created`: that definition is known to have created the queue.
    `repeats`: the operator wants the messages once more, even if the queue has got them.
    """
    response = await client.begin_restore(
        queue,
        restore_id,
        again=again or is_new,
        stage="repeat" if repeats else "begin",
        created=has_created,
        source_cluster=source.cluster_id,
        source_folders=source.folders,
    )
    target = msgspec.convert(response, RestoreTarget)
    for warning in () if is_new else target.warnings:
        echo(warning, err=True)
    return target


def emptied_meanwhile(queue: str) -> Fatal:
    return Fatal(Exit.REFUSED, f"{queue} was purged or deleted during the restore: repeat it, with --add")
