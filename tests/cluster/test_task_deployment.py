"""A deployment of tasks and its rollback, under load and with a killed leader, lose no job and drop no argument."""

import asyncio
import itertools
import os
import runpy
import subprocess
import sys
from contextlib import asynccontextmanager, suppress

import pytest

from raftq import AsyncClient, RaftqError
from raftq.chaos.clusters.local import LocalCluster

pytestmark = pytest.mark.slow

COMMON = """
from dataclasses import dataclass
from raftq import Worker

worker = Worker()
OPTIONS = {"queue": "deployed", "lease_seconds": 5}

def note(*words):
    with open("runs", "a") as file:
        file.write(" ".join(map(str, words)) + "\\n")
"""
OLD = """
@dataclass
class Order:
    number: int

@worker.task(name="purge", **OPTIONS)
def purge(number: int): note(number, False)

@worker.task(name="ship", **OPTIONS)
def ship(order: Order): note(order.number, False)
"""
NEW = """
@dataclass
class Order:
    number: int
    dry_run: bool = False

@worker.task(name="purge", **OPTIONS)
def purge(number: int, dry_run: bool = False): note(number, dry_run)

@worker.task(name="ship", **OPTIONS)
def ship(order: Order): note(order.number, order.dry_run)

@worker.task(name="added", **OPTIONS)
def added(number: int): note(number, True)
"""
MAIN = """
if __name__ == "__main__":
    import asyncio
    from raftq.worker.failures import unfit_jobs

    unfit_jobs.DELAY_SECONDS_MIN, unfit_jobs.DELAY_SECONDS_MAX = 0.5, 4
    asyncio.run(worker.run())
"""


class Shop:
    """Producers of both releases. Jobs with odd numbers need the new one."""

    def __init__(self, folder, urls, client):
        self.folder, self.confirmed = folder, set()
        self._environment = os.environ | {"RAFTQ_URL": ",".join(urls)}
        self._old, self._new = self._load("old", OLD, client), self._load("new", NEW, client)

    def _load(self, name, source, client):
        (file := self.folder / f"{name}.py").write_text(COMMON + source + MAIN)
        program = runpy.run_path(str(file), run_name=name)
        program["worker"].urls = client
        return program

    async def produce(self):
        old, new = self._old, self._new
        for n in itertools.count():
            calls = [(old["purge"], n), (new["purge"], n, True), (old["ship"], old["Order"](n))]
            calls += [(new["ship"], new["Order"](n, True)), (new["purge"], n), (new["added"], n)]
            task, *arguments = calls[n % 6]
            with suppress(RaftqError):
                await task.aenqueue(*arguments)
                self.confirmed.add(n)
            await asyncio.sleep(0.01 + n / 20_000)  # so that the workers of a slow machine catch up

    def runs(self):
        lines = (self.folder / "runs").read_text().split("\n")[:-1]
        return {(int(number), flag == "True") for number, flag in map(str.split, lines)}

    async def until_run(self, numbers):
        while numbers - {number for number, _ in self.runs()}:
            await asyncio.sleep(0.1)

    async def until_more_old_jobs_have_run(self):
        count = len(self.confirmed) + 30
        while len(self.confirmed) < count:
            await asyncio.sleep(0.1)
        await self.until_run({number for number in self.confirmed if number % 2 == 0})

    async def _start(self, *arguments, **options):
        return await asyncio.create_subprocess_exec(
            sys.executable, *arguments, cwd=self.folder, env=self._environment, **options
        )

    @asynccontextmanager
    async def worker(self, release):
        process = await self._start(f"{release}.py")
        try:
            yield
        finally:
            process.terminate()
            await process.wait()

    async def check(self, release):
        process = await self._start("-m", "raftq", "check", f"{release}:worker", stdout=subprocess.PIPE)
        output, _ = await process.communicate()
        return process.returncode, output.decode()


@pytest.mark.timeout(600)
async def test_a_deployment_and_its_rollback_lose_no_job_and_drop_no_argument(tmp_path):
    (tmp_path / "runs").touch()
    cluster = LocalCluster(tmp_path, 3)
    try:
        await cluster.set_up()
        urls = list(map(cluster.url, cluster.nodes))
        async with AsyncClient(urls) as client, asyncio.TaskGroup() as group:
            shop = Shop(tmp_path, urls, client)
            producing = group.create_task(shop.produce())
            async with shop.worker("old"):
                await shop.until_more_old_jobs_have_run()
                async with shop.worker("new"):
                    while not any(flag for _, flag in shop.runs()):
                        await asyncio.sleep(0.1)
                    await cluster.kill((await client.cluster(of_leader=True)).leader)
                    await shop.until_more_old_jobs_have_run()
                await shop.until_more_old_jobs_have_run()  # after the rollback
                producing.cancel()

            (code, report), (new_code, _) = await asyncio.gather(shop.check("old"), shop.check("new"))
            async with shop.worker("new"):
                await shop.until_run(shop.confirmed)
            assert (await client.stats("deployed.dead"))["ready"] == 0
    finally:
        await cluster.close()

    assert all(flag == bool(number % 2) for number, flag in shop.runs())
    assert (code, new_code) == (40, 0)
    for problem in "no task has the name `added`", "has no parameter `dry_run`", "drop the field `order.dry_run`":
        assert problem in report
    print(len(shop.confirmed), "jobs")
