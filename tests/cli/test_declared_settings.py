"""The operator's commands, for queues whose settings the code of a worker declares."""

import itertools
import re
import shlex
import tomllib
from collections.abc import AsyncIterator
from typing import Any

import pytest

from raftq.cli.apply import values
from raftq.client.client import AsyncClient
from raftq.node.exit_codes import Exit
from tests.api.token_helpers import bearer
from tests.cli.conftest import Ended, Raftq
from tests.cli.queue_copy_helpers import Scene, scene  # noqa: F401
from tests.client.fake_nodes import IMPATIENT, Node

# ruff: noqa: F811 - `scene` is a fixture

RATE = {"rate_limit": 100, "rate_seconds": 65}


@pytest.fixture
async def client(node: Node) -> AsyncIterator[AsyncClient]:
    async with AsyncClient(node.url, patience=IMPATIENT) as client:
        await client.queue("jobs").enqueue(1, group="a")
        yield client


async def apply(raftq: Raftq, text: str, flag: str = "--yes") -> Ended:
    (raftq.folder / "queues.toml").write_text(f'name = "shop"\n[queues.jobs]\n{text}')
    return await raftq("apply", "queues.toml", flag)


def marks(ended: Ended) -> dict[str, str]:
    return dict(re.findall(r"^(\w+) .*\((.*)\)$", ended.out, re.MULTILINE))


async def test_each_setting_says_whether_the_code_declares_it(raftq: Raftq, node: Node, client: AsyncClient) -> None:
    assert "declarations" not in (await raftq("queues", "show", "jobs", "--json")).json

    await client._declare_settings("jobs", RATE | {"max_leased": 20})
    assert marks(await raftq("queues", "show", "jobs")) == dict.fromkeys([*RATE, "max_leased"], "declared")

    changed = await raftq("queues", "set", "jobs", "--rate-limit", "50")
    assert marks(changed) == {"rate_limit": "overridden: the code declares 100", "max_leased": "declared"}

    node.replica.later(30)
    assert marks(await raftq("queues", "show", "jobs")) == {"max_leased": "no longer declared"}
    shown = await raftq("queues", "show", "jobs", "--json")
    assert shown.json["declarations"] == {"max_leased": {"value": 20, "state": "no_longer_declared"}}


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("existing", "declared", "has_admin"),
    [
        ({}, RATE | {"strict_order": True, "fair": True, "max_leased": 1_000_000}, False),
        ({"max_leased_per_group": 5, "delay_seconds": 3}, {"strict_order": True}, False),
        ({"max_leased_per_group": 5, "delay_seconds": 3}, {"strict_order": True}, True),
        ({"max_leased_per_group": 5, "group_rate_limit": 3}, RATE, True),
    ],
)
async def test_the_command_that_why_prints_lets_the_worker_start(
    raftq: Raftq, node: Any, client: AsyncClient, existing: dict[str, Any], declared: dict[str, Any], has_admin: bool
) -> None:
    async def missing() -> Any:
        node.tokens_required = not has_admin
        token = None if has_admin else bearer(node, "consume:jobs")["Authorization"].split()[1]
        async with AsyncClient(node.url, token=token) as worker:
            response = await worker._declare_settings("jobs", declared)
        node.tokens_required = False
        return response["missing"]

    await client.change_queue("jobs", existing)
    assert await missing()

    why = await raftq("why", "jobs")
    assert (why.code, "Start a worker" in why.out) == (Exit.STUCK, False)
    [command] = re.findall("`raftq ([^`]+)`", why.out)
    assert (await raftq(*shlex.split(command))).code == 0
    assert await missing() == []


async def test_a_file_gives_a_backlog_its_order_once_no_job_runs(raftq: Raftq, node: Node, client: AsyncClient) -> None:
    [running] = await client.lease("jobs")
    index = node.replica.index
    refused = await apply(raftq, "strict_order = true")
    assert (refused.code, node.replica.index) == (Exit.FILE_REFUSED, index)
    assert "raftq queues pause jobs" in refused.error
    assert "pause it" in (await raftq("queues", "set", "jobs", "--strict-order", "yes")).error

    await client.release("jobs", [running.receipt])
    assert (await apply(raftq, "strict_order = true")).code == 0
    assert (await client.queue_settings("jobs"))["strict_order"]

    removal = await apply(raftq, 'strict_order = false\nmax_leased_per_group = "default"')
    assert "removed only while the queue is empty" in removal.error


