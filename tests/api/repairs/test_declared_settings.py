"""After an undo or a move, a value of the code still follows the code, and an operator's value still wins."""

from typing import Any

import pytest

from raftq import AsyncClient
from raftq.api.repairs.queue_copy import DefinitionCopier
from tests.api.archive.conftest import Cluster
from tests.api.repairs.replays_helpers import library, purge  # noqa: F401

# ruff: noqa: F811 - `library` is a fixture

OLD = {"strict_order": True, "max_leased": 3, "rate_limit": 100, "rate_seconds": 65}
NEW = {"strict_order": True, "max_leased": 6, "rate_limit": 200, "rate_seconds": 60}


async def prepare(cluster: Cluster, library: AsyncClient) -> None:
    await cluster.client.enqueue("old")
    await library._declare_settings("jobs", OLD)


async def limits(library: AsyncClient, queue: str = "jobs") -> dict[str, Any]:
    settings: Any = await library.queue_settings(queue)
    return {name: settings[name] for name in OLD}


@pytest.mark.sweep
@pytest.mark.parametrize("target", ["missing", "recreated", "recreated with notes"])
async def test_an_undo_restores_the_protection_and_leaves_it_to_the_code(
    cluster: Cluster, library: AsyncClient, target: str
) -> None:
    await prepare(cluster, library)
    await purge(cluster, "DELETE")
    if target != "missing":
        await library.define_queue("jobs", {})
    if target == "recreated with notes":
        await library.mute_causes("jobs", ["paused"])

    await library.undelete_queue("jobs")
    assert await limits(library) == OLD
    assert {each["state"] for each in (await library._declarations("jobs")).values()} == {"no_longer_declared"}

    await library._declare_settings("jobs", NEW)
    assert await limits(library) == NEW


async def test_a_restored_setting_can_be_removed_since_no_worker_of_the_copy_needs_it(
    cluster: Cluster, library: AsyncClient
) -> None:
    await prepare(cluster, library)
    await library._declare_settings("jobs", NEW)
    await purge(cluster, "DELETE")

    await library.undelete_queue("jobs")
    assert (await library.change_queue("jobs", {"max_leased": None}))["max_leased"] is None


async def test_a_worker_that_declares_during_an_undo_gets_its_values(
    cluster: Cluster, library: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    copy_metadata = DefinitionCopier.copy_metadata

    async def declare_first(copier: DefinitionCopier) -> None:
        await library._declare_settings("jobs", NEW)
        await copy_metadata(copier)

    monkeypatch.setattr(DefinitionCopier, "copy_metadata", declare_first)
    await prepare(cluster, library)
    await library.change_queue("jobs", {"max_leased": 1})
    await purge(cluster, "DELETE")

    await library.undelete_queue("jobs")
    assert await limits(library) == NEW | {"max_leased": 1}


@pytest.mark.sweep
@pytest.mark.parametrize("override", [{}, {"max_leased": 1}, {"rate_limit": 2, "rate_seconds": 1}])
async def test_only_an_operators_value_replaces_what_a_worker_has_declared_since_the_deletion(
    cluster: Cluster, library: AsyncClient, override: dict[str, int]
) -> None:
    await prepare(cluster, library)
    await library.change_queue("jobs", override)
    await purge(cluster, "DELETE")
    await cluster.client.enqueue("new")
    await library._declare_settings("jobs", NEW)

    await library.undelete_queue("jobs")
    await library._declare_settings("jobs", NEW)
    assert await limits(library) == NEW | override


async def test_an_old_limit_per_group_does_not_stop_an_undo_into_a_queue_that_is_now_strict(
    cluster: Cluster, library: AsyncClient
) -> None:
    await library.define_queue("jobs", {"max_leased_per_group": 5})
    await cluster.client.enqueue("old")
    await purge(cluster, "DELETE")
    await library.define_queue("jobs", {})
    await library._declare_settings("jobs", {"strict_order": True})

    result = await library.undelete_queue("jobs")
    assert (result.enqueued, "max_leased_per_group was 5" in result.left_out["setting"].details) == (1, True)


async def test_a_move_keeps_the_protection_and_leaves_it_to_the_code(cluster: Cluster, library: AsyncClient) -> None:
    await prepare(cluster, library)
    await library.move_messages("jobs", to="other")
    assert await limits(library, "other") == OLD

    cluster.client.replica.later(30)
    await library._declare_settings("other", NEW)
    assert await limits(library, "other") == NEW
