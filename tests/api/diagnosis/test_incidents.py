"""`raftq why` names generated incidents in time, and stays quiet for generated healthy services."""

from itertools import count

import pytest

from tests.api.diagnosis.incidents.plan import HEALTHY, INCIDENTS, generate
from tests.api.diagnosis.incidents.quiet import QUIET_EVENTS, QUIET_INCIDENTS, QuietRun
from tests.api.diagnosis.incidents.run import Run
from tests.api.diagnosis.incidents.standstills import STANDSTILL_EVENTS, STANDSTILLS, StandstillRun


def _is_cheap_example(seed: int, event: str) -> bool:
    plan, *others = generate(seed)
    return plan.event == event and not others and not plan.blind_spot and plan.rate < 0.5


@pytest.mark.sweep
@pytest.mark.parametrize("event", [*INCIDENTS, *(pytest.param(event, marks=pytest.mark.slow) for event in HEALTHY)])
async def test_only_an_incident_is_reported(event: str) -> None:
    seed = next(seed for seed in count() if _is_cheap_example(seed, event))
    [result] = await Run(seed).results()
    assert (result.cause is not None) == (event in INCIDENTS), result


@pytest.mark.extended
@pytest.mark.timeout(1800)
async def test_95_percent_of_the_incidents_and_2_percent_of_the_healthy_services_are_reported() -> None:
    results = [result for seed in range(1000, 1210) for result in await Run(seed).results()]
    incidents = [cause is not None for plan, cause in results if plan.event in INCIDENTS and not plan.blind_spot]
    healthy = [cause is not None for plan, cause in results if plan.event in HEALTHY]
    assert sum(incidents) >= 0.95 * len(incidents)
    assert sum(healthy) <= 0.02 * len(healthy)


@pytest.mark.slow
@pytest.mark.parametrize("event", QUIET_EVENTS)
async def test_a_quiet_incident_is_reported_and_its_healthy_twin_is_not(event: str) -> None:
    runs = map(QuietRun, count(QUIET_EVENTS.index(event), len(QUIET_EVENTS)))
    run = next(run for run in runs if run.rate < 0.5)
    assert await run.is_reported() == (event in QUIET_INCIDENTS), run.causes


@pytest.mark.extended
@pytest.mark.timeout(1800)
async def test_90_percent_of_the_quiet_incidents_and_2_percent_of_their_twins_are_reported() -> None:
    incidents, twins = list[bool](), list[bool]()
    for run in map(QuietRun, range(1000, 1210)):
        (incidents if run.event in QUIET_INCIDENTS else twins).append(await run.is_reported())
    assert sum(incidents) >= 0.9 * len(incidents)
    assert sum(twins) <= 0.02 * len(twins)


@pytest.mark.slow
@pytest.mark.parametrize("event", STANDSTILL_EVENTS)
async def test_a_standstill_stays_reported_and_its_healthy_twin_is_not(event: str) -> None:
    assert await StandstillRun(STANDSTILL_EVENTS.index(event)).error() is None


@pytest.mark.extended
@pytest.mark.timeout(1800)
async def test_all_standstills_and_2_percent_of_their_twins_are_reported() -> None:
    errors = [(run.event, await run.error()) for run in map(StandstillRun, range(1000, 1210))]
    assert [error for event, error in errors if error and event in STANDSTILLS] == []
    twins = [error is not None for event, error in errors if event not in STANDSTILLS]
    assert sum(twins) <= 0.02 * len(twins)
