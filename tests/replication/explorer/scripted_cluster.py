"""A cluster in memory whose messages and time a test controls.

Nodes are named by letters. A log is written as the terms of its entries after the first one, so "112" ends at index 4
in term 2.
"""

import random
from itertools import combinations_with_replacement, product

from raftq.replication.raft import membership
from raftq.replication.raft.journal import NO_OP, REGULAR
from raftq.replication.raft.membership import Folder
from tests.replication.explorer import engine

#: All logs of up to three entries in three terms.
LOGS = ["".join(terms) for size in range(4) for terms in combinations_with_replacement("123", size)]


class ScriptedCluster:
    """The nodes `empty` wait to be added."""

    def __init__(self, voters="abc", empty="", logs=None, flow=None, seed=0):
        self.now, self.random, self._flow = 100.0, random.Random(seed), flow
        self.names, self.nodes = voters + empty, {}
        #: The messages in flight and all earlier ones, as (sender, recipient, message).
        self.wire, self.seen = [], []
        #: The (sender, recipient) whose messages are lost.
        self.cut = set()
        for name in self.names:
            entries = tuple((int(term), NO_OP) for term in "0" + (logs or {}).get(name, ""))
            log = engine.MemoryLog(engine.first_configuration(voters if name in voters else ""), 1, entries)
            self._start(name, log, Folder(name, is_founder=name in voters))

    def _start(self, name, log, folder):
        options = {"clock": lambda: self.now, "rand": self.random.random, "flow": self._flow, "folder": folder}
        self.nodes[name] = engine.start(name, log, **options)
        self[name]._connected.update(set(self.names) - {name})

    def restart(self, name):
        self._start(name, self[name].journal._log, self[name].folder)

    def __getitem__(self, name):
        return self.nodes[name]

    def log(self, name):
        return "".join(str(term) for term, _ in self[name].journal._log.stored[1:])

    @property
    def leaders(self):
        return "".join(name for name in self.names if self[name].is_leader)

    def deliver(self, sender, name, message):
        """Return the messages that the node sends in response."""
        self[name].contact(sender)
        self[name].step(sender, message)
        return self._cycle(name)

    def _cycle(self, name):
        sent = engine.cycle(self[name])
        self.wire += [(name, *item) for item in sent]
        return [message for _, message in sent]

    def flush(self, keep=lambda _message: True):
        for name in self.names:
            self._cycle(name)
        while self.wire:
            self.seen.append(item := self.wire.pop(0))
            if item[:2] not in self.cut and keep(item[2]):
                self.deliver(*item)

    def connect_only(self, *groups):
        connected = {pair for group in groups for pair in product(group, repeat=2)}
        self.cut = set(product(self.names, repeat=2)) - connected

    def run(self, seconds=2.0):
        for _ in range(round(seconds * 100)):
            self.now += 0.01
            for raft in self.nodes.values():
                raft.tick()
            self.flush()

    def elect(self, name, appends=True):
        """Let only this node time out. Without `appends`, its first AppendEntries are lost."""
        self[name].resign()
        for _ in range(3):
            if not self[name].is_leader:
                self.now += 5
                self[name].tick()
                self.flush(lambda message: appends or message["type"] != "append")
        return self

    def write(self, name, count=1):
        """Propose entries, and return whether they were committed."""
        for _ in range(count):
            self[name].propose(REGULAR)
            self[name].broadcast()
            self.flush()
        return self[name].commit_index == self[name].journal.last_index

    def change(self, name, kind, node=None):
        """Request a change, or with the kind "next" the leader's next step. Return whether it was appended."""
        before = self[name].configuration
        if kind == "next":
            engine.next_step(self[name], {other: other for other in self.names})
        else:
            engine.change(self[name], kind, node)
        self[name].broadcast()
        self.flush()
        return self[name].configuration is not before

    def compact(self, name):
        journal, (index, _, base) = self[name].journal, engine.snapshot_of(self[name])
        log = journal._log
        log.stored, log.base = log.stored[index - log.first :], membership.decode_base(base)
        log.first = log.applied = journal.first_index = index

    def confirms_read(self, name):
        self[name].broadcast()
        number = self[name].round
        self.flush()
        return self[name].own_term_committed and self[name].confirmed_round() >= number

    def converges(self):
        """Connect all nodes, and return whether every member then commits the whole log."""
        self.connect_only(self.names)
        self.run()
        leader = self[self.leaders]
        return all(self[name].commit_index == leader.journal.last_index for name in leader.configuration.members)


def append(term, before="", entries="", commit=0):
    """Return the AppendEntries for the `entries` that follow the log `before`."""
    fields = {"prev_index": 1 + len(before), "prev_term": int(before[-1:] or 0), "commit": commit, "compact": 0}
    return {"type": "append", "term": term, "round": 1, "entries": [(int(one), NO_OP) for one in entries], **fields}


def vote_request(term, log="", kind="vote", transfer=False):
    last = {"last_index": 1 + len(log), "last_term": int(log[-1:] or 0)}
    return {"type": kind, "term": term, "transfer": transfer, **last}


def all_appends():
    """Return each (follower's log, leader's log before the entries, entries) that log matching allows among `LOGS`."""
    found = set()
    for own, other in product(LOGS, repeat=2):
        if all(own[:at] == other[:at] for at in range(min(len(own), len(other))) if own[at] == other[at]):
            ranges = combinations_with_replacement(range(len(other) + 1), 2)
            found.update((own, other[:start], other[start:end]) for start, end in ranges)
    return sorted(found)
