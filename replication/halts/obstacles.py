"""The reasons why a leader does not void a failed entry by itself, and their explanation for operators.

The advice promises that the cluster continues only if nothing else is in the way. It offers `raftq cluster void` only
if waiting does not end the halt, and always together with its risk.
"""

from collections.abc import Collection, Iterable
from typing import Final, NamedTuple

from raftq.replication.replica import Halt, HaltSummary

#: After this many voids in an hour a person decides, because the quarantines evidently do not contain the defect.
VOIDS_PER_HOUR_MAX: Final = 3

_UPGRADE: Final = "Report the defect with the node's log, and restart the halted nodes with a release that fixes it."


def _names(nodes: Iterable[str]) -> str:
    return ", ".join(nodes)


class Obstacles(NamedTuple):
    halt: Halt
    #: As in `HaltSummary`.
    halted: list[str]
    passed: list[str]
    missing: list[str]
    #: The nodes in `missing` whose data folder has left the cluster, so that they can never promise.
    removed: list[str]
    #: The nodes in `missing` that have halted at an earlier entry.
    halted_earlier: list[str]
    #: The members that have promised, but may have applied the entry before a restart.
    maybe_applied: list[str]
    #: The members on which the entry, or the earlier one, raised MemoryError.
    out_of_memory: list[str]
    #: Number of voids in the last hour.
    recent_voids: int
    #: Number of log entries that a `Void` would skip.
    entries: int
    leader: str | None
    voters: Collection[str]

    @property
    def are_absent(self) -> bool:
        return not self.reasons()

    def reasons(self) -> list[str]:
        if not self.halt.voidable:
            return ["the cluster had not switched to the rules of 0.5.0 yet, so clients may have had replies from it"]
        reasons = [f"{_names(self.passed)} applied the entry"] if self.passed else []
        if silent := [node for node in self.missing if node not in self.passed]:
            reasons.append(f"{_names(silent)} did not promise to skip the entry")
        return reasons + self._lasting_reasons()

    def _lasting_reasons(self) -> list[str]:
        """Return the reasons that remain when all members have promised."""
        reasons = []
        if self.out_of_memory:
            reasons.append(f"{_names(self.out_of_memory)} may only lack memory")
        if self.maybe_applied:
            reasons.append(f"{_names(self.maybe_applied)} may have applied the entry before a restart")
        if self.halt.owner is None:
            reasons.append("it is unknown what to quarantine")
        if self.halt.quarantined:
            reasons.append("what is at fault is already quarantined")
        if self.recent_voids >= VOIDS_PER_HOUR_MAX:
            reasons.append(f"{self.recent_voids} entries were already voided in the last hour")
        return reasons

    def summary(self, running: Collection[str], damaged: Collection[str]) -> HaltSummary:
        """`running` are the members that respond. `damaged` are those that wait for a re-seed, or have stopped."""
        halt = self.halt
        waiting = self._why_wait(running)
        command = risk = ""
        if not waiting and halt.voidable and self.leader not in self.passed:
            command = "raftq cluster void" + "".join(f" --without {node}" for node in self.missing)
            risk = self.risk()
        return HaltSummary(
            index=halt.index,
            error=halt.error,
            place=halt.text,
            owner=halt.owner,
            halted=self.halted,
            passed=self.passed,
            missing=self.missing,
            reason="; ".join(self.reasons()) or "all members have promised to skip the entry",
            advice=waiting or self._what_to_do(running, damaged),
            command=command,
            risk=risk,
        )

    def _why_wait(self, running: Collection[str]) -> str:
        """Return the advice if the cluster takes the next step by itself, or ""."""
        if self.are_absent:
            return "Wait a few seconds: the leader voids the entry."
        if self.leader in self.passed:
            return ""
        if able := [node for node in self._passed_voters() if node in running]:
            return (
                f"Wait a few seconds: {able[0]} takes over as the leader, and serves clients. If it does not, check "
                "its clock."
            )
        is_unable = self.passed or self.removed or self.halted_earlier or not self.halt.voidable
        if self.missing and not is_unable and all(node in running for node in self.missing):
            return (
                f"Wait for {_names(self.missing)} to reach the entry. If that takes long, look at its log, or stop it "
                "and run `raftq why` again."
            )
        return ""

    def _passed_voters(self) -> list[str]:
        return [node for node in self.passed if node in self.voters and node not in self.halted]

    def _what_to_do(self, running: Collection[str], damaged: Collection[str]) -> str:
        fix = _UPGRADE
        if self.out_of_memory:
            fix = (
                f"Give {_names(self.out_of_memory)} more memory, and restart the halted nodes. If the entry fails "
                f"again, it is a defect. {fix}"
            )
        if intact := [node for node in self.passed if node not in damaged]:
            if self.leader not in self.passed and (down := [n for n in self._passed_voters() if n in intact]):
                return f"Start {_names(down)}: only there is the work after the entry applied. {fix}"
            return f"{fix} Keep {_names(intact)} running: only there is the work after the entry applied."
        if not self.halt.voidable:
            return fix
        if self.removed:
            return f"{_names(self.removed)} left the cluster after the entry, and cannot promise. {fix}"
        if unusable := [node for node in self.missing if node in damaged]:
            return f"{_names(unusable)} cannot promise without intact data, and no repair runs during a halt. {fix}"
        if self.halted_earlier:
            return f"{_names(self.halted_earlier)} has halted at an earlier entry, and cannot promise. {fix}"
        if not (down := [node for node in self.missing if node not in running]):
            return fix
        if self._lasting_reasons():
            return f"Start {_names(down)}, and run `raftq why` again: that alone does not end the halt. {fix}"
        return (
            f"Start {_names(down)}: the cluster then continues by itself, unless the entry was "
            "already in that node's log. In that case, run `raftq why` again."
        )

    def risk(self) -> str:
        count = "1 log entry" if self.entries == 1 else f"{self.entries:,} log entries"
        sentences = [f"It discards the commands in {count}, from entry {self.halt.index} on."]
        if doubtful := sorted({*self.missing, *self.maybe_applied, *self.passed}):
            sentences.append(
                f"If {' or '.join(doubtful)} applied them, acknowledged enqueues are lost, acked messages are "
                "delivered again, and old receipts may ack other messages."
            )
        else:
            sentences.append("None of them was acknowledged.")
        if self.passed:
            sentences.append(f"{_names(self.passed)} did apply them.")
        if self.missing:
            sentences.append(f"It removes {_names(self.missing)} for good: only an empty data folder can rejoin.")
        if self.halt.owner is None or self.halt.quarantined:
            sentences.append("Nothing new is quarantined, so the cluster may halt again.")
        return " ".join(sentences)
