"""Deletes tokens from restored tables before the new cluster's first start: `raftq restore --revoke`.

A command in the first log entry would come too late. A node applies that entry only once the cluster has a leader, and
until then it would serve reads and backups to the revoked tokens.

Invariant: the result depends only on the tables and on the set of ids.
"""

from collections.abc import Collection
from contextlib import closing

from raftq.queues.commands import VERSION_MAX
from raftq.queues.features.tokens import Tokens
from raftq.queues.machine import FEATURES
from raftq.queues.state import State
from raftq.replication.state_machine import Tables
from raftq.storage import checkpoint
from raftq.storage.checkpoint import Checkpoint
from raftq.storage.database import Database
from raftq.storage.write_overlay import Overlay


def revoke_in_database(database: Database, token_ids: Collection[str]) -> None:
    """Call `revoke` for the tables on disk."""
    with closing(Overlay(database)) as overlay:
        revoke(overlay, token_ids)
        checkpoint.write(database, Checkpoint(tables=overlay.begin_flush()))
        overlay.end_flush()


def revoke(txn: Tables, token_ids: Collection[str]) -> None:
    tokens = State(txn, VERSION_MAX, FEATURES).component(Tokens)
    for token_id in sorted(set(token_ids)):
        if (token := tokens.find(token_id)) is not None:
            tokens.delete(token)
            continue

        # A token that is newer than the backup may be in a node's `first_token_file`, from which the cluster would
        # create it again, unless its id is recorded as used.
        summary = tokens.summary()
        if token_id not in summary.first_ids:
            summary.first_ids.append(token_id)
            tokens.put_summary(summary)
