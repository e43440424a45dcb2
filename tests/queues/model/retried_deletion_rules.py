"""Rules about deletions and purges that are retried after their name is in use again."""

from typing import Any

from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, rule

from raftq.queues import commands as c
from raftq.queues import versions
from raftq.replication.commands import SetVersion
from tests.queues.model.strategies import small

QUEUE, TOPIC = "default/a", "default/short-lived"


class RetriedDeletionRules(RuleBasedStateMachine):
    """The rules of a machine that has `do`."""

    @rule(
        command=st.sampled_from(
            [c.DeleteQueue(QUEUE), c.DeleteTopic(TOPIC), c.Unsubscribe(TOPIC, QUEUE), c.CancelRedrive(QUEUE), None]
        ),
        request=st.builds(c.RequestKey, st.sampled_from(["d1", "d2"]), st.sampled_from([100, 300_000, 900_000])),
    )
    def a_deletion_is_retried(self: Any, command: Any, request: c.RequestKey) -> None:
        if command is not None:  # a purge may be retried across the switch
            self.do(SetVersion(versions.RETRIED_DELETIONS))
        for _ in range(3):
            self.do(c.DefineTopic(TOPIC))
            self.do(c.Subscribe(TOPIC, QUEUE))
            self.do(c.Enqueue(QUEUE, small(b"later", 2, b"")))
            self.do(c.PurgeQueue(QUEUE, request) if command is None else c.once(command, request))
            self.do(SetVersion(versions.RETRIED_DELETIONS))
        self.do(c.DeleteTopic(TOPIC))
