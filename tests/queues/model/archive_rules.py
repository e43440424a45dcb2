"""Rules about the archive settings of queues, and the progress of replays."""

from typing import Any

from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, rule

from raftq.queues.commands import ForgetArchive, KeepLogs, RequestKey, SaveReplayState, SetArchiveMode
from raftq.queues.records import SentLog
from raftq.replication.commands import SetVersion
from tests.queues.model.strategies import QUEUES

VERSIONS = st.sampled_from([SetArchiveMode.since - 1, SetArchiveMode.since, SetArchiveMode.since])


class ArchiveRules(RuleBasedStateMachine):
    """The rules of a machine that has `do` and what else `test_model` uses."""

    @rule(version=VERSIONS, queue=QUEUES, mode=st.sampled_from(["on", "no-bodies", "off", None]))
    def archive_is_changed(self: Any, version: int, queue: str, mode: Any) -> None:
        self.do(SetVersion(version))
        self.do(ForgetArchive(queue) if mode is None else SetArchiveMode(queue, mode))

    @rule(queue=QUEUES)
    def logs_are_sent(self: Any, queue: str) -> None:
        self.do(KeepLogs(queue, [SentLog((1, 0, 1), 1, 5, "a line")]))

    @rule(version=VERSIONS, keep_ms=st.sampled_from([50, 700_000]), value=st.sampled_from([b"a", b"b"]))
    def replay_state_is_saved(self: Any, version: int, keep_ms: int, value: bytes) -> None:
        self.do(SetVersion(version))
        self.do(SaveReplayState(RequestKey("replay-1", keep_ms), value))
