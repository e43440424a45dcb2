"""A rule about edited messages."""

from __future__ import annotations

from typing import Any

from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, rule

from raftq.queues import commands as c
from raftq.queues import message_format
from raftq.replication.commands import SetVersion
from tests.queues.model.strategies import QUEUES, REQUESTS, small

CONTENTS = st.builds(
    message_format.pack_message, st.sampled_from([b"1", b"1" * 200]), group=st.sampled_from([b"", b"a", b"b"])
)


class EditRules(RuleBasedStateMachine):
    """The rules of a machine that has `do` and what else `test_model` uses."""

    @rule(queue=QUEUES, to=st.none() | QUEUES, content=CONTENTS, drops=st.booleans(), request=REQUESTS, data=st.data())
    def message_is_edited(
        self: Any, queue: str, to: str | None, content: bytes, drops: bool, request: Any, data: st.DataObject
    ) -> None:
        """Edit a message in any state, which may be a dead letter, and repeat the command."""
        self.do(SetVersion(c.EditMessage.since))
        self.do(c.Enqueue(queue, small(b"to edit")))
        places = [(found.key, *found.id_of(one)) for found in self.model.queues.values() for one in found.messages]
        key, *position = data.draw(st.sampled_from([*places * 4, (queue, 1, 0, 1 << 62)]))
        command = c.EditMessage(key, *position, to or key, content, data.draw(st.sampled_from([0, 4])), drops, request)
        self.do(command)
        self.do(command)
