"""Checkers that apply to every workload: replicas agree, the cluster recovers, resource use is bounded,
logs are clean.
"""

from collections import Counter
from collections.abc import Iterator
from statistics import median
from typing import Final, NamedTuple

from raftq.chaos.checkers.verdict import Finding, Findings, Verdict
from raftq.chaos.checkers.workload import VICTIM
from raftq.chaos.history_db import HistoryDb

#: Longest allowed time without a successful operation while no fault is active.
RECOVERY_SECONDS: Final = 10.0
#: Longest time for which a defect in one queue may pause the others, if there is no other fault.
PAUSE_SECONDS: Final = 5.0
#: SQL condition that selects normal client operations. It excludes file copies, which take long even without faults,
#: the operations that set up the queues and empty them at the end of the run, and those of nemeses.
_WORK: Final = f"client NOT IN ('setup', 'drain', '{VICTIM}') AND kind NOT IN ('write_file', 'read_file')"
_SUCCESSES: Final = f"""SELECT ended FROM op WHERE outcome = 'ok' AND {_WORK} AND ended BETWEEN ? AND ?
ORDER BY ended"""
#: Minimum length of a run for detecting leaks. In a shorter run, growth cannot be told apart from warm-up.
TREND_SECONDS: Final = 300.0
_MIB: Final = 1024 * 1024


class ResourceLimit(NamedTuple):
    """Limits for one resource of a node, such as memory. `column` is its column in the table `sample`."""

    column: str
    name: str
    unit: int
    #: Highest allowed value, in multiples of `unit`.
    maximum: float
    #: An increase counts as a leak if it exceeds both this amount and half of the earlier value.
    growth_min: float


RESOURCE_LIMITS: Final = (
    ResourceLimit("rss_bytes", "MiB of memory", _MIB, 2048, 64),
    ResourceLimit("descriptors", "descriptors", 1, 2000, 50),
    ResourceLimit("disk_bytes", "MiB on disk", _MIB, 16384, 256),
)


def check_logs(db: HistoryDb) -> Verdict:
    """Check that no log reports a defect, and that no node exited unexpectedly."""
    if db.final is None:
        return Verdict("undecided", "the logs were not read: the run broke off")
    findings = Findings(db)
    for line in db.final.errors:
        findings.add(line)
    return findings.verdict("lines tell of a defect", "no defect")


def check_replicas(db: HistoryDb) -> Verdict:
    """Check that all nodes have equal tables and equal message counts at the end of the run."""
    final = db.final
    if final is None or not final.digests or not final.replicas:
        return Verdict("undecided", "the nodes were not compared at the end")
    digests = final.digests["nodes"]
    index = final.digests["index"]
    silent = sorted(
        {node for node, digest in digests.items() if digest is None} | {n for n, c in final.replicas.items() if not c}
    )
    findings = Findings(db)
    for text in (*_digest_mismatches(digests, index), *_leftover_messages(db)):
        findings.add(text)
    if silent and not findings.count:
        return Verdict("undecided", f"{', '.join(silent)} did not answer")
    return findings.verdict("differences between nodes", f"{len(digests)} nodes with equal tables at index {index:,}")


def _digest_mismatches(digests: dict[str, str | None], index: int) -> Iterator[str]:
    counts = Counter(digest for digest in digests.values() if digest is not None)
    if len(counts) > 1:
        common = counts.most_common(1)[0][0]
        for node, digest in digests.items():
            if digest not in (None, common):
                yield f"at index {index:,} the tables of {node} have the digest {digest}, others {common}"


def _leftover_messages(db: HistoryDb) -> Iterator[str]:
    """Yield a violation for each node that still has messages in a queue that clients saw empty."""
    assert db.final is not None
    for node, queues in db.final.replicas.items():
        for queue, counts in queues.items():
            left = sum(counts.values())
            if left and db.drained and queue in db.run.queues:
                yield f"{node} still holds {left:,} messages of {queue}, which is empty"


class Window(NamedTuple):
    began: float
    ended: float

    @property
    def seconds(self) -> float:
        return self.ended - self.began


def check_availability(db: HistoryDb) -> Verdict:
    """Check that requests succeed again soon after the faults.

    A long time without success is a violation only if no fault could have caused it.
    """
    if "faults" not in db.phases:
        return Verdict("undecided", "it broke off before clients began")
    gaps = list(success_gaps(db))
    if not gaps:
        return Verdict("valid", "no operations whose time tells")
    longest = max(gaps, key=lambda window: window.seconds)
    counts = {"longest_seconds": round(longest.seconds, 3)}
    text = f"{longest.seconds:.1f} s without success at most" + _faults_during(db, longest)
    recovery = _recovery(db)
    if recovery is not None:
        counts["recovery_seconds"] = round(recovery, 3)
    findings = [Finding(text) for text in _availability_violations(db, gaps, recovery)]
    if (paused := _pause_by_defects(db, gaps)) is not None:
        counts["paused_seconds"] = round(paused, 3)
        text += f"; during defects, the other queues paused for {paused:.1f} s at most"
        if paused > PAUSE_SECONDS and db.run.nemeses == ["defect"]:
            findings.append(Finding(f"the other queues did not resume within {PAUSE_SECONDS:g} s"))
    if findings:
        text += ". A machine that lacks CPU time can cause this: repeat the run on an idle one"
    return Verdict("violated" if findings else "valid", text, counts, findings)


