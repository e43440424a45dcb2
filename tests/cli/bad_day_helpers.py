"""An operator's bad day: a repair is interrupted, things happen to its target, and the operator runs it again.

The seed decides everything. The oracle knows each confirmed message by its body, which is a number.
"""

import asyncio
from collections import Counter
from contextlib import contextmanager
from random import Random

import msgspec

from raftq import AsyncClient, NewMessage
from raftq.api.repairs import purge_cache, queue_copy
from raftq.api.repairs.targets import Target
from raftq.api.trackers.member_reports import MemberReport
from raftq.client.connection.http.transport import AiohttpTransport
from raftq.client.errors import NotFound
from raftq.node.exit_codes import Exit
from raftq.queues import message_format
from raftq.queues.features import queue_moves
from raftq.queues.reads import END
from raftq.replication.replica import OutcomeUnknown
from tests.cli.queue_copy_helpers import restore_without_identities
from tests.cli.restore_queue_helpers import BACKUP
from tests.cli.stranded_messages_helpers import recovery

#: Tool -> its command, and the queue that it fills.
TOOLS = {
    "restore": (f"restore {BACKUP} --queue jobs --add", "jobs"),
    "undo": ("queues undelete jobs --yes", "jobs"),
    "stranded": (f"restore {BACKUP} --stranded", "jobs"),
    "undo --to": ("queues undelete jobs --yes --to new", "new"),
    "replay": ("archive replay jobs --yes", "jobs"),
    "move": ("move jobs --to new", "new"),
}
_EXPIRES_SECONDS = 600
_INTERRUPTED = 130


