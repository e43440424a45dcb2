"""Runs a command while a proxy replaces one of its responses, and compares the effect with an undisturbed run."""

import asyncio
import re
import sys
from collections import Counter
from contextlib import asynccontextmanager
from itertools import count
from types import ModuleType
from typing import NamedTuple

from raftq import AsyncClient, NewMessage, Schedule, Worker
from raftq.client.connection.http.transport import AiohttpTransport, Response
from raftq.queues import message_format
from raftq.replication.replica import PeerStatus
from tests.api.archive.conftest import Cluster
from tests.cli.conftest import Raftq
from tests.cli.repairs_helpers import Site
from tests.cli.restore_queue_helpers import BACKUP

#: Words in capitals stand for what `Stage` has prepared.
COMMANDS = [
    "enqueue jobs new", "lease jobs", "ack jobs RECEIPT", "nack jobs RECEIPT", "signal jobs paid yes",
    "messages release jobs RECEIPT", "messages reject jobs RECEIPT", "messages extend jobs RECEIPT",
    "messages edit jobs READY edited --yes", "messages cancel jobs READY --yes", "messages delete jobs READY --yes",
    "messages delete paused --group bob --yes", "messages ready jobs DELAYED", "messages redrive dead DEAD",
    "messages reschedule jobs DELAYED --delay 2h", "messages lookup jobs --dedup-id ada",
    "messages find acked", "messages show jobs ACKED", "leases end jobs --group ada --yes",
    "queues create new", "queues create jobs --lease-seconds 7", "queues set jobs --lease-seconds 7",
    "queues pause jobs", "queues resume paused", "queues redrive dead", "queues purge jobs --yes",
    "queues delete paused --yes", "queues undelete purged --yes", "move paused --to new",
    "archive replay jobs --yes", "archive forget jobs --yes",
    "topics create new", "topics subscribe news paused", "topics unsubscribe news jobs", "topics publish news hello",
    "topics delete news --yes", "schedules set new tick --every 1h --queue jobs", "schedules run shop-old",
    "schedules pause shop-old", "schedules resume shop-old", "schedules delete shop-old --yes",
    "batches create new", "batches close open", "batches cancel open",
    f"restore {BACKUP} --queue purged --add", f"restore {BACKUP} --stranded",
    "write new lines.txt", "write new written.txt", "read paused out.txt --until-empty 0 --batch 2",
    "apply renamed.toml --yes", "apply discarding.toml --yes", "apply renamed.toml --dry-run",
    "check release:worker --strict --fail-on-reject", "why jobs", "export --name shop",
    "cluster add n9 --standby --peer-address h:1 --no-wait", "cluster promote n9", "cluster demote n9",
    "cluster replace n9 n8 --peer-address h:1 --no-wait", "cluster remove n9", "cluster can-restart n1",
    "tokens create new --grant read:*", "tokens revoke TOKEN",
]  # fmt: skip
_APPLIED = 'name = "shop"\n[queues.jobs]\n[schedules.shop-%s]\ncron = "0 7 * * *"\nqueue = "jobs"\n'
_PAGES = {200: b"<html>Welcome</html>", 400: b"Bad Request", 404: b'{"message": "no route"}', 502: b"Bad Gateway"}


class Fault(NamedTuple):
    #: Position among the command's requests.
    position: int
    status: int
    #: Whether the node has got the request.
    is_forwarded: bool


class Result(NamedTuple):
    code: int
    output: str
    state: dict
    #: The bodies in all queues and in the file that `read` writes.
    bodies: Counter
    requests: int


