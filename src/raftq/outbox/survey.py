"""`Survey`: looks for outbox rows that wait, and reports them in the log and to the metrics.

Each database is examined in a thread of its own, so one that hangs delays neither the sending nor another database.
"""

import threading
import time
from collections.abc import Callable

from raftq.client.encoding.tracing import untraced
from raftq.client.errors import one_line
from raftq.client.log import Log
from raftq.outbox.interfaces import Backlog, DatabaseSurvey, Outbox, TableReport

#: Initial and maximum pause between two surveys of a database. The pause doubles after each survey.
PAUSE_SECONDS = (2.0, 10.0)
#: The pause grows by this multiple of the time that the tables took, since counting can scan a whole table.
PAUSE_PER_SECOND = 5.0
EXTRA_PAUSE_SECONDS_MAX = 50.0
#: Interval of the maintenance that scans a whole table.
MAINTENANCE_SECONDS = 600.0
#: A pending row of this age causes a warning, unless the relay has logged another reason.
STUCK_SECONDS = 15.0

_log = Log("raftq.worker")


class _Database:
    def __init__(self, label: str, survey: DatabaseSurvey, has_failure: Callable[[], bool]) -> None:
        self._label = label
        self._survey = survey
        self._has_failure = has_failure
        self.thread: threading.Thread | None = None
        self.next_start = 0.0
        self._pause_seconds = PAUSE_SECONDS[0]
        self._next_maintenance = 0.0
        #: The latest successful measurement of each table.
        self.backlogs: dict[str, Backlog] = {}
        #: The warnings of the previous survey, each with the number of its oldest row; and those that were logged.
        self._previous: dict[str, int] = {}
        self._logged: set[str] = set()

    def run(self) -> None:
        """A warning is logged only if two surveys in a row find the same row, since another relay may send it."""
        seconds = 0.0
        backlogs = dict[str, Backlog]()
        warnings = dict[str, int]()
        is_maintenance_due = time.monotonic() >= self._next_maintenance
        try:
            with untraced(), self._survey(is_maintenance_due) as tables:
                for name, examine in tables.items():
                    began = time.monotonic()
                    try:
                        report = examine()
                    except Exception as error:
                        warnings[f"cannot look for waiting rows in {name} of {self._label}: {one_line(error)}"] = 0
                        backlogs |= {name: self.backlogs[name]} if name in self.backlogs else {}
                        is_maintenance_due = False
                        continue
                    seconds += time.monotonic() - began
                    backlogs[name] = report.backlog
                    warnings |= self._warnings(name, report)
        # A poll reports it if the relay sends from this database. Any other one may have nothing to do with raftq.
        except Exception as error:
            _log.debug("cannot look for outbox tables in %s: %s", self._label, one_line(error))
        else:
            self.backlogs = backlogs
            self._log_repeated(warnings)
            if is_maintenance_due:
                self._next_maintenance = time.monotonic() + MAINTENANCE_SECONDS
        extra_seconds = min(PAUSE_PER_SECOND * seconds, EXTRA_PAUSE_SECONDS_MAX)
        self.next_start = time.monotonic() + self._pause_seconds + extra_seconds
        self._pause_seconds = min(2 * self._pause_seconds, PAUSE_SECONDS[1])

    def _warnings(self, name: str, report: TableReport) -> dict[str, int]:
        backlog = report.backlog
        found = dict(report.warnings)
        number = backlog.oldest_number
        is_explained = backlog.oldest_number in found.values() or self._has_failure()
        if number is not None and backlog.oldest_seconds >= STUCK_SECONDS and not is_explained:
            found[
                f"the row {number} has been pending in {name} of {self._label} for over {STUCK_SECONDS:.0f} s: if "
                "the log names no reason, look for a transaction or a frozen relay that has locked it"
            ] = number
        if backlog.is_hidden:
            found[
                f"row-level security may hide rows of {name} of {self._label} from this relay, which then never sends "
                "them: give the relay's role a policy with USING (true), or BYPASSRLS"
            ] = 0
        return found

    def _log_repeated(self, warnings: dict[str, int]) -> None:
        self._logged &= warnings.keys()
        for warning, number in warnings.items():
            if self._previous.get(warning) == number and warning not in self._logged:
                self._logged.add(warning)
                _log.warning("%s", warning)
        self._previous = warnings


class Survey:
    """has_failure: returns whether the relay has logged why it cannot send."""

    def __init__(self, outbox: Outbox, has_failure: Callable[[], bool]) -> None:
        self._databases = {label: _Database(label, survey, has_failure) for label, survey in outbox.surveys().items()}

    def backlogs(self) -> dict[tuple[str, str], Backlog]:
        """Return the latest measurements by database and table."""
        return {(label, name): it for label, each in self._databases.items() for name, it in each.backlogs.items()}

    def run_once(self) -> None:
        for database in self._databases.values():
            database.run()

    def run_until(self, is_stopping: threading.Event) -> None:
        while True:
            for database in self._databases.values():
                is_running = database.thread is not None and database.thread.is_alive()
                if not is_running and time.monotonic() >= database.next_start and not is_stopping.is_set():
                    database.thread = threading.Thread(target=database.run, name="raftq-outbox-survey", daemon=True)
                    database.thread.start()
                    database.thread.join(0.5)  # healthy databases take turns, so that they need few connections
            if is_stopping.wait(0.5):
                return
