"""Generated chains: each answer about a chain agrees with what has really run."""

import asyncio
from collections import Counter
from dataclasses import dataclass, field
from itertools import count
from random import Random

import pytest

from raftq import AsyncClient, NextMessage, NotFound
from raftq.queues.features.batches import follow_up_backlog
from tests.client.memory_node import URL, MemoryNode
from tests.worker import virtual_time

KEPT = {
    "long": {"result_seconds": 1000, "dead_letter_queue": "dead"},
    "short": {"result_seconds": 100},
    "split": {"result_seconds": 1000, "dead_letter_queue": "dead", "partitions": 2},
}
QUEUES = KEPT | {"unkept": {"dead_letter_queue": "dead"}}
ACTIONS = ["ack"] * 12 + ["reject", "reject", "redrive", "redrive", "cancel", "edit", "ack a dead letter"]


@dataclass
class Step:
    name: str
    queue: str
    when: str | None
    then: list[Step]
    #: What has happened to the step, in order: acked, dead-lettered, removed or redriven.
    events: list[str] = field(default_factory=list)

    def message(self):
        then = [step.message() for step in self.then] or None
        return NextMessage(queue=self.queue, body=self.name, when=self.when, then=then)

    def all(self):
        return [self, *(step for follower in self.then for step in follower.all())]

    def needed(self):
        """Return the steps that run if none fails."""
        return [self, *(step for follower in self.then if follower.when != "failed" for step in follower.needed())]

    def has_failed(self):
        has_callback = any(step.when for step in self.all()[1:])
        has_stopped = has_callback and "dead-lettered" in self.events
        return has_stopped or self.events[-1:] in (["dead-lettered"], ["removed"])

    def truth(self):
        if any(step.has_failed() for step in self.all()):
            return "dead"
        return "acked" if all("acked" in step.events for step in self.needed()) else "unfinished"


class Run:
    """With `is_lossy`, outcomes expire, queues are purged, and one queue stores no outcomes."""

    def __init__(self, client, random, is_lossy):
        self.client, self.random, self.is_lossy = client, random, is_lossy
        self.queues = list(QUEUES if is_lossy else KEPT)
        self.steps, self.chains, self.names = {}, {}, count()
        self.answers = Counter()

    def new_step(self, depth):
        then = [self.new_step(depth + 1) for _ in range(self.random.choice([0, 1, 1, 2]) if depth < 3 else 0)]
        when = self.random.choice([None] * 5 + ["failed", "always"]) if depth else None
        step = Step(f"s{next(self.names)}", self.random.choice(self.queues), when, then)
        self.steps[step.name] = step
        return step

    async def play(self):
        for name in self.queues:
            await self.client.define_queue(name, QUEUES[name])
        for _ in range(3):
            first = self.new_step(0)
            sent = await self.client.queue(first.queue).enqueue(first.name, then=first.message().then)
            self.chains[sent.id] = first

        for _ in range(25):
            await self.act(self.random.choice(ACTIONS + ["purge", "wait", "wait"] * self.is_lossy))
            may_be_sending = self.random.random() < 0.3
            if not may_be_sending:
                await asyncio.sleep(0.1)  # sends the postponed steps
            for message_id, first in self.chains.items():
                await self.check(message_id, first, may_be_sending)

    async def act(self, action):
        client = self.client
        busy = [name for name in self.queues if (await client.stats(name))["ready"]]
        queue = self.random.choice(busy or self.queues)
        if action == "wait":
            await asyncio.sleep(self.random.choice([60, 600]))
        elif action == "purge":
            await client.purge_queue(queue)
        elif action in ("cancel", "edit"):
            for message in [each async for each in client.find(queue)][:1]:
                if action == "edit":
                    await client.edit_message(queue, message.id, body=message.body)
                elif await client.cancel_message(queue, message.id):
                    self.steps[message.body].events.append("removed")
        elif action == "redrive":
            for letter in [each async for each in client.find("dead")]:
                await client.redrive_messages("dead", [letter.id])
                self.steps[letter.body].events.append("redriven")
        elif action == "ack a dead letter":
            for letter in await client.lease("dead"):
                await client.ack("dead", [letter.receipt])
                self.steps[letter.body].events.append("removed")
        elif leased := await client.lease(queue, max=2 if action == "ack" else 1):
            await self.settle(queue, leased, action)

    async def settle(self, queue, leased, action):
        receipts = [message.receipt for message in leased]
        if action == "ack":
            await self.client.ack(queue, receipts, results=[message.body for message in leased])
        else:
            await self.client.reject(queue, receipts)

        failure = "dead-lettered" if "dead_letter_queue" in QUEUES[queue] else "removed"
        for message in leased:
            self.steps[message.body].events.append("acked" if action == "ack" else failure)

    async def check(self, message_id, first, may_be_sending):
        truth = first.truth()
        try:
            job = await self.client.job(first.queue, message_id, chain=True)
        except NotFound:
            assert self.is_lossy
            self.answers["unknown"] += 1
            return

        answer = job.state if job.has_ended else "unfinished"
        self.answers[answer] += 1
        # Where an outcome is missing, a step that still waits is all that is known of a failed chain.
        may_lag = self.is_lossy if truth == "dead" else may_be_sending
        assert answer == truth or (may_lag and answer == "unfinished")
        if answer == "acked":
            needed = first.needed()
            last = next(step for step in needed if len(step.needed()) == 1)
            assert (job.result, job.queue) == (last.name, last.queue)
            listed = (await self.client.story(message_id)).chain
            assert [(step.queue, step.state) for step in listed] == [(step.queue, "acked") for step in needed[1:]]


def answers_of(seed, is_lossy):
    answers = Counter()

    async def play():
        async with AsyncClient(URL, transport=MemoryNode()) as client:
            run = Run(client, Random(seed), is_lossy)
            await run.play()
            answers.update(run.answers)

    virtual_time.run(play())
    return answers


@pytest.mark.parametrize("is_lossy", [False, True])
@pytest.mark.parametrize(
    "seeds", [range(4), pytest.param(range(4, 150), marks=pytest.mark.extended)], ids=["few", "many"]
)
def test_each_answer_agrees_with_what_has_run(seeds, is_lossy, monkeypatch):
    monkeypatch.setattr(follow_up_backlog, "FOLLOW_UPS_PER_ENTRY_MAX", 1)
    answers = sum((answers_of(seed, is_lossy) for seed in seeds), Counter())
    assert answers.keys() == {"acked", "dead", "unfinished", *["unknown"] * is_lossy}
