"""Generated days on which a repair is interrupted and repeated: nothing is lost or doubled, and the counts are true."""

# ruff: noqa: F811 - imported fixtures

import pytest

from tests.api.archive.conftest import cluster  # noqa: F401 - a fixture
from tests.api.conftest import serve  # noqa: F401 - a fixture
from tests.cli.bad_day_helpers import BadDay
from tests.cli.bad_transfer_helpers import BadTransfer
from tests.cli.bad_week_helpers import BadWeek
from tests.cli.repair_chain_helpers import RepairChain
from tests.cli.repairs_helpers import site  # noqa: F401 - a fixture

pytestmark = pytest.mark.sweep

#: In the last two, the only message of a page that has options expires between two runs of a restore.
_QUICK = [*range(24), 108, 120]
_MORE = [pytest.param(seed, marks=pytest.mark.extended) for seed in range(360) if seed not in _QUICK]


@pytest.mark.parametrize("seed", [*_QUICK, *_MORE])
async def test_a_repeated_repair_loses_and_doubles_nothing_and_counts_truly(site, monkeypatch, seed) -> None:
    await BadDay(site, monkeypatch, seed).check()


@pytest.mark.parametrize(
    "seed",
    [*range(16), *(pytest.param(seed, marks=pytest.mark.extended) for seed in range(16, 200))],
)
async def test_a_repeated_file_transfer_loses_and_doubles_nothing_and_counts_truly(site, monkeypatch, seed) -> None:
    await BadTransfer(site, monkeypatch, seed).check()


@pytest.mark.parametrize(
    "seed",
    [*range(20), *(pytest.param(seed, marks=pytest.mark.extended) for seed in range(20, 200))],
)
async def test_after_each_repair_a_message_is_present_finished_superseded_or_reported(site, monkeypatch, seed) -> None:
    await BadWeek(site, monkeypatch, seed).check()


@pytest.mark.parametrize("seed", range(4))
async def test_after_two_undos_no_value_runs_after_its_successor(site, monkeypatch, seed) -> None:
    await BadWeek(site, monkeypatch, seed).check_two_undos()


@pytest.mark.parametrize(
    "seed",
    [*range(6), *(pytest.param(seed, marks=pytest.mark.extended) for seed in range(6, 200))],
)
async def test_a_chain_of_repairs_reports_each_missing_message_and_takes_no_foreign_id(site, monkeypatch, seed) -> None:
    await RepairChain(site, monkeypatch, seed).check()