async def test_default_means_the_declared_value_while_a_worker_declares_it(
    raftq: Raftq, node: Node, client: AsyncClient
) -> None:
    declared = RATE | {"strict_order": True, "max_leased_per_group": 1}
    await client._declare_settings("jobs", declared)
    all_default = "".join(f'{name} = "default"\n' for name in declared)
    planned = await apply(raftq, all_default, "--dry-run")
    assert (planned.code, "kept" in (await apply(raftq, "", "--dry-run")).out) == (0, False)

    await client.change_queue("jobs", {"rate_limit": 50})
    assert "~ queue jobs: rate_limit 50 -> 100\n" in (await apply(raftq, all_default)).out
    assert "a running worker declares it" in (await apply(raftq, "strict_order = false", "--dry-run")).error

    node.replica.later(30)
    assert "rate_limit 100 -> none" in (await apply(raftq, 'rate_limit = "default"')).out
    assert (await client.queue_settings("jobs"))["rate_limit"] is None


@pytest.mark.sweep
@pytest.mark.parametrize(
    "override", [{}, {"rate_limit": 50}, {"rate_seconds": 10}, {"rate_limit": 5, "rate_seconds": 2}]
)
async def test_a_plan_foresees_the_rate_that_the_node_takes(
    raftq: Raftq, client: AsyncClient, override: dict[str, int]
) -> None:
    await client._declare_settings("jobs", RATE)
    for limit, seconds in itertools.product([None, 50, 100, "omitted"], [None, 10, "omitted"]):
        state = await client.change_queue("jobs", RATE | override)
        named = {name: value for name, value in zip(RATE, (limit, seconds), strict=True) if value != "omitted"}
        foreseen = {**state, **named} | values.declared_defaults(named, state, await client._declarations("jobs"))

        after = await client.change_queue("jobs", named)
        assert (foreseen["rate_limit"], foreseen["rate_seconds"] or 1) == (after["rate_limit"], after["rate_seconds"])


@pytest.mark.sweep
async def test_an_export_omits_only_what_running_workers_declare(raftq: Raftq, node: Node, client: AsyncClient) -> None:
    async def export() -> tuple[Any, str]:
        ended = await raftq("export", "--name", "shop")
        (raftq.folder / "exported.toml").write_text(ended.out)
        assert (await raftq("apply", "exported.toml", "--dry-run")).code == 0
        return tomllib.loads(ended.out)["queues"]["jobs"], ended.error

    await client._declare_settings("jobs", RATE | {"max_leased": 20, "max_leased_per_group": 2})
    await client.change_queue("jobs", {"max_leased": 5})
    table, warnings = await export()
    assert (table, "the code of its workers declares that" in warnings) == ({"max_leased": 5}, True)

    await client.change_queue("jobs", {"group_rate_limit": 3})
    operators = {"max_leased": 5, "group_rate_limit": 3, "max_leased_per_group": 2, "rate_seconds": "65s"}
    assert (await export())[0] == operators

    node.replica.later(30)
    table, warnings = await export()
    assert (table, "no longer declared" in warnings) == (operators | {"rate_limit": 100}, True)


async def test_a_restored_value_protects_the_queue_and_follows_the_next_release(scene: Scene) -> None:
    await scene.client.queue("jobs").enqueue(1)
    await scene.client._declare_settings("jobs", RATE | {"max_leased": 20})
    await scene.client.change_queue("jobs", {"max_leased": 5})
    await scene.lose()

    assert await scene.restore() == {}
    assert (await scene.client.queue_settings("jobs"))["rate_limit"] == 100

    settings = (await scene.client._declare_settings("jobs", {"rate_limit": 200, "max_leased": 30}))["settings"]
    assert (settings["rate_limit"], settings["max_leased"]) == (200, 5)


async def test_a_restore_into_another_queue_declares_nothing_there(scene: Scene) -> None:
    await scene.client.queue("jobs").enqueue(1)
    await scene.client._declare_settings("jobs", {"strict_order": True})
    scene.back_up()
    await scene.client.define_queue("other", {})

    await scene.restore("--as", "other", "--add")
    assert not (await scene.client.change_queue("other", {"max_leased": 1}))["strict_order"]