class BadDay:
    def __init__(self, site, monkeypatch, seed):
        self.site, self.client, self.monkeypatch = site, site.client, monkeypatch
        self.random = random = Random(seed)
        self.tool = list(TOOLS)[seed % len(TOOLS)]
        self.command, self.target = TOOLS[self.tool][0].split(), TOOLS[self.tool][1]
        self.bodies, self.mortal = set(range(random.randint(4, 11))), set()
        #: The messages that were acked or cancelled in the target, and those that it has got and not lost in a purge.
        self.finished, self.arrived = Counter(), set()
        #: The messages that the operator has purged or deleted, and those that have expired.
        self.removed, self.expired = set(), set()
        self.was_emptied = self.has_other_causes = self.was_done = False
        self.is_legacy = random.random() < 0.25
        self.story, self._partitions = [self.tool], None

    async def check(self):
        self.monkeypatch.setattr(queue_copy, "PAGE_MESSAGES", 3)
        self.monkeypatch.setattr(queue_moves, "SHORT_STEP_MESSAGES_MAX", 2)
        try:
            await self._prepare()
            for attempt in range(self.random.randint(1, 3)):
                with self._as_released_nodes(self.is_legacy and not attempt):
                    if not await self._run(self.random.randrange(2, 12 if "undo" in self.tool else 7)):
                        return
                for event in self.random.choices(self._events(), k=self.random.randint(1, 2)):
                    self.story.append(event.__name__)
                    await event()
            await self._run(None)
        except AssertionError as error:
            error.add_note(", ".join(self.story))
            raise

    async def _prepare(self):
        site, random = self.site, self.random
        await self.client.define_queue("jobs", {"partitions": random.choice([None, None, 2])})
        start_ms = site.replica.clock_ms
        for body in sorted(self.bodies):
            options = (
                {} if self.tool == "replay" else random.choice([{}, {}, {}, {"priority": 3}, *self._options(body)])
            )
            self.mortal |= {body} if "expires_seconds" in options else set()
            await self.client.enqueue("jobs", [NewMessage(body=body, group=f"g{body}", **options)])
        middle_ms = random.randint(start_ms, site.replica.clock_ms)
        record = msgspec.structs.replace(recovery(middle_ms, start_ms), committed_ms=start_ms)
        site.raftq.node.api.shared.members.own = lambda: MemberReport(recoveries=[record])
        site.back_up()
        if self.tool == "replay":
            while leased := await self.client.lease("jobs", max=100):
                await self.client.ack("jobs", [message.receipt for message in leased])
        elif self.tool != "move":
            await random.choice([self.client.purge_queue, self.client.delete_queue])("jobs")
            site.cluster.expire()
        if "undo" in self.tool:
            self.command += ["--purge", str((await self.client.archived_purges("jobs")).purges[0].id)]
        elif self.tool == "restore" and self._info() is None and random.random() < 0.4:
            await self.client.define_queue("jobs", {"partitions": 3})
        self.is_legacy &= self.tool != "move"

    def _options(self, body):
        waits = {"wait_for": f"s{body}", "delay_seconds": 86_400, "replace_key": f"k{body}"}
        return [{"expires_seconds": _EXPIRES_SECONDS}, {"expires_seconds": _EXPIRES_SECONDS}, waits]

    # Running the tool

    async def _run(self, fails_at):
        """Run the command and check it. Return False if it has stopped, and the operator has started again."""
        before = self._present()
        with self._failing(fails_at):
            ended = await self.site.raftq(*self.command, "--json")
        self.story.append(f"exit code {ended.code} (failure at {fails_at})")
        present = self._present()
        self.arrived |= set(present)
        doubled = [body for body, count in (present + self.finished).items() if count > 1]
        assert not doubled, f"{doubled} are doubled: {ended}"
        if ended.code == Exit.REFUSED and "--again" in ended.error:
            meets_unidentified_copies = self.is_legacy and "without identities" in ended.error
            assert self.was_emptied or meets_unidentified_copies, ended
            assert self.has_other_causes or self.is_legacy, f"nothing has run: {ended}"
            ended = await self.site.raftq(*self.command, "--json", "--again")
            assert ended.code == 0, ended
            self._check_complete(set())
            return False
        if ended.code == _INTERRUPTED and self.tool in ("undo", "undo --to", "replay") and not self.was_done:
            # The last step may have been saved.
            plan = await self.site.raftq(*self.command, "--json", "--dry-run")
            ended = plan if plan.code == 0 and plan.json["done"] else ended
        if ended.code != _INTERRUPTED:
            assert ended.code == 0, ended
            self._check_result(ended, added=present.total() - before.total())
        return True

    def _check_result(self, ended, added):
        result = ended.json
        if self.tool == "move":
            assert (result["moved"], self._present("jobs")) == (added, Counter()), ended
            self._check_complete(self.removed)
        elif self.tool == "restore":
            left_out = result["left_out"].get("expired", {"count": 0})["count"]
            assert result["messages"] == added, ended
            assert added + result["restored_before"] + left_out == len(self.bodies), ended
            self._check_complete(set())
        elif self.tool == "stranded":
            assert sum(result["queues"].values()) == added, ended
            self._check_complete(set())
        elif self.was_done:
            assert not added, ended
            assert not self.removed or "was purged or deleted since" in ended.error or self.is_legacy, ended
        else:
            assert result["enqueued"] == len(self.arrived), ended
            self._check_complete(set())
            self.was_done, self.removed = True, set()

    def _check_complete(self, excused):
        lost = self.bodies - set(self._present()) - set(self.finished) - self.expired - excused
        assert not lost, f"{lost} are lost"

    @contextmanager
    def _failing(self, fails_at):
        """Lose the leader before or after it applies a command. The operator gives up, or the client retries."""
        replica, send = self.site.replica, AiohttpTransport.send
        propose, count = replica.propose, 0
        is_applied, gives_up = self.random.random() < 0.5, self.random.random() < 0.8

        async def fail(*arguments):
            if is_applied:
                await propose(*arguments)
            raise OutcomeUnknown("the leader was lost")

        def unreliable(*arguments):
            nonlocal count
            count += 1
            return asyncio.ensure_future(fail(*arguments)) if count == fails_at else propose(*arguments)

        async def interrupted(transport, exchange):
            nonlocal gives_up
            response = await send(transport, exchange)
            if gives_up and exchange.method != "GET" and fails_at is not None and count >= fails_at:
                gives_up = False
                raise _Interrupt
            return response

        def run_until_interrupted(main):
            try:
                return run(main)
            except _Interrupt:
                raise KeyboardInterrupt from None

        run = asyncio.run
        with self.monkeypatch.context() as patch:
            patch.setattr(replica, "propose", unreliable)
            patch.setattr(AiohttpTransport, "send", interrupted)
            patch.setattr(asyncio, "run", run_until_interrupted)
            yield

    @contextmanager
    def _as_released_nodes(self, is_released):
        """Store what a repair by 0.9.0 stored: no mark, no identities, and no record of a restore's beginning."""

        async def never(*_):
            return False

        async def begin_without_record(client, queue, *_, **__):
            """The command of that release took the suffixes of its request ids from the queue's numbers."""
            try:
                count = (await client.queue_settings(queue))["partitions"]
            except NotFound:
                return {"warnings": []}

            partitions = []
            for name in [f"{queue}.{index}" for index in range(count or 0)] or [queue]:
                page = await client.peek(name, state="any", limit=1, cursor=END)
                number, _, next_sequence = page.cursor.partition("-")
                partitions.append({"number": int(number), "next_sequence": int(next_sequence), "suffix": number})
            suffix = partitions[0]["suffix"]
            return {"partitions": partitions, "suffix": suffix, "continues": False, "warnings": [], "salt": ""}

        with self.monkeypatch.context() as patch:
            if is_released:
                self.story.append("by 0.9.0")
                patch.setattr(Target, "must_start_again", never)
                restore_without_identities(patch)
                patch.setattr(AsyncClient, "begin_restore", begin_without_record)
            yield

    # What happens between two runs

    def _events(self):
        events = [self.ack, self.cancel, self.expire, self.expire, self.purge, self.purge, self.purge_partition]
        events += [self.replace, self.change_leader]
        # A restore by 0.9.0 leaves no trace outside of its queue.
        return (
            events if self.is_legacy and self.tool in ("restore", "stranded") else [*events, self.delete, self.delete]
        )

    async def ack(self):
        if self._info() is not None:
            for message in await self.client.lease(self.target, max=self.random.randint(1, 3)):
                await self.client.ack(self.target, [message.receipt])
                self.finished[message.body] += 1
                self.has_other_causes = True

    async def cancel(self):
        if copies := [copy for copy in self._copies(self.target) if _body(copy) in self.bodies]:
            copy = self.random.choice(copies)
            await self.client.cancel_message(
                self.target, f"{copy.queue_number}-{copy.message.priority}-{copy.message.number}"
            )
            self.finished[_body(copy)] += 1
            self.has_other_causes = True

    async def expire(self):
        self.site.replica.later(_EXPIRES_SECONDS + 1)
        self.site.cluster.expire()
        self.expired |= self.mortal
        self.has_other_causes |= bool(self.mortal)

    async def replace(self):
        """A producer replaces a message of its own."""
        if self._info() is not None:
            for _ in range(2):
                message = NewMessage(body=-1, group="own", replace_key="own", delay_seconds=86_400)
                await self.client.enqueue(self.target, [message])
            self.has_other_causes = True

    async def purge(self):
        await self._empty(self.client.purge_queue, self.target)

    async def purge_partition(self):
        if (info := self._info()) is not None and info.partitions:
            await self._empty(self.client.purge_queue, f"{self.target}.{self.random.randrange(info.partitions)}")
            self.has_other_causes = True  # the other partitions still have their messages

    async def delete(self):
        await self._empty(self.client.delete_queue, self.target)
        if self.tool == "replay" or self.random.random() < 0.3:
            await self.client.define_queue(self.target, {"partitions": self._partitions})

    async def _empty(self, remove, queue):
        if (info := self._info()) is not None:
            self._partitions, before = info.partitions, set(self._present())
            await remove(queue)
            self.site.cluster.expire()
            gone = before - set(self._present())
            self.removed, self.arrived, self.was_emptied = self.removed | gone, self.arrived - gone, True

    async def change_leader(self):
        """The next leader has nothing in memory."""
        await self.site.cluster.members[0].restart()
        cache = purge_cache.cache_of(self.site.raftq.node.api.shared)
        for purge_id in list(cache._tasks):
            cache.drop(purge_id)

    def _info(self):
        return self.site.replica.stale().queue(f"default/{self.target}")

    def _copies(self, queue):
        return [] if (copy := self.site.copy(queue)) is None else list(copy.messages)

    def _present(self, queue=None):
        return Counter(body for body in map(_body, self._copies(queue or self.target)) if body in self.bodies)


class _Interrupt(BaseException):
    """Stands for Ctrl-C while the event loop runs."""


def _body(copy):
    return int(message_format.unpack_message(copy.message.data).body)
