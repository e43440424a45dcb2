"""The small clusters whose states the model searches, and the rules that a search can remove."""

from dataclasses import dataclass, replace

#: The name of each rule that can be removed -> its place in the code.
RULES = {
    "stored-promise": "Halts.__init__ loads the promises",
    "sync-first": "Halts.on_synced: a promise is reported only when it is on disk",
    "all-promise": "Decisions._obstacles: every member promises, not only a majority",
    "since": "Decisions._obstacles: only promises since the last Retry count",
    "one-void": "Decisions.decide: nothing is appended if the log has a Void for the entry",
    "doubt": "Halts.halt: an entry that was in the log at startup may have been applied",
    "retry-doubt": "Halts.resume_at: the same for a Retry that was in the log at startup",
    "durable": "Applier.apply: only entries on disk are applied",
    "former": "Decisions._former_members",
    "learner": "Decisions._must_promise includes learners",
    "recorded": "ExtendedRaft._send_append: a learner is sent nothing until its folder is recorded",
    "record-committed": "ExtendedRaft._send_append: the configuration with that record must be committed",
    "halted-records": "MemberChanges.advance: a halted leader still records folders",
    "first-sendable": "ExtendedRaft._first_sendable",
    "standby-first-sendable": "ExtendedRaft._first_sendable, for a standby only",
    "snapshot-has-void": "Snapshots.tick waits for a checkpoint with the Void",
    "range-first": "Applier.checkpoint waits until the voided range is stored",
    "keep-range": "Halts._forget_old_promises keeps a range that the log still has",
    "settled": "ExtendedRaft.settled_index",
    "before-range": "ExtendedRaft._append_for keeps the commit index before a voided range",
    "look-ahead": "Halts.look_ahead searches the committed entries",
    "peek": "Halts.look_ahead examines the entry after the commit index",
    "voided-by-wait": "Halts.resume_at waits while voided_by is above the commit index",
    "retry": "Decisions.decide appends a Retry after a restart",
    "retry-for-others": "Decisions._retry_for_others",
}


@dataclass(frozen=True, eq=False)  # hashed by identity, which is fast
class World:
    voters: int = 3
    #: Entries of clients. Each may fail at any attempt on any node.
    entries: int = 1
    retries: int = 1
    #: The entry of the first `Void` may fail too.
    void_fails: bool = False
    #: Nodes write checkpoints, compact their logs, forget old promises, and install snapshots.
    snapshots: bool = False
    #: "remove", "add" or "replace". The last two add a learner, which is then recorded and promoted.
    change: str = ""
    standby: bool = False
    #: An operator may run `raftq cluster void`, and may change the members during a halt.
    operator: bool = False
    #: A learner may come back with an empty folder, which is admitted unless the log records the earlier one.
    learner_wipe: bool = False
    removed_rule: str | None = None

    def without(self, rule):
        assert rule in RULES, rule
        return replace(self, removed_rule=rule)

    def has(self, rule):
        assert rule in RULES, rule
        return rule != self.removed_rule


WORLDS = {
    "small": World(),
    "two-retries": World(retries=2),
    "snapshots": World(snapshots=True),
    "two-entries": World(voters=2, entries=2, snapshots=True),
    "remove": World(change="remove"),
    "replace": World(change="replace", retries=0),
    "undone-add": World(voters=2, change="add", retries=0),
    "learner-wipe": World(voters=2, change="add", retries=0, learner_wipe=True),
    "add-void-fails": World(voters=1, change="add", retries=0, void_fails=True, snapshots=True),
    "standby": World(standby=True, retries=0, void_fails=True),
    "standby-retry": World(voters=2, standby=True),
    "standby-one": World(voters=1, standby=True, void_fails=True, snapshots=True),
    "standby-two-voids": World(voters=1, standby=True, entries=2, retries=0, snapshots=True),
    "operator": World(change="remove", operator=True, retries=0, snapshots=True),
    "operator-two-entries": World(voters=2, entries=2, retries=0, operator=True, snapshots=True),
}
