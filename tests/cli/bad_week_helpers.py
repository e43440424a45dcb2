"""An operator's bad week: lost messages, backups, repairs, a failover and a failback, while producers keep sending.

The seed decides everything. The oracle knows each confirmed message by its body, which counts the messages in their
true order. It sees only the bodies in the queue and the output of the commands, and no identity or time of raftq.
"""

from collections import Counter
from contextlib import nullcontext
from datetime import UTC, datetime
from random import Random
from typing import Any, NamedTuple

from msgspec.structs import replace

from raftq.api.repairs import queue_copy
from raftq.api.trackers.member_reports import MemberReport
from raftq.cli.backups import restore_queue, stranded_messages
from raftq.node.exit_codes import Exit
from raftq.node.offline import restore
from raftq.queues import commands, message_format
from raftq.queues.features.unique_jobs import PREFIXES
from raftq.queues.machine import Machine
from raftq.replication.commands import Incarnate
from tests.cli.restore_queue_helpers import BACKUP
from tests.cli.stranded_messages_helpers import recovery

JOBS = "default/jobs"
_WINDOW_MS = 300_000
#: What the messages of a week have. With few kinds, one fault does not hide another.
_KINDS = (
    ["none", "key", "key", "key", "id", "id", "key and id", "done", "leased"],
    ["none", "key", "key", "key and id"],
    ["none", "id", "id"],
    ["none", "done", "leased"],
)


class Sent(NamedTuple):
    cluster: str
    at_ms: int
    replace_key: str | None
    #: None for a unique job too, whose id never excuses a missing message.
    plain_id: str | None


class Backup(NamedTuple):
    cluster: str
    index: int
    tables: Any
    bodies: Counter[int]


