from collections.abc import AsyncIterator

import pytest

from raftq.client.client import AsyncClient
from raftq.client.connection import request_retries
from raftq.client.values import check, doubts, writing
from tests.client.fake_nodes import Node, client_of, running


@pytest.fixture(autouse=True)
def unhurried(monkeypatch: pytest.MonkeyPatch) -> None:
    """On a busy machine a request may take more than 2 s, and the client would log that."""
    monkeypatch.setattr(request_retries, "SLOW_SECONDS", 25.0)


@pytest.fixture(autouse=True)
def _forget_warnings(monkeypatch: pytest.MonkeyPatch) -> None:
    """Many tests give their tasks and classes the same names."""
    for module in check, doubts, writing:
        monkeypatch.setattr(module._log, "_warned", set())


@pytest.fixture
async def node() -> AsyncIterator[Node]:
    async with running() as node:
        yield node


@pytest.fixture
async def client(node: Node) -> AsyncIterator[AsyncClient]:
    async with client_of(node) as client:
        yield client
