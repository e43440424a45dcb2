"""A rule about the archive settings of queues."""

from __future__ import annotations

from typing import Any

from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, rule

from raftq.queues.commands import ForgetArchive, SetArchiveMode
from raftq.replication.commands import SetVersion
from tests.queues.model.strategies import QUEUES

VERSIONS = st.sampled_from([SetArchiveMode.since - 1, SetArchiveMode.since, SetArchiveMode.since])


class ArchiveRules(RuleBasedStateMachine):
    """The rules of a machine that has `do` and what else `test_model` uses."""

    @rule(version=VERSIONS, queue=QUEUES, mode=st.sampled_from(["on", "no-bodies", "off", None]))
    def archive_is_changed(self: Any, version: int, queue: str, mode: Any) -> None:
        self.do(SetVersion(version))
        self.do(ForgetArchive(queue) if mode is None else SetArchiveMode(queue, mode))
