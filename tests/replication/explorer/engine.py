"""The real engine on a log in memory, with the steps that `Cycle` and the operator's commands perform around it."""

from contextlib import suppress

from raftq.replication.extended_raft import ExtendedRaft
from raftq.replication.raft import membership
from raftq.replication.raft.journal import NO_OP, Journal
from raftq.replication.replica import ChangeRefused


class MemoryLog:
    """The part of `storage.log.Log` that the journal uses. `base` is the configuration at the index `first`."""

    used_bytes = 0

    def __init__(self, base, first=1, stored=(), named=()):
        self.base, self.first, self.stored, self.named = base, first, stored, dict(named)
        self.applied = self.committed = first if stored else 0

    @property
    def last(self):
        return self.first + len(self.stored) - 1

    def entries(self, first, _bytes_max, count):
        stored = self.stored[first - self.first :][:count]
        return [(command, index, term) for index, (term, command) in enumerate(stored, first)]

    def append(self, record):
        self.stored = (*self.stored[: record.first - self.first], *record.entries)
        self.named |= record.named
        self.committed = max(self.committed, record.committed)


def first_configuration(voters):
    return 0, membership.bootstrap({name: name for name in voters})


def start(name, log, **options):
    return ExtendedRaft(name, log.base, Journal(log), applied=log.applied, **options)


def cycle(raft):
    """Write, send and apply until nothing is left. Return the messages as (recipient, message)."""
    outbox = []
    raft.maybe_commit()
    while raft.has_ready() or raft.after_sync:
        ready = raft.ready()
        if ready.record is not None:
            raft.journal._log.append(ready.record)
            raft.on_synced()
        outbox += ready.messages + ready.after_sync
        if raft.commit_index > raft.applied_index:
            raft.applied_to(raft.commit_index)
    return [(recipient, message) for recipients, message in outbox for recipient in recipients]


def change(raft, kind, node):
    """Request a change of members. The leader believes that all members respond, which allows the most changes."""
    current = raft.configuration
    live = list(current.members)
    with suppress(ChangeRefused):
        if kind == "remove":
            after = membership.remove_member(current, node, live)
        elif kind in ("promote", "demote"):
            after = getattr(membership, kind)(node, current, live)
        else:
            replaces = {"add": None, "standby": None, "replace": node, "replace the leader": raft.id}[kind]
            after = membership.add_member(current, node, node, replaces, live, standby=kind == "standby")
        if after != current and (kind != "promote" or _has_configuration(raft, node)):
            raft.change(after)


def next_step(raft, uuids, behind=()):
    """Append the leader's next automatic change. The nodes `behind` lack the current configuration."""
    current = raft.configuration
    after = membership.next_step(
        current, uuids=dict(uuids), live=current.members, caught_up=lambda node: node not in behind
    )
    if after is not None:
        with suppress(ChangeRefused):
            raft.change(after)


def _has_configuration(raft, node):
    return raft.match_index(node) >= raft.memberships.index


def snapshot_of(raft):
    return raft.applied_index, raft.journal.term_at(raft.applied_index), raft.memberships.encode()


def install(raft, index, term, base):
    if index > raft.commit_index and raft.journal.term_at(index) != term:
        log = MemoryLog(membership.decode_base(base), index, ((term, NO_OP),), raft.journal._log.named)
        raft.on_snapshot_installed(Journal(log), index, log.base)
