"""The pytest fixtures `raftq_server` and `raftq_recorder`. pytest finds them if raftq is installed (entry point
`pytest11`)."""

import warnings
from collections.abc import Iterator
from typing import TYPE_CHECKING

import pytest

from raftq.client.connection import environment
from raftq.testing.server import Server

if TYPE_CHECKING:
    from raftq.testing.recorder import Recorder


@pytest.fixture(scope="session")
def _raftq_node() -> Iterator[Server]:
    """One node process for the whole session, since starting it takes longer than most tests."""
    with Server() as server:
        yield server


@pytest.fixture
def raftq_server(_raftq_node: Server, monkeypatch: pytest.MonkeyPatch) -> Server:
    """A real cluster of one node at `raftq_server.url`. The default namespace is empty, and so is RAFTQ_NAMESPACE.

    During the test, RAFTQ_URL names this node, and the variables that belong to another cluster are unset.
    """
    monkeypatch.setenv("RAFTQ_URL", _raftq_node.url)
    for name in ("RAFTQ_OUTBOX", "RAFTQ_TOKEN", "RAFTQ_CA"):
        monkeypatch.delenv(name, raising=False)
    environment.reload()
    for namespace in dict.fromkeys(["default", environment.default_namespace() or "default"]):
        _raftq_node.clear(namespace)
    return _raftq_node


@pytest.fixture
def raftq_recorder() -> Iterator[Recorder]:
    """Records the messages that the test enqueues, instead of sending them to a cluster."""
    from raftq.testing.recorder import Recorder  # imported lazily, since pytest loads this module at every start

    with Recorder() as recorder:
        yield recorder
    # pytest hides the log of a passing test. "always" keeps the test passing where warnings are errors.
    with warnings.catch_warnings(action="always"):
        for text in dict.fromkeys(recorder.refusals):
            warnings.warn(text, stacklevel=1)
