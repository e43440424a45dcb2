"""The peers are tested on both event loops: a node runs on uvloop, programs that embed one may use asyncio's own."""

import asyncio
from collections.abc import Callable, Iterator, Mapping

import pytest
import uvloop

from raftq.replication.network import links

_FACTORIES: dict[str, Callable[[], asyncio.AbstractEventLoop]] = {
    "asyncio": asyncio.new_event_loop,
    "uvloop": uvloop.new_event_loop,
}


def pytest_asyncio_loop_factories(
    config: pytest.Config, item: pytest.Item
) -> Mapping[str, Callable[[], asyncio.AbstractEventLoop]]:
    if item.path.name == "test_peers.py":
        return _FACTORIES
    return {"uvloop": uvloop.new_event_loop}


@pytest.fixture(scope="module", autouse=True)
def _patient_dials() -> Iterator[None]:
    """Leave a dial alone that takes longer than usual, as on a busy machine. To replace it cuts new connections."""
    with pytest.MonkeyPatch.context() as patched:
        patched.setattr(links, "SOON_SECONDS", 1.0)
        yield
