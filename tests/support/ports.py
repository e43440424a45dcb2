"""Hooks that keep a port reserved until the end of the test or shared fixture that chose it."""

import pytest

from raftq.common.free_ports import held_reservations


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol():
    with held_reservations():
        return (yield)


@pytest.hookimpl(wrapper=True)
def pytest_fixture_setup(fixturedef):
    if fixturedef.scope == "function":
        return (yield)
    with held_reservations() as held:
        fixturedef.addfinalizer(held.clear)
        return (yield)
