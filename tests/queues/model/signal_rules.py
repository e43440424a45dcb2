"""A rule about messages that wait for signals."""

from typing import Any

from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, rule

from raftq.queues import commands as c
from raftq.queues import message_format
from raftq.queues.features import signals
from raftq.replication.commands import SetVersion
from tests.queues.model.batch_rules import raw
from tests.queues.model.strategies import QUEUES, REQUESTS

STEPS = st.lists(
    st.sampled_from(["wait", "wait", "signal", "signal", "delete", "redrive", "time", "lease", "copy", "move"]),
    min_size=2,
    max_size=6,
)


class SignalRules(RuleBasedStateMachine):
    """The rules of a machine that has `do` and what else `test_model` uses."""

    @rule(queue=QUEUES, name=st.sampled_from("ab"), steps=STEPS, ms=st.sampled_from([500, 60_000]), request=REQUESTS)
    def signals_race_with_their_messages(
        self: Any, queue: str, name: str, steps: list[str], ms: int, request: Any
    ) -> None:
        self.do(SetVersion(c.SendSignal.since))
        data = message_format.pack_message(b"1", group=b"a", extension=message_format.Extension(wait_for=name))
        for turn, step in enumerate(steps):
            waiting = sum(bool(one.awaited_name) for found in self.model.queues.values() for one in found.messages)
            if step == "wait" and waiting < signals.WOKEN_MAX:
                part = c.EnqueuePart(turn % 2, ms, message_format.pack([data]))
                options = [c.AppliedOption(raw(c.Waits()))]
                if turn % 2 and self.model.version >= c.RestoredWait.since:
                    options.append(c.AppliedOption(raw(c.RestoredWait(queue))))
                self.do(c.EnqueueWithOptions(queue, [part], options=options))
            elif step == "signal":
                self.do(c.SendSignal(queue, name, b"%d" % turn, ms, request))
            elif step == "delete":
                self.do(c.DeleteSignal(queue, name))
            elif step == "redrive" and (found := self.model.queues.get(queue)) is not None:
                ids = [found.id_of(message) for message in found.messages if message.awaited_name]
                self.do(
                    c.ManageMessages(queue, "redrive", ids, next((k for k in self.model.queues if k != queue), None))
                )
            elif step == "copy":
                self.do(SetVersion(c.CopySignals.since))
                copy = signals.SignalCopy(name, b"0", self.clocks.wall_ms + ms, 1, is_delivered=bool(turn % 2))
                self.do(c.CopySignals(queue, [copy], 10**13 * (turn % 2), skips_refused=turn > 2, source=queue))
            elif step == "move" and (others := [key for key in self.model.queues if key != queue]):
                self.do(SetVersion(c.CopySignals.since))
                kind = c.MoveSkippingSignals if turn % 2 else c.MoveMessages
                self.do(kind(queue, others[0]))
            elif step == "time":
                self.time_passes(500, 600, 1_000)
            else:
                self.lease(queue, 2, None, None, 8 << 20, False)
