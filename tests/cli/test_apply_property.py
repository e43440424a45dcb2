"""After random files and an interruption at any request, a second run of `raftq apply` succeeds, a third has an empty
plan, and no message is lost."""

import random
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
import tomlkit

from raftq.cli.apply.declarations import Declarations
from raftq.cli.apply.export import read_cluster
from raftq.cli.apply.plan import make_plan
from raftq.cli.apply.sources import Sources
from raftq.client.connection.http.transport import AiohttpTransport, Exchange, Response
from raftq.client.json_text_client import JsonTextClient
from raftq.queues.commands import Expire
from tests.client.fake_nodes import IMPATIENT, Node

#: Queue -> the settings that cannot change while it has messages.
FIXED = {"a": {}, "b.dead": {"partitions": 2}, "c": {"max_leased_per_group": 2}}
SETTINGS = {
    "lease_seconds": [0.0014, "1m", 30],
    "retention_seconds": ["10m", "14d"],
    "max_failures": [3, 20],
    "backoff": ["1s:2:5m", {"initial_seconds": 0.5}, {"initial_seconds": "1s", "factor": 1.23456}],
    "max_bytes": ["1MiB", 10**9],
    "max_leased": [1, 7],
    "result_seconds": ["1h"],
    "archive": ["on", "off", "no-bodies"],
}
FILTERS = [{}, {"size": [1]}, {"size": [True]}, {"$body": {"total": [{"numeric": [">", 1.5]}]}}]
TIMES = [
    {"cron": "@yearly"},
    {"cron": " 0 7 * * mon-sun", "time_zone": "UTC"},
    {"cron": "0 7 * * *", "time_zone": "Europe/Berlin", "missed": "skip"},
    {"interval_seconds": 86_400.0004, "repeat": 3},
]
MESSAGES = [
    {},
    {"body": {"b": 1, "a": [1.0]}, "attributes": {"kind": "send"}},
    {"body_json": '{"n": 0.12345678901234567890123, "m": null}', "delay_seconds": 0.0014},
    {"body": "/w==", "encoding": "base64", "priority": 3, "group": "g", "dedup_until": "done"},
]


class Killed(BaseException):
    pass


class DyingTransport(AiohttpTransport):
    """Ends the run before or after a request. Each request has these two steps."""

    steps_left = -1

    async def send(self, exchange: Exchange) -> Response:
        self._step()
        response = await super().send(exchange)
        self._step()
        return response

    def _step(self) -> None:
        self.steps_left -= 1
        if self.steps_left == -1:
            raise Killed


def random_content(rng: random.Random) -> dict[str, Any]:
    def some(items: Any) -> list[Any]:
        return rng.sample(list(items), rng.randint(0, len(items)))

    queues = {}
    for name in rng.sample(list(FIXED), len(FIXED)):
        choices = SETTINGS | {"dead_letter_queue": [other for other in FIXED if other != name] * 2}
        queues[name] = FIXED[name] | {key: rng.choice([*choices[key], "default"]) for key in some(choices)}
        if rng.random() < 0.7:
            queues[name]["subscriptions"] = {topic: rng.choice(FILTERS) for topic in some(["t", "u"])}
    schedules = {
        name: rng.choice(TIMES) | rng.choice([{"queue": "a"}, {"topic": "t"}]) | {"message": rng.choice(MESSAGES)}
        for name in some(["s1", "s2", "s3"])
    }
    topics = {"t": {}, "u": rng.choice([{}, {"partitions": 3}])}
    return {"name": "shop", "queues": queues, "topics": topics, "schedules": schedules}


@pytest.mark.parametrize(
    ("seed", "files"), [(0, 2), *(pytest.param(seed, 4, marks=pytest.mark.slow) for seed in range(1, 7))]
)
async def test_an_interrupted_run_can_be_repeated_and_loses_no_message(
    node: Node, tmp_path: Path, seed: int, files: int
) -> None:
    rng, transport, file = random.Random(seed), DyingTransport(connect_seconds=20.0), tmp_path / "queues.toml"

    def declare(content: dict[str, Any]) -> Declarations:
        file.write_text(tomlkit.dumps(content))
        return Declarations(Sources([file]))

    async with JsonTextClient(node.url, patience=IMPATIENT, transport=transport) as client:
        for number in range(files):
            content = random_content(rng)
            transport.steps_left = -1
            plan = await make_plan(declare(content), client)
            for change in plan.changes:  # the user does not want --discard
                if change.discards:
                    del content["queues"][change.name]["retention_seconds"]
            declared = declare(content)
            # Mostly among the writes. The reads of the plan come before them.
            reads = -1 - transport.steps_left
            transport.steps_left = rng.randint(reads - 4, reads + 3 * len(plan.changes))
            with suppress(Killed):
                await (await make_plan(declared, client)).run(client)
            transport.steps_left = -1

            second = await make_plan(declared, client)
            assert not any(change.discards for change in second.changes)
            await second.run(client)
            assert (await make_plan(declared, client)).changes == []
            assert [state["name"] for state in await client.schedules()] == sorted(content["schedules"])
            exported = await read_cluster(client, "shop", "", pytest.fail)
            assert (await make_plan(declare(exported), client)).changes == []

            node.replica.apply(Expire())
            assert (await client.stats())["ready"] == number * len(FIXED)
            for queue in FIXED:
                await client.queue(queue).enqueue(number)
            await age_messages(node, client)


async def age_messages(node: Node, client: JsonTextClient) -> None:
    """Make the messages older than the short retention, which a queue must not have while that time passes."""
    for queue in FIXED:
        await client.change_queue(queue, {"retention_seconds": 14 * 86_400})
    node.replica.later(3600)
