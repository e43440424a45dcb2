"""`raftq check` fails only for a declaration that no setting can make possible, and warns of other obstacles."""

import shlex
import sys
from collections.abc import AsyncIterator
from types import ModuleType
from typing import Any

import pytest

from raftq import AsyncClient, Worker
from raftq.client import internals
from tests.cli.conftest import Raftq

RATE = {"rate_limit": 10, "rate_seconds": 60}


@pytest.fixture
async def client(raftq: Raftq) -> AsyncIterator[AsyncClient]:
    async with AsyncClient(raftq.node.url) as client:
        yield client


@pytest.fixture
def check(raftq: Raftq, monkeypatch: pytest.MonkeyPatch) -> Any:
    """Check a task with these options, and return the exit code and the texts of the errors and warnings."""

    async def run(queue: str = "ledger", **options: Any) -> tuple[int, list[str]]:
        module: Any = ModuleType("release")
        module.worker = Worker()
        module.worker.task(name="post", queue=queue, **options)(lambda: None)
        monkeypatch.setitem(sys.modules, "release", module)
        monkeypatch.setattr(sys, "path", sys.path.copy())

        ended = await raftq("check", "release:worker", "--json")
        [report] = ended.json["queues"]
        return ended.code, [each["text"] for each in report["findings"] if each["level"] in ("error", "warning")]

    return run


@pytest.mark.sweep
@pytest.mark.parametrize("queue", ["ledger", "ledger.0"])
@pytest.mark.parametrize("declared", [RATE, {"fair": True}], ids=str)
async def test_what_partitions_rule_out_is_an_error(client: AsyncClient, check: Any, queue: str, declared: Any) -> None:
    await client.define_queue("ledger", {"partitions": 2})

    code, [text] = await check(queue, **declared)

    assert code == 40
    assert "a queue with partitions cannot have" in text


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("settings", "declared", "words"),
    [
        ({"max_leased_per_group": 3}, {"strict_order": True}, "has set max_leased_per_group=3, so the worker would"),
        ({"delay_seconds": 5}, {"strict_order": True}, "has delay_seconds, so the worker would wait"),
        ({"max_leased_per_group": 1, "group_rate_limit": 1}, RATE, "has a window of 1 s, so the worker would wait"),
        ({"strict_order": True}, {"max_leased_per_group": 4}, "strict_order keeps it at 1"),
        ({"max_leased": 9}, {"max_leased": 2}, "has set 9, which wins"),
        ({"max_leased_per_group": 9}, {"max_leased_per_group": 2}, "has set 9, which wins"),
        ({"rate_limit": 10}, RATE, "has set 10 in 1 s, which wins"),
        ({"rate_limit": 100, "rate_seconds": 3600}, RATE, "has set 100 in 3600 s, which wins"),
    ],
)
async def test_an_operators_setting_is_a_warning_whose_command_ends_it(
    raftq: Raftq, client: AsyncClient, check: Any, settings: Any, declared: Any, words: str
) -> None:
    await client.define_queue("ledger", settings)

    code, [text] = await check(**declared)
    assert code == 0
    assert words in text

    assert not (await raftq(*shlex.split(text.rpartition(": raftq ")[2]))).code
    assert await check(**declared) == (0, [])
    assert not (await internals.declare_settings(client, "ledger", declared))["missing"]


async def test_what_the_worker_will_set_or_an_operator_has_tightened_is_no_finding(
    client: AsyncClient, check: Any
) -> None:
    declared = {"strict_order": True, "max_leased": 5, **RATE}
    assert await check(**declared) == (0, [])

    await client.queue("ledger").enqueue({}, attributes={"kind": "post"})
    assert await check(**declared) == (0, [])
    assert (await client.queue_settings("ledger"))["max_leased"] is None

    await internals.declare_settings(client, "ledger", {"max_leased_per_group": 3, "rate_limit": 500})
    await client.change_queue("ledger", {"max_leased": 1})
    assert await check(**declared) == (0, [])


async def test_the_advice_for_a_shared_window_also_replaces_the_count_of_the_older_release(
    client: AsyncClient, check: Any
) -> None:
    await client.define_queue("ledger", {"max_leased_per_group": 1, "group_rate_limit": 1, "rate_seconds": 65})
    await internals.declare_settings(client, "ledger", {"rate_limit": 5, "rate_seconds": 65})

    _, [text] = await check(**RATE)
    assert text.endswith("would stay. To follow the code: raftq queues set ledger --rate-limit 10 --rate-seconds 60")


@pytest.mark.sweep
async def test_leases_before_the_first_limit_per_group_are_a_warning(client: AsyncClient, check: Any) -> None:
    await client.queue("ledger").enqueue({}, attributes={"kind": "post"})
    await client.lease("ledger", lease_seconds=900)

    code, [text] = await check(strict_order=True)

    assert code == 0
    assert "the new workers will wait" in text


async def test_a_partition_needs_an_operator(client: AsyncClient, check: Any) -> None:
    await client.define_queue("ledger", {"partitions": 2})

    code, [text] = await check("ledger.1", strict_order=True)

    assert code == 0
    assert text.endswith("raftq queues set ledger --strict-order yes")


async def test_without_django_a_task_need_not_declare_the_order_of_its_queue(client: AsyncClient, check: Any) -> None:
    await client.define_queue("ledger", {"strict_order": True})

    assert await check() == (0, [])