class BadWeek:
    def __init__(self, site, monkeypatch, seed):
        self.site = site
        self.monkeypatch = monkeypatch
        self.random = Random(seed)
        self.partitions = self.random.choice([None, None, 2])
        self.kinds = _KINDS[seed % len(_KINDS)]
        #: The chances that a producer sends a message before a page of a repair.
        self.producer_rates = [0, 0.5, 1]
        self.cluster = "c1"
        self.sent: list[Sent] = []
        self.backups: list[Backup] = []
        #: Id -> bodies of the purges and deletions that are not undone yet.
        self.purges: dict[int, Counter[int]] = {}
        #: The messages that the present cluster has ever held, those that it has held since its last purge, and those
        #: that a repair has brought since then.
        self.seen = set()
        self.unpurged = set()
        self.copied = set()
        #: The messages that were acked, rightly or not, or that were rejected, deleted or discarded.
        self.finished = set()
        #: The messages that the queue has held since the current repair began.
        self.held = set()
        #: The messages that may have a second identity, from a move, `--again` or another cluster.
        self.renamed = set()
        #: The messages that have given up their key for a reason: the queue had them twice, or had a newer one too.
        self.keyless = set()
        self.story = []

    def _set_up(self):
        status = self.site.replica.status
        self.monkeypatch.setattr(self.site.replica, "status", lambda: replace(status(), cluster_id=self.cluster))
        self.monkeypatch.setattr(queue_copy, "PAGE_MESSAGES", 3)
        self.head = restore.verify_restorable(BACKUP)
        self._define()

    async def check_two_undos(self):
        """Only the part of a week in which a stale value can run last. In a whole week, producers often hide that."""
        self.kinds = ["key"]
        self.producer_rates = [0]
        self._set_up()
        await self._do(self.purge_newer_messages, self.undo_latest, self.undo_latest)

    async def check(self):
        self._set_up()
        try:
            await self._do(self.produce, self.back_up)
            if self.random.random() < 0.5:  # what the first restore has skipped may be lost before the second
                for _ in range(2):
                    await self._do(self.random.choice(self._losses()), self.restore)
            await self._do(*self.random.choices([self.produce, self.back_up, self.ack, self.move], k=3))
            await self._do(self.random.choice([self.purge, self.delete]))
            if self.random.random() < 0.5:  # the operator restores, and then sees that the archive has more
                await self._do(self.restore, self.purge, self.undo_oldest)
            if self.random.random() < 0.3:
                await self._do(self.purge_newer_messages, self.undo_latest, self.undo_latest)
            await self._days(5)
            while self.purges:
                await self._do(self.undo)
            if self.random.random() < 0.6:
                await self._do(self.fail_over)
        except AssertionError as error:
            error.add_note(", ".join(self.story))
            raise

    async def _days(self, count):
        events = [self.produce, self.back_up, self.wait, self.move, self.delete, *self._losses()]
        await self._do(*self.random.choices([*events, *[self.purge, self.undo, self.restore] * 3], k=count))

    def _losses(self):
        """The ways to lose messages without a purge. The queue cannot tell a wrong ack from a right one."""
        return [self.ack, self.reject, self.discard, self.delete_messages]

    async def _do(self, *events):
        for event in events:
            self.story.append(event.__name__)
            await event()

    # Producers, workers and mistakes

    def _define(self):
        self.site.cluster.apply(commands.DefineQueue(JOBS, commands.QueueSettings(), partitions=self.partitions))

    def _send(self):
        name = self.random.choice("ab")
        kind = self.random.choice(self.kinds)
        replace_key = name if "key" in kind else None
        plain_id = name if "id" in kind else None
        dedup_id = PREFIXES[kind] + name if kind in PREFIXES else plain_id
        blob = message_format.pack([message_format.pack_message(b"%d" % len(self.sent))])
        done = self.site.cluster.apply(
            commands.Enqueue(JOBS, [commands.EnqueuePart(0, 0, blob, None, [dedup_id], [replace_key])])
        )
        if not done.reply.messages()[0][3]:
            self.sent.append(Sent(self.cluster, done.wall_ms, replace_key, plain_id))
        elif plain_id is not None:
            windows = [other.at_ms + _WINDOW_MS for other in self.sent if other.plain_id == plain_id]
            assert done.wall_ms < max(windows), f"a job is dropped after the window of {plain_id} has ended"
        self._present()

    async def produce(self):
        for _ in range(self.random.randint(3, 8)):
            self._send()

    async def ack(self):
        for message in await self.site.client.lease("jobs", max=self.random.choice([2, 20])):
            await self.site.client.ack("jobs", [message.receipt])
            self.finished.add(message.body)

    async def reject(self):
        for message in await self.site.client.lease("jobs", max=self.random.choice([2, 20])):
            await self.site.client.reject("jobs", [message.receipt])
            self.finished.add(message.body)

    async def discard(self):
        """A mistyped retention expires all messages."""
        self.finished |= set(self._present())
        settings = commands.QueueSettings(retention_ms=1000)
        self.site.cluster.apply(commands.DefineQueue(JOBS, settings, partitions=self.partitions))
        self.site.replica.later(2)
        self.site.cluster.expire()
        self._define()
        assert not self._present()

    async def delete_messages(self):
        for copy in list(self.site.copy("jobs").messages):
            if self.random.random() < 0.5:
                message_id = f"{copy.queue_number}-{copy.message.priority}-{copy.message.number}"
                await self.site.client.delete_message("jobs", message_id)
                self.finished.add(_body(copy))

    async def wait(self):
        self.site.replica.later(self.random.choice([100, 400]))
        self.site.cluster.expire()

    async def move(self):
        """Moved messages arrive later than messages that are newer."""
        self.renamed |= set(self._present())
        await self.site.client.move_messages("jobs", to="aside")
        await self.site.client.move_messages("aside", to="jobs")

    async def purge_newer_messages(self):
        """The queue ends with messages that no copy may replace, and that are older than those of two purges."""
        await self.produce()
        self.renamed |= set(self._present())
        await self.site.client.move_messages("jobs", to="aside")
        await self._do(self.produce, self.purge, self.produce, self.purge)
        await self.site.client.move_messages("aside", to="jobs")

    async def back_up(self):
        tables = self.site.cluster.members[0].copy_of_tables()
        self.backups.append(Backup(self.cluster, self.site.replica.index, tables, self._present()))

    async def purge(self):
        await self._empty(self.site.client.purge_queue)

    async def delete(self):
        await self._empty(self.site.client.delete_queue)

    async def _empty(self, remove):
        if bodies := self._present():
            await remove("jobs")
            self.site.cluster.expire()
            self._define()
            self.purges[(await self.site.client.archived_purges("jobs")).purges[0].id] = bodies
            self.unpurged.clear()
            self.copied.clear()

    # Repairs

    async def undo_oldest(self):
        await self.undo(min)

    async def undo_latest(self):
        await self.undo(max)

    async def undo(self, choose=None):
        if self.purges:
            purge_id = (choose or self.random.choice)(list(self.purges))
            await self._repair(self.purges.pop(purge_id), "queues", "undelete", "jobs", "--yes", f"--purge={purge_id}")

    async def restore(self):
        backup = self.random.choice(self.backups)
        await self._restore(backup, backup.bodies, "--queue", "jobs", "--add")

    async def _restore(self, backup, bodies, *options):
        head = replace(self.head, cluster_id=backup.cluster, digest=f"{backup.index:032x}")
        self.monkeypatch.setattr(restore, "verify_restorable", lambda _file: head)
        for module in restore_queue, stranded_messages:
            self.monkeypatch.setattr(module, "open_backup", lambda _file: nullcontext(Machine(backup.tables).view()))
        await self._repair(bodies, "restore", str(BACKUP), *options)

    async def fail_over(self):
        """The old site goes on for a while, perhaps with a clock that is ahead, and is backed up twice."""
        await self._do(self.produce)
        replica = self.site.replica
        parted_ms = replica.clock_ms
        standby = self._state()
        shared = len(self.sent)
        self.renamed |= set(range(shared))
        replica.clock_ms += self.random.choice([0, 30_000])
        await self._do(self.ack, self.produce, self.back_up, self.produce, self.back_up)
        old_site = self._state()
        old_backups = self.backups[-2:]
        await self._switch("c2", standby, parted_ms + 3000)
        self.site.cluster.apply(Incarnate())
        self.site.cluster.apply(commands.SkipIds())
        record = replace(recovery(parted_ms, parted_ms + 2000), cluster_id="c2", old_cluster_id="c1")
        self.site.raftq.node.api.shared.members.own = lambda: MemberReport(recoveries=[record])
        await self._do(*self.random.choices([self.produce, self.ack], k=self.random.randrange(2)))
        for backup in self.random.sample(old_backups, 2):
            self.story.append("stranded")
            await self._restore(backup, Counter(body for body in backup.bodies if body >= shared), "--stranded")
        await self._days(2)
        await self._do(self.produce, self.back_up)
        self.story.append("failback")
        await self._switch("c1", old_site, replica.clock_ms + 60_000)
        confirmed = Counter(body for body in self.backups[-1].bodies if self.sent[body].cluster == "c2")
        since = f"{datetime.fromtimestamp(record.point_ms // 1000, UTC):%Y-%m-%d %H:%M:%S}"
        for _ in range(2):
            await self._restore(self.backups[-1], confirmed, "--stranded", "--since", since)

    def _state(self):
        tables = self.site.cluster.members[0].copy_of_tables()
        return tables, set(self.seen), set(self.unpurged), set(self.copied), set(self.finished)

    async def _switch(self, cluster, state, clock_ms):
        member = self.site.cluster.members[0]
        tables, self.seen, self.unpurged, self.copied, self.finished = state
        self.cluster = cluster
        self.site.replica.clock_ms = clock_ms
        member.folder = member.folder.with_name(f"{member.folder.name}-{cluster}")
        await member.restart(tables)

    async def _repair(self, source, *command):
        self.held = set()
        before = self._present()
        first_new = len(self.sent)
        propose = self.site.replica.propose
        rate = self.random.choice(self.producer_rates)

        def after_producers(proposed, *others):
            """These messages are in the log before the copies, but were in no table when the node looked."""
            if isinstance(getattr(proposed, "command", proposed), commands.Enqueue) and self.random.random() < rate:
                self._present()
                self._send()
            return propose(proposed, *others)

        with self.monkeypatch.context() as patch:
            patch.setattr(self.site.replica, "propose", after_producers)
            ended = await self.site.raftq(*command, "--json")
            if ended.code == Exit.REFUSED and "--again" in ended.error:
                self.story.append("--again")
                assert self._present() == before, ended
                self.renamed |= set(source)
                ended = await self.site.raftq(*command, "--json", "--again")
        assert ended.code == 0, ended
        if "--add" in command:
            self._judge_restore(source, ended)
        self._judge(source, before, before + Counter(range(first_new, len(self.sent))), ended)

    # The oracle

    def _judge_restore(self, source, ended):
        """Each message of the backup is in the queue, or is reported as missing."""
        self._present()
        missing = set(source) - self.held
        kinds = "replaced", "duplicate", "gone"
        reported = sum(ended.json["left_out"].get(kind, {"count": 0})["count"] for kind in kinds)
        assert len(missing) <= reported, f"{missing} are not back, and not reported: {ended}"
        for body in missing - self.copied:
            has_stand_in = self._is_superseded(body, self.seen) or self._is_repeated(body, self.held)
            assert has_stand_in, f"{body} is not back, and no message in the queue has its id: {ended}"

    def _judge(self, source, before, live, ended):
        """`live` has the messages from `before`, and those that were sent during the repair."""
        present = self._present()
        counts = Counter({kind: entry["count"] for kind, entry in ended.json["left_out"].items()})
        for body in live - present:
            assert self._is_superseded(body, present), f"{body} was removed, and no newer message has its key: {ended}"
            is_replaced_by_producer = self._is_superseded(body, live - before)
            assert is_replaced_by_producer or body in self.copied, f"a copy has removed the original {body}: {ended}"
        missing = [body for body in source if body not in present and body not in self.finished]
        repetitions = [body for body in missing if not self._is_superseded(body, self.seen)]
        for body in repetitions:
            assert self._is_repeated(body, self.unpurged), f"{body} is lost, {self.sent[body]}: {ended}"
        assert len(repetitions) <= counts["duplicate"], f"{repetitions} are not reported: {ended}"
        for body, count in (present - live).items():
            if body in source and body not in self.renamed:
                assert count + (body in self.copied or body in before) == 1, f"{body} is doubled: {ended}"
        if "fail_over" not in self.story:  # all times are from one clock
            holders = {_body(copy) for copy in self.site.copy("jobs").messages if copy.replace_key is not None}
            successors = (holders | (set(present) - self.keyless)) & set(before)
            outdated = [body for body in present - live if self._is_superseded(body, successors)]
            assert set(outdated) <= self.keyless, f"{outdated} run after their successors: {ended}"
        if "queues" not in ended.json:  # --stranded prints no total of earlier runs
            totals = "messages", "enqueued", "restored_before", "still_present"
            reported = sum(ended.json.get(name, 0) for name in totals)
            if "enqueued" in ended.json:  # a restore counts them in restored_before
                reported += counts["gone"]
            assert reported + counts["repeated"] + counts["replaced"] + counts["duplicate"] == source.total(), ended
        self.copied |= set(present - live) | (self.held - set(live))
        keyless = {_body(copy) for copy in self.site.copy("jobs").messages if copy.replace_key is None}
        self.keyless |= {body for body in keyless if present[body] > 1 or self._is_superseded(body, self.held)}

    def _is_superseded(self, body, others):
        key = self.sent[body].replace_key
        return key is not None and any(other > body and self.sent[other].replace_key == key for other in others)

    def _is_repeated(self, body, holders):
        own = self.sent[body]
        others = [self.sent[other] for other in holders if other != body]
        is_near = [other.plain_id == own.plain_id and abs(other.at_ms - own.at_ms) < _WINDOW_MS for other in others]
        return own.plain_id is not None and any(is_near)

    def _present(self):
        present = Counter(map(_body, self.site.copy("jobs").messages))
        self.seen |= set(present)
        self.held |= set(present)
        self.unpurged |= set(present)
        return present


def _body(copy):
    return int(message_format.unpack_message(copy.message.data).body)
