"""A rule about edited messages."""

from typing import Any

from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, rule
from msgspec.structs import replace

from raftq.queues import commands as c
from raftq.queues import message_format
from raftq.queues.features.unique_jobs import PREFIXES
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

    @rule(until=st.sampled_from(list(PREFIXES)), steps=st.lists(st.sampled_from(["edit", "edit", "lease", "wait"])))
    def unique_job_is_edited(self: Any, until: Any, steps: list[str]) -> None:
        self.do(SetVersion(c.EditMessage.since))
        part = replace(small(b"job")[0], priority=9, dedup_ids=[PREFIXES[until] + "edited"])
        for step in steps[:6]:
            self.do(c.Enqueue("default/a", [part]))
            queue = self.model.queues.get("default/a")
            if step == "lease":
                self.lease("default/a", 1, None, None, 8 << 20, False)
            elif step == "wait":
                self.time_passes(500, 61_000, 1_000)
            elif queue is not None and queue.messages:
                position = queue.id_of(max(queue.messages, key=lambda message: message.number))
                self.do(c.EditMessage(queue.key, *position, queue.key, message_format.pack_message(b"1"), 8))
