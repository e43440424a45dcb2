"""Repairs that build on each other: backups after repairs, targets of other names, and changing partitions.

Nothing else runs during a repair, so the oracle is exact. Each message of a backup is in the target afterwards, or is
counted for a true reason. And in an existing queue of another name, no copy makes the queue drop a producer's job.
"""

import itertools
from collections import Counter
from contextlib import nullcontext
from random import Random

from msgspec.structs import replace

from raftq import NewMessage
from raftq.api.repairs import queue_copy
from raftq.cli.backups import restore_queue
from raftq.node.exit_codes import Exit
from raftq.node.offline import restore
from raftq.queues import message_format
from raftq.queues.machine import Machine
from tests.cli.restore_queue_helpers import BACKUP


class RepairChain:
    def __init__(self, site, monkeypatch, seed):
        self.site = site
        self.monkeypatch = monkeypatch
        self.random = Random(seed)
        self.head = restore.verify_restorable(BACKUP)
        self.bodies = itertools.count()
        #: Body -> its replace key. A higher body is newer.
        self.keys = {}
        #: The log index, the tables and the messages of `jobs`, for each backup.
        self.backups = []
        #: The bodies of which a queue may have several messages with different identities.
        self.multiplied = set()
        self.story = []

    async def check(self):
        self.monkeypatch.setattr(queue_copy, "PAGE_MESSAGES", 3)
        await self._define("jobs")
        await self._define("other")

        events = [self.produce, self.back_up]
        for _ in range(3):
            events.append(self.random.choice([self.undo, self.replay, self.restore, self.recreate]))
            events += self.random.sample([self.produce, self.back_up, self.back_up, self.lose], 2)
            events += [self.random.choice([self.lose, self.lose, self.recreate]), self.restore]

        try:
            for event in events:
                self.story.append(event.__name__)
                await event()
        except AssertionError as error:
            error.add_note(", ".join(self.story))
            raise

    async def _define(self, queue):
        await self.site.client.define_queue(queue, {"partitions": self.random.choice([None, 2, 3])})

    async def produce(self):
        partitions = self.site.copy("jobs").info.partitions
        for body in itertools.islice(self.bodies, 6):
            fields = {"priority": self.random.choice([0, 0, 5])}
            if self.random.random() < 0.5:
                fields["replace_key"] = self.keys[body] = self.random.choice("ab")
            else:
                fields |= {"dedup_id": f"job-{body}", "dedup_until": self.random.choice([None, "done", "leased"])}
            queue = f"jobs.{self.random.randrange(partitions)}" if partitions else "jobs"
            await self.site.client.enqueue(queue, [NewMessage(body=body, **fields)])

    async def back_up(self):
        tables = self.site.cluster.members[0].copy_of_tables()
        self.backups.append((self.site.replica.index, tables, self._messages("jobs")))

    async def lose(self):
        for queue in "jobs", "other":
            for message_id in self._messages(queue):
                if self.random.random() < 0.3:
                    await self.site.client.delete_message(queue, message_id)

    async def recreate(self):
        await self.site.client.delete_queue("jobs")
        self.site.cluster.expire()
        await self._define("jobs")

    async def replay(self):
        if leased := await self.site.client.lease("jobs", max=4):
            await self.site.client.ack("jobs", [message.receipt for message in leased])
            self.multiplied |= {message.body for message in leased}
            await self._run("archive", "replay", "jobs", "--since", "1h ago", "--yes", "--partial")

    async def undo(self):
        if self._messages("jobs"):
            await self.site.client.purge_queue("jobs")
            self.site.cluster.expire()
            target = self.random.choice(["jobs", "jobs", "other"])
            await self._run("queues", "undelete", "jobs", "--to", target, "--yes", "--partial")
            self._check_ids()

    async def restore(self):
        index, tables, source = self.random.choice([self.backups[-1], self.random.choice(self.backups)])
        head = replace(self.head, cluster_id=self.site.replica.status().cluster_id, digest=f"{index:032x}")
        self.monkeypatch.setattr(restore, "verify_restorable", lambda _file: head)
        self.monkeypatch.setattr(restore_queue, "open_backup", lambda _file: nullcontext(Machine(tables).view()))
        target = self.random.choice(["jobs", "jobs", "other"])
        command = "restore", str(BACKUP), "--queue", "jobs", "--as", target, "--add"

        before = self._messages(target)
        report = await self._run(*command)
        after = self._messages(target)
        assert report["messages"] == len(after.keys() - before.keys()), f"the added messages are miscounted: {report}"
        self._check_report(source, after, report)
        self._check_ids()

        report = await self._run(*command)
        assert self._messages(target).keys() == after.keys(), f"a repeated restore has changed the queue: {report}"
        self._check_report(source, after, report)

    async def _run(self, *command):
        ended = await self.site.raftq(*command, "--json")
        if ended.code == Exit.REFUSED and "--again" in ended.error:
            self.story.append("--again")
            self.multiplied |= set(range(next(self.bodies)))
            ended = await self.site.raftq(*command, "--json", "--again")
        assert ended.code == 0, ended
        return ended.json

    def _check_report(self, source, target, report):
        counts = Counter({kind: entry["count"] for kind, entry in report["left_out"].items()})
        present = Counter(map(_body, target.values()))
        expected = Counter(map(_body, source.values()))
        gone = Counter(_body(source[each]) for each in report["left_out"].get("gone", {}).get("details", []))
        assert gone.total() == counts["gone"], report
        assert set(gone & present) <= self.multiplied, f"messages in the queue are reported as gone: {report}"

        others = expected - present - gone
        assert others.total() <= counts["replaced"], f"messages are neither back nor reported: {others}, {report}"
        assert all(map(self._has_successor, others)), f"no newer message has replaced them: {others}, {report}"

        skipped = report["restored_before"] + report["still_present"] + counts["replaced"] + counts["duplicate"]
        assert report["messages"] + skipped == len(source), report

    def _check_ids(self):
        held = [copy.dedup_id for copy in self._messages("other").values() if copy.dedup_id is not None]
        assert not held, f"copies hold dedup ids in another queue: {held}"

    def _has_successor(self, body):
        return any(other > body and key == self.keys.get(body) for other, key in self.keys.items())

    def _messages(self, queue):
        copies = self.site.copy(queue).messages
        return {f"{copy.queue_number}-{copy.message.priority}-{copy.message.number}": copy for copy in copies}


def _body(copy):
    return int(message_format.unpack_message(copy.message.data).body)
