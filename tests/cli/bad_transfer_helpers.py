"""A bad day of `raftq write` and `raftq read`: the command is interrupted, its queue changes, and it runs again."""

from collections import Counter

from raftq import NewMessage
from raftq.node.exit_codes import Exit
from tests.cli.bad_day_helpers import _INTERRUPTED, BadDay


class BadTransfer(BadDay):
    def __init__(self, site, monkeypatch, seed):
        super().__init__(site, monkeypatch, seed)
        self.tool, self.target, self.is_legacy = ("write", "read")[seed % 2], "jobs", False
        self.story, self._file = [self.tool], site.raftq.folder / "lines"
        self.command = [self.tool, "jobs", "lines", "--batch", "2", *["--until-empty", "0"] * (self.tool == "read")]

    async def _prepare(self):
        await self.client.define_queue("jobs", {"partitions": self.random.choice([None, None, 2])})
        if self.tool == "write":
            self._file.write_text("".join(f"{body}\n" for body in sorted(self.bodies)))
        else:
            await self.client.enqueue("jobs", [NewMessage(body=body) for body in sorted(self.bodies)])

    def _events(self):
        return [self.ack, self.expire, self.purge, self.purge_partition, self.delete, self.change_leader]

    async def ack(self):
        if self._info() is not None:
            for message in await self.client.lease("jobs", max=self.random.randint(1, 3)):
                await self.client.ack("jobs", [message.receipt])
                self.finished[int(message.body)] += 1

    def _lines(self):
        has_lines = self.tool == "read" and self._file.exists()
        return Counter(map(int, self._file.read_text().split())) if has_lines else Counter()

    async def _run(self, fails_at):
        with self._failing(fails_at):
            ended = await self.site.raftq(*self.command, "--json")
        self.story.append(f"exit code {ended.code} (failure at {fails_at})")
        everywhere = self._present() + self.finished + self._lines()
        assert max(everywhere.values(), default=0) <= 1, f"lines are doubled: {everywhere} after {ended}"
        if ended.code == Exit.FILE_REFUSED:
            assert self.was_emptied, ended
            if self.tool == "read":  # the lines that it may have acked are kept
                everywhere += Counter(map(int, (self.site.raftq.folder / "lines.raftq-read.lines").read_text().split()))
                assert not self.bodies - set(everywhere) - self.removed
            else:
                assert (await self.site.raftq(*self.command, "--again")).code == 0
                self._check_complete(set())
            return False
        if ended.code == _INTERRUPTED:
            return True
        assert ended.code == 0, ended
        if self.tool == "read":
            assert (ended.json["lines"], self._present()) == (self._lines().total(), Counter())
            assert not self.bodies - set(everywhere) - self.removed
        else:
            assert ended.json["lines"] == len(self.bodies)
            is_reported = ended.json["queue_replaced"] and "purged" in ended.error
            self._check_complete(self.removed if is_reported else set())
        return True
