"""Which value a queue has while workers declare settings, and operators change them."""

from random import Random
from typing import Any

import pytest

from raftq.queues import commands as c
from raftq.queues.features.declarations import HOLDS_MS, NOTE_PREFIX
from raftq.queues.features.queue_options import OPTIONS, SHARED_WINDOW
from raftq.queues.replies import Refused
from tests.queues.conftest import QUEUE, Driver


@pytest.fixture(autouse=True)
def queue(driver: Driver) -> None:
    driver.do(c.DefineQueue(QUEUE, c.QueueSettings()))


def declare(driver: Driver, **settings: Any) -> Any:
    return driver.do(c.DeclareSettings(QUEUE, **settings))


def change(driver: Driver, **options: int | None) -> Any:
    return driver.do(c.DefineQueueWithOptions(QUEUE, c.QueueSettings(), False, [], options=options))


def define(driver: Driver, limit: int | None = None, **options: int) -> Any:
    settings = c.QueueSettings(max_leased_per_group=limit)
    return driver.do(c.DefineQueueWithOptions(QUEUE, settings, options=dict.fromkeys(OPTIONS) | options))


def wait(driver: Driver, ms: int) -> None:
    driver.lease_ms += ms
    driver.wall_ms += ms


@pytest.mark.sweep
@pytest.mark.parametrize("seed", range(20))
def test_of_two_releases_the_stricter_wins_while_it_runs_and_nothing_flaps(driver: Driver, seed: int) -> None:
    random = Random(seed)
    stricter_ends = random.randint(10, 60)
    phases = {5: random.randrange(5), 20: random.randrange(5)}
    limits = []

    for second in range(100):
        for limit, phase in random.sample(sorted(phases.items()), 2):
            if second % 5 == phase and (limit == 20 or second < stricter_ends):
                declare(driver, max_leased=limit)
        limits.append(driver.info().options.get("max_leased"))
        wait(driver, 1_000)

    assert set(limits[phases[5] : stricter_ends]) == {5}
    assert limits[phases[5] :] == sorted(limits[phases[5] :])
    assert set(limits[stricter_ends + 35 :]) == {20}


def test_a_setting_cannot_be_removed_between_the_end_of_a_stricter_release_and_the_next_renewal(driver: Driver) -> None:
    declare(driver, rate=1, max_leased_per_group=1)
    wait(driver, HOLDS_MS - 1)
    declare(driver, rate=2, max_leased_per_group=2)
    wait(driver, 1)

    defined = define(driver)
    assert (defined.options["rate"], defined.settings.max_leased_per_group) == (1, 1)
    declared = declare(driver, rate=2, max_leased_per_group=2)
    assert (declared.options["rate"], declared.settings.max_leased_per_group) == (2, 2)


def test_a_worker_without_admin_protects_the_operators_values_while_it_runs(driver: Driver) -> None:
    define(driver, rate=7, rate_ms=60_000)
    assert declare(driver, rate=2, max_leased=3, only_protects=True).options == {"rate": 7, "rate_ms": 60_000}
    assert define(driver).options == {"rate": 7, "rate_ms": 60_000}
    assert define(driver, rate=9).options == {"rate": 9}

    wait(driver, HOLDS_MS)
    assert define(driver).options == {}


def test_no_declaration_ends_while_the_cluster_has_no_leader(driver: Driver) -> None:
    declare(driver, max_leased=5)
    driver.wall_ms += 10 * HOLDS_MS
    assert declare(driver, max_leased=20).options == {"max_leased": 5}


def test_of_two_rates_the_lower_average_wins_and_then_the_smaller_burst(driver: Driver) -> None:
    for rate, rate_ms in (10, 1_000), (120, 60_000), (2, 1_000), (120, 60_000), (3, 1_000):
        declare(driver, rate=rate, rate_ms=rate_ms)
    assert driver.info().options == {"rate": 2, "rate_ms": 1_000}


@pytest.mark.parametrize("value", [3, 500])
def test_an_operators_number_wins_until_it_is_removed(driver: Driver, value: int) -> None:
    declare(driver, max_leased=20)
    change(driver, max_leased=value)
    wait(driver, HOLDS_MS)

    assert declare(driver, max_leased=10).options == {"max_leased": value}
    assert change(driver, max_leased=None).options == {"max_leased": 10}


