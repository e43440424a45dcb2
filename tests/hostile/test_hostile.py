"""All attacks, with fewer crafted frames than `make chaos NAME=hostile` sends."""

from collections.abc import Iterator
from types import ModuleType

import pytest

from tests.hostile.campaign import FAMILIES, GUARDED, Tally, attacked, run
from tests.hostile.target import Target

# The family `decoding` sends tens of thousands of requests. The timeout only stops a hang.
pytestmark = [pytest.mark.extended, pytest.mark.timeout(3600)]


@pytest.fixture(scope="module")
def plain(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Target]:
    with attacked(tmp_path_factory.mktemp("hostile"), secure=False) as target:
        yield target


@pytest.fixture(scope="module")
def secure(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Target]:
    with attacked(tmp_path_factory.mktemp("hostile"), secure=True) as target:
        yield target


def name(family: ModuleType) -> str:
    return family.__name__.rpartition(".")[2]


@pytest.mark.parametrize("family", FAMILIES, ids=name)
def test_attacks_are_refused_and_the_cluster_works_on(plain: Target, family: ModuleType) -> None:
    tally = Tally()
    run(plain, family, tally)
    assert tally.attacks.total() > 20


def test_attacks_leak_nothing_and_leave_the_nodes_equal(plain: Target) -> None:
    """Checks the cluster after the tests above."""
    plain.check_at_the_end()


@pytest.mark.parametrize("family", GUARDED, ids=name)
def test_attacks_without_valid_credentials_are_refused(secure: Target, family: ModuleType) -> None:
    tally = Tally()
    run(secure, family, tally)
    assert tally.attacks.total() > 20


def test_attacks_without_valid_credentials_leak_nothing(secure: Target) -> None:
    secure.check_at_the_end()