def _pause_by_defects(db: HistoryDb, gaps: list[Window]) -> float | None:
    """Return the longest time without success during a planted defect, or None if the run had no such fault."""
    defects = [fault for fault in db.faults if fault.nemesis == "defect"]
    during = (gap for fault in defects for gap in gaps if fault.began < gap.ended and fault.ended > gap.began)
    return max((gap.seconds for gap in during), default=None)


def success_gaps(db: HistoryDb) -> Iterator[Window]:
    """Yield the intervals between consecutive successful operations while clients were running."""
    last = began = db.phases["faults"]
    end = db.phases.get("drain", db.ended)
    at = None
    for (at,) in db.query(_SUCCESSES, began, end):
        yield Window(last, at)
        last = at
    if at is not None or db.scalar(f"SELECT 1 FROM op WHERE {_WORK}"):
        yield Window(last, end)


def _recovery(db: HistoryDb) -> float | None:
    """Return the seconds from the end of the faults to the first success of an operation that began later."""
    healed = db.phases.get("healed")
    if healed is None:
        return None
    at = db.scalar("SELECT min(ended) FROM op WHERE outcome = 'ok' AND began >= ?", healed)
    return (db.ended if at is None else float(at)) - healed


def _availability_violations(db: HistoryDb, gaps: list[Window], recovery: float | None) -> Iterator[str]:
    if recovery is not None and recovery > RECOVERY_SECONDS:
        yield f"nothing worked for {recovery:.1f} s after the faults had ended"
    for window in gaps:
        if _fault_free_seconds(db, window) > RECOVERY_SECONDS:
            yield f"nothing worked from {window.began:.1f} to {window.ended:.1f} s, without a fault at its end"


def _fault_free_seconds(db: HistoryDb, window: Window) -> float:
    """Return for how many seconds no fault had been active when the window ended."""
    over = (min(fault.ended, window.ended) for fault in db.faults if fault.began < window.ended)
    return window.ended - max(window.began, *over, 0.0)


def _faults_during(db: HistoryDb, window: Window) -> str:
    """Return text that names the faults active during the window."""
    active = [fault.what for fault in db.faults if fault.began < window.ended and fault.ended > window.began]
    return f" ({', '.join(dict.fromkeys(active[:3]))})" if active else ""


def check_growth(db: HistoryDb) -> Verdict:
    """Check that memory, file descriptors and disk use do not grow over time.

    Compares the medians of the second and the last quarter of the run, so that restarts and faults do not count. A
    short run is checked only against the absolute limits.
    """
    highest = {
        limit.column: float(db.scalar(f"SELECT coalesce(max({limit.column}), 0) FROM sample") / limit.unit)
        for limit in RESOURCE_LIMITS
    }
    if not any(highest.values()):
        return Verdict("undecided", "the nodes were not measured")
    findings = Findings(db)
    for limit in RESOURCE_LIMITS:
        if highest[limit.column] > limit.maximum:
            findings.add(f"a node had {highest[limit.column]:,.0f} {limit.name}, more than {limit.maximum:,}")
    summary = ", ".join(f"{highest[limit.column]:,.0f} {limit.name}" for limit in RESOURCE_LIMITS) + " at most"
    if db.ended < TREND_SECONDS:
        return findings.verdict("measures grew", f"{summary}; too short for a trend", highest)
    for (node,) in db.query("SELECT DISTINCT node FROM sample"):
        for limit in RESOURCE_LIMITS:
            early, late = (_median(db, node, limit, quarter) for quarter in (1, 3))
            if early and late and late > early * 1.5 and late - early > limit.growth_min:
                findings.add(f"{node} went from {early:,.0f} to {late:,.0f} {limit.name}")
    return findings.verdict("measures grew", summary, highest)


def _median(db: HistoryDb, node: str, limit: ResourceLimit, quarter: int) -> float | None:
    values = db.query(
        f"SELECT {limit.column} FROM sample WHERE node = ? AND at BETWEEN ? AND ? AND {limit.column} IS NOT NULL",
        node,
        db.ended * quarter / 4,
        db.ended * (quarter + 1) / 4,
    )
    numbers = [value for (value,) in values]
    return median(numbers) / limit.unit if numbers else None
