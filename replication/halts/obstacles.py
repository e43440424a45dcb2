"""The reasons why a leader does not void a failed entry by itself, and their explanation for operators."""

from __future__ import annotations

from typing import Final, NamedTuple

from raftq.replication.replica import Halt, HaltSummary

#: After this many voids in an hour a person decides, because the quarantines evidently do not contain the defect.
VOIDS_PER_HOUR_MAX: Final = 3

_UPGRADE: Final = "Report the defect with the node's log, and restart the halted nodes with a release that fixes it."


class Obstacles(NamedTuple):
    halt: Halt
    #: As in `HaltSummary`.
    halted: list[str]
    passed: list[str]
    missing: list[str]
    #: The nodes in `missing` whose data folder has left the cluster, so that they can never promise.
    removed: list[str]
    #: The members that have promised, but may have applied the entry before a restart.
    maybe_applied: list[str]
    #: Number of voids in the last hour.
    recent_voids: int
    #: Number of log entries that a `Void` would skip.
    entries: int
    leader: str | None

    @property
    def are_absent(self) -> bool:
        return not self._reasons()

    def _reasons(self) -> list[str]:
        halt, reasons = self.halt, []
        if not halt.voidable:
            return ["the cluster had not switched to the rules of 0.5.0 yet, so clients may have had replies from it"]
        if self.passed:
            reasons.append(f"{', '.join(self.passed)} applied the entry")
        if silent := [node for node in self.missing if node not in self.passed]:
            reasons.append(f"{', '.join(silent)} did not promise to skip the entry")
        if self.maybe_applied:
            reasons.append(f"{', '.join(self.maybe_applied)} may have applied the entry before a restart")
        if halt.owner is None:
            reasons.append("it is unknown what to quarantine")
        if halt.quarantined:
            reasons.append("what is at fault is already quarantined")
        if self.recent_voids >= VOIDS_PER_HOUR_MAX:
            reasons.append(f"{self.recent_voids} entries were already voided in the last hour")
        return reasons

    def summary(self) -> HaltSummary:
        halt, reasons = self.halt, self._reasons()
        command = risk = ""
        if not reasons:
            advice = "Wait a few seconds: the leader voids the entry."
        elif not halt.voidable or self.passed:
            advice = _UPGRADE
            if self.passed:
                advice += f" Keep {', '.join(self.passed)} running: only there is the work after the entry applied."
        elif self.removed:
            advice = f"{', '.join(self.removed)} left the cluster after the entry, and cannot promise. {_UPGRADE}"
        elif self.missing:
            advice = f"Start {', '.join(self.missing)}, with 0.5.0 or later: the cluster then continues by itself."
        else:
            advice = _UPGRADE
        if reasons and halt.voidable and self.leader not in self.passed:
            command, risk = "raftq cluster void" + "".join(f" --without {node}" for node in self.missing), self.risk()
        return HaltSummary(
            index=halt.index,
            error=halt.error,
            place=halt.text,
            owner=halt.owner,
            halted=self.halted,
            passed=self.passed,
            missing=self.missing,
            reason="; ".join(reasons) or "all members have promised to skip the entry",
            advice=advice,
            command=command,
            risk=risk,
        )

    def risk(self) -> str:
        count = "1 log entry" if self.entries == 1 else f"{self.entries:,} log entries"
        sentences = [f"It discards the commands in {count}, from entry {self.halt.index} on."]
        if doubtful := sorted({*self.missing, *self.maybe_applied}):
            sentences.append(
                f"If {' or '.join(doubtful)} applied them, acknowledged enqueues are lost, acked messages are "
                "delivered again, and old receipts may ack other messages."
            )
        else:
            sentences.append("None of them was acknowledged.")
        if self.passed:
            sentences.append(f"{', '.join(self.passed)} did apply them.")
        if self.missing:
            sentences.append(f"It removes {', '.join(self.missing)} for good: only an empty data folder can rejoin.")
        if self.halt.owner is None or self.halt.quarantined:
            sentences.append("Nothing new is quarantined, so the cluster may halt again.")
        return " ".join(sentences)