def test_a_limit_that_moves_into_the_code_follows_it(driver: Driver) -> None:
    change(driver, max_leased=20)
    declare(driver, max_leased=20)
    assert declare(driver, max_leased=10).options == {"max_leased": 10}


def test_a_setting_outlives_its_declaration_and_can_then_be_removed(driver: Driver) -> None:
    declare(driver, max_leased=20, fair=True)
    wait(driver, HOLDS_MS)

    assert declare(driver, fair=True).options == {"fair": 1, "max_leased": 20}
    assert define(driver).options == {"fair": 1}


@pytest.mark.parametrize(
    ("given", "rate", "rate_ms"),
    [
        ({"rate": None}, 100, 65_000),
        ({"rate": None, "rate_ms": None}, 100, 65_000),
        ({"rate": 100, "rate_ms": None}, 100, 65_000),
        ({"rate": None, "rate_ms": 2_000}, 100, 2_000),
        ({"rate": 5, "rate_ms": None}, 5, None),
    ],
)
def test_a_rate_falls_back_with_its_window_unless_the_operator_has_another(
    driver: Driver, given: dict[str, int | None], rate: int, rate_ms: int | None
) -> None:
    declare(driver, rate=100, rate_ms=65_000)
    change(driver, rate=3, rate_ms=10_000)

    options = change(driver, **given).options
    assert (options["rate"], options.get("rate_ms")) == (rate, rate_ms)


def test_a_declared_rate_never_changes_the_window_of_the_groups(driver: Driver) -> None:
    define(driver, 1, group_rate=3)
    assert declare(driver, rate=100, rate_ms=65_000) == Refused("invalid", SHARED_WINDOW)

    change(driver, rate_ms=65_000)
    declare(driver, rate=100, rate_ms=65_000)
    assert define(driver, 1, group_rate=3) == Refused("invalid", SHARED_WINDOW)


def test_a_looser_rate_with_another_window_than_the_groups_leaves_the_stricter_rate(driver: Driver) -> None:
    define(driver, 1, group_rate=3)
    declare(driver, rate=5)
    wait(driver, HOLDS_MS)

    assert declare(driver, rate=600, rate_ms=60_000).options == {"group_rate": 3, "rate": 5, "rate_ms": 1_000}
    assert declare(driver, rate=60, rate_ms=60_000) == Refused("invalid", SHARED_WINDOW)


def test_a_definition_keeps_the_declared_limit_of_busy_partitions(driver: Driver) -> None:
    driver.do(c.DeleteQueue(QUEUE))
    driver.do(c.DefineQueue(QUEUE, c.QueueSettings(), partitions=2))
    driver.enqueue(b"waits")
    declare(driver, max_leased_per_group=2)

    assert define(driver).settings.max_leased_per_group == 2


def test_a_higher_limit_per_group_waits_until_the_order_is_switched_off(driver: Driver) -> None:
    declare(driver, strict_order=True)
    wait(driver, HOLDS_MS)
    assert declare(driver, max_leased_per_group=3).settings.max_leased_per_group == 1

    change(driver, strict_order=None)
    assert declare(driver, max_leased_per_group=3).settings.max_leased_per_group == 3


@pytest.mark.parametrize("note", ["", "five", "5", "-5 1000", "5 1000 1", "² 1000", f"5 {10**14}"])
def test_a_note_that_is_malformed_or_from_the_future_holds_nothing(driver: Driver, note: str) -> None:
    notes = {NOTE_PREFIX + "max_leased": note}
    driver.do(c.DefineQueueWithMetadata(QUEUE, c.QueueSettings(), only=[], metadata=notes))

    assert define(driver).options == {}
    assert declare(driver, max_leased=20).options == {"max_leased": 20}


def test_a_queue_that_is_created_again_has_no_declarations(driver: Driver) -> None:
    declare(driver, strict_order=True)
    driver.do(c.DeleteQueue(QUEUE))
    assert declare(driver, strict_order=True).reason == "unknown_queue"
    assert define(driver).options == {}