class Stage:
    """Prepares the same cluster again for each run."""

    def __init__(self, serve, folder, monkeypatch):
        self._serve, self._folders, self._monkeypatch = serve, (folder / str(n) for n in count()), monkeypatch

    @asynccontextmanager
    async def _site(self):
        (folder := next(self._folders)).mkdir()
        cluster = Cluster(self._serve, folder)
        node = (await cluster.start()).node
        node.replica.clock_ms = 1_800_000_000_000
        self._monkeypatch.setattr("time.time", lambda: node.replica.clock_ms / 1000)
        try:
            async with AsyncClient(node.url) as client:
                yield Site(cluster, Raftq(node, folder), client, self._monkeypatch)
        finally:
            await cluster.members[0].archive.close()

    async def _prepare(self, site, command):
        client, folder, words = site.client, site.raftq.folder, {}
        await client.define_queue("jobs", {"dead_letter_queue": "dead", "lease_seconds": 3600})
        bodies = ["acked", "dead", "leased", "ready", "other"]
        await client.enqueue("jobs", [NewMessage(body=body, group="ada") for body in bodies])
        acked, dead, leased = await client.lease("jobs", max=3)
        await client.ack("jobs", [acked.receipt])
        await client.reject("jobs", [dead.receipt])
        words["DELAYED"] = (await client.queue("jobs").enqueue("delayed", delay_seconds=3600)).id
        words |= {"READY": (await client.peek("jobs")).messages[0].id, "RECEIPT": leased.receipt, "ACKED": acked.id}
        words["DEAD"] = (await client.peek("dead")).messages[0].id
        for queue in "paused", "purged":
            await client.enqueue(queue, [NewMessage(body=f"{queue} {number}", group="bob") for number in range(3)])
        if command.startswith("queues resume"):
            await client.pause("paused")
        site.back_up()
        await client.purge_queue("purged")
        site.cluster.expire()
        await client.define_topic("news")
        await client.subscribe("news", "jobs")
        await client.batch("open").create()
        for name in "lines", "written":
            (folder / f"{name}.txt").write_text("one\ntwo\nthree\n")
        (folder / "discarding.toml").write_text('name = "other"\n[queues.paused]\nretention_seconds = 60\n')
        (folder / "renamed.toml").write_text(_APPLIED % "old")
        if command.startswith("apply"):
            assert (await site.raftq("apply", "renamed.toml", "--yes")).code == 0
        else:
            await client.define_schedule(
                "shop-old", Schedule(cron="0 7 * * *", queue="jobs", message=NewMessage(body="tick"))
            )
        (folder / "renamed.toml").write_text(_APPLIED % "new")
        if "written.txt" in command:
            assert (await site.raftq(*command.split())).code == 0
        if command.startswith("cluster remove"):
            site.replica.members = [PeerStatus("n9", "", "", "follower", True, True, 0, 0, "0")]
        if "TOKEN" in command:
            words["TOKEN"] = (await site.raftq("tokens", "create", "old", "--grant", "read:*", "--json")).json["id"]
        module = ModuleType("release")
        module.worker = Worker()
        module.worker.handler("paused")(_takes_numbers)
        self._monkeypatch.setitem(sys.modules, "release", module)
        site.replica.later(120)
        return [words.get(word, word) for word in command.split()]

    async def run(self, command, fault=None):
        async with self._site() as site:
            arguments = await self._prepare(site, command)
            before, send, positions = _bodies(site), AiohttpTransport.send, count()

            async def through_proxy(transport, exchange):
                if next(positions) != getattr(fault, "position", None):
                    return await send(transport, exchange)
                if fault.is_forwarded:
                    await send(transport, exchange)
                return Response(fault.status, {"Server": "proxy"}, _PAGES[fault.status])

            with self._monkeypatch.context() as patch:
                patch.setattr(AiohttpTransport, "send", through_proxy)
                running = asyncio.ensure_future(site.raftq(*arguments))
                needs_timers = command.startswith(("archive forget", "queues redrive"))
                while needs_timers and not (await asyncio.wait([running], timeout=0.01))[0]:
                    site.cluster.expire()
                ended = await running
            if ended.code and command.startswith(("read", "write")):  # these promise to resume
                ended = await site.raftq(*arguments)
            site.cluster.expire()
            output = re.sub(r"http://\S+|rq_\S+|\b[0-9a-f]{16}\b|[\d.]+ m?s\b|\d\d:\d\d:\d\d\S*", "", ended.out)
            return before, Result(ended.code, output, await _state(site), _bodies(site), next(positions))


def _takes_numbers(number: int) -> None: ...


def _bodies(site):
    view, found = site.replica.stale(), Counter()
    for name in "jobs", "dead", "paused", "purged", "new":
        if view.queue(f"default/{name}") is not None:
            bodies = (message_format.unpack_message(copy.message.data).body for copy in site.copy(name).messages)
            found.update(bytes(body).decode().strip('"') for body in bodies)
    if (file := site.raftq.folder / "out.txt").exists():
        found.update(file.read_text().splitlines())
    return found


async def _state(site):
    client = site.client
    queues = {queue["name"]: queue for queue in await client.queues()}
    stats = {name: await client.stats(name) for name in queues}
    return {
        "settings": {name: (it["lease_seconds"], it["retention_seconds"], it["paused"]) for name, it in queues.items()},
        "counts": {name: (it["ready"], it["delayed"], it["leased"]) for name, it in stats.items()},
        "topics": {each["name"]: await client.subscriptions(each["name"]) for each in await client.topics()},
        "schedules": {each["name"]: each["paused"] for each in await client.schedules()},
        "batches": {each.name: each.state for each in await client.batches()},
        "signals": [each.name for each in await client.signals("jobs")],
        "archive": len((await client.archived("jobs")).messages),
        "tokens": sorted(each.name for each in await client.tokens()),
        "members": set(map(repr, site.replica.asked)),
    }


def check(before: Counter, right: Result, got: Result):
    """The command ends with the right result, or it fails, and has removed or added nothing that it should not."""
    if got.code == right.code == 0:
        assert (got.state, got.bodies) == (right.state, right.bodies)
    else:
        assert got.code, "a command that should fail has succeeded"
        assert not (before & right.bodies) - got.bodies, "messages are lost"
        assert not got.bodies - (before | right.bodies), "messages are doubled"
