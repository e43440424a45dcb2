"""A value arrives equal, is refused, or waits: as an argument, as a result, through a chain, and between releases.

docs/reference/values.md lists the exceptions, each of which logs a warning. VALUE_SEEDS=500 runs more seeds.
"""

import asyncio
import dataclasses
import datetime
import enum
import logging
import os
import sys
from types import ModuleType

import pytest

from raftq import JobFailed, Worker
from raftq.cli.check.inspection import Inspector
from tests.worker.helpers import at_work
from tests.worker.memory_worker import with_memory_node
from tests.worker.tasks.generated_releases import generate

pytestmark = pytest.mark.sweep

QUEUE = "raftq.tasks"
QUICK_SEEDS = 12
SEEDS = [
    pytest.param(seed, marks=[pytest.mark.extended] * (seed >= QUICK_SEEDS))
    for seed in range(int(os.environ.get("VALUE_SEEDS", "200")))
]
#: The hazards for which a changed value may be delivered with a warning.
WARNED = {"subclass", "private attribute", "similar classes"}


def shape(value):
    """Describe a value without its `==`, and without the code under test."""
    kind = type(value)
    if isinstance(value, dict):
        return {key: shape(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [*map(shape, value)]
    if isinstance(value, datetime.date):
        return value.isoformat(), isinstance(value, datetime.datetime)
    if isinstance(value, enum.Enum):
        return kind.__name__, value.value
    if not kind.__name__.startswith("Class"):
        return repr(value)
    names = [name for name in ("id", "item", "kind", "note", "dry_run", "_seen") if hasattr(value, name)]
    fields = {name: shape(getattr(value, name)) for name in names}
    if fields.get("dry_run") == "False":  # the default, which the old release lacks
        del fields["dry_run"]
    return kind.__name__, fields


@dataclasses.dataclass
class Release:
    module: ModuleType
    worker: Worker
    take: object
    give: object
    got: list


class Trial:
    """One job or chain, which `sender` enqueues and `runner` serves."""

    def __init__(self, client, caplog, monkeypatch, seed, name):
        self.client, self.caplog = client, caplog
        self.releases = generate(seed)
        self.old = self._load(monkeypatch, f"old_{name}_{seed}", self.releases.old, f"_{name}_{seed}")
        self.new = self._load(monkeypatch, f"new_{name}_{seed}", self.releases.new, f"_{name}_{seed}")
        self.hazards = self.releases.hazards

    def _load(self, monkeypatch, module_name, source, suffix):
        module = ModuleType(module_name)
        monkeypatch.setitem(sys.modules, module_name, module)
        code = compile(source, module_name, "exec", dont_inherit=True)
        exec(code, vars(module))  # noqa: S102 - the test has generated it
        worker, got = Worker(self.client, retries=0), []
        return Release(module, worker, *module.declare(worker, suffix, got), got)

    async def serve(self, release):
        async with at_work(release.worker):
            await asyncio.sleep(2)

    async def waiting(self):
        jobs = [job async for job in self.client.find(QUEUE)]
        assert not any(job.failures for job in jobs)
        return jobs

    async def dead_reasons(self):
        return [letter.dead_letter.reason async for letter in self.client.find(f"{QUEUE}.dead")]

    def check_finds_a_problem(self, release, job):
        bindings = [binding._replace(client=self.client) for binding in release.worker._bindings]
        return bool(Inspector(release.worker, bindings)(job).problems)

    def assert_equal_or_warned(self, received, sent, excuses):
        warnings = [each.message for each in self.caplog.records if each.levelno == logging.WARNING]
        is_warned = any("result" in text for text in warnings)
        assert shape(received) == shape(sent) or (excuses and is_warned), self.releases.new


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize(("sender", "runner"), [("new", "new"), ("new", "old"), ("old", "new")])
@with_memory_node
async def test_an_argument_arrives_equal_is_refused_or_waits(client, caplog, monkeypatch, seed, sender, runner):
    trial = Trial(client, caplog, monkeypatch, seed, f"argument_{sender}_{runner}")
    sender, runner = getattr(trial, sender), getattr(trial, runner)
    try:
        await sender.take.aenqueue(sender.module.value())
    except TypeError:
        assert trial.hazards, trial.releases.new
        return

    [job] = await trial.waiting()
    await trial.serve(runner)
    waits = bool(await trial.waiting())
    assert trial.check_finds_a_problem(runner, job) == waits
    assert not await trial.dead_reasons()
    if waits:
        assert sender is not runner, trial.releases.new
    else:
        assert [*map(shape, runner.got)] == [shape(sender.module.value())], trial.releases.new


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("reader", ["new", "old"])
@with_memory_node
async def test_a_result_arrives_equal_or_its_reader_is_told(client, caplog, monkeypatch, seed, reader):
    trial = Trial(client, caplog, monkeypatch, seed, f"result_{reader}")
    job = await trial.new.give.aenqueue()
    await trial.serve(trial.new)
    assert (await client.job(QUEUE, job.id)).state == "acked"

    try:
        received = await getattr(trial, reader).give.job(job.id).aresult()
    except JobFailed as error:
        assert trial.hazards & {"similar classes", "changing validator"}, trial.releases.new
        assert "the job has succeeded" in str(error)  # noqa: PT017
    else:
        if trial.releases.has_return_annotation:
            excuses = reader == "old" or trial.hazards & {"subclass", "private attribute"}
            trial.assert_equal_or_warned(received, trial.new.module.value(), excuses)


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("runner", ["new", "old"])
@with_memory_node
async def test_the_next_step_gets_an_equal_value_or_none(client, caplog, monkeypatch, seed, runner):
    trial = Trial(client, caplog, monkeypatch, seed, f"chain_{runner}")
    new, runner = trial.new, getattr(trial, runner)
    await new.give.using(then=new.take.using(delay_seconds=3).with_result()).aenqueue()
    await trial.serve(new)
    if reasons := await trial.dead_reasons():
        assert trial.hazards & {"similar classes", "changing validator"}, trial.releases.new
        assert "its result is needed" in reasons[0]
        return

    [job] = await trial.waiting()
    await trial.serve(runner)
    waits = bool(await trial.waiting())
    assert trial.check_finds_a_problem(runner, job) == waits
    assert not await trial.dead_reasons()
    if waits:
        assert runner is not new or "subclass" in trial.hazards, trial.releases.new
    else:
        [received] = runner.got
        excuses = trial.hazards & (WARNED - {"similar classes"} if trial.releases.has_return_annotation else WARNED)
        trial.assert_equal_or_warned(received, new.module.value(), excuses)
