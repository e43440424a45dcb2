"""A timeout or a cancellation of a job in a process strikes in a query of the real psycopg, on a real PostgreSQL."""

import inspect
import os
import signal
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress

import psycopg
import pytest
import sqlalchemy
from sqlalchemy.orm import Session

from raftq import Client
from raftq.bench import temporary_postgres
from raftq.node.local.polling import wait_until
from raftq.worker.processes import child
from tests.worker.processes import cancelled_program
from tests.worker.processes.query_helpers import job
from tests.worker.processes.query_program import QUEUE, SLOW, strike_in_query

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("running-queries")]

PROGRAM = "tests.worker.processes.query_program"


@pytest.fixture(scope="module")
def url():
    if reason := temporary_postgres.why_unavailable():
        pytest.skip(reason)
    with temporary_postgres.running() as server:
        with psycopg.connect(server.url) as connection:
            connection.execute("CREATE TABLE marks (mark text)")
        yield server.url


@pytest.fixture
def observer(url):
    with psycopg.connect(url, autocommit=True) as connection:
        connection.execute("DELETE FROM marks")
        yield connection


@pytest.fixture
def connection(url):
    with closing(psycopg.connect(url)) as connection:
        yield connection


def mark(text):
    return f"INSERT INTO marks VALUES ('{text}')"  # noqa: S608 - the texts are constants


def marks(observer):
    return [text for (text,) in observer.execute("SELECT mark FROM marks ORDER BY mark")]


def is_sleeping(observer, backend):
    query = "SELECT FROM pg_stat_activity WHERE wait_event = 'PgSleep' AND pid = %s"
    return observer.execute(query, [backend]).rowcount


def in_execute(connection):
    connection.execute(SLOW)


def in_executemany(connection):
    connection.cursor().executemany("SELECT pg_sleep(%s)", [[3600], [3600]])


def in_copy(connection):
    with connection.cursor().copy(f"COPY ({SLOW}) TO STDOUT") as copy:
        list(copy)


def test_a_timeout_cancels_the_running_query_and_frees_its_connection(url, observer, connection):
    backend = connection.info.backend_pid
    strike_in_query(url, backend)
    with pytest.raises(TimeoutError), job():
        connection.execute(SLOW)
    wait_until(lambda: not is_sleeping(observer, backend), 60, "the query ends")

    connection.rollback()
    assert connection.execute("SELECT 7").fetchone() == (7,)


@pytest.mark.parametrize("strike", [in_execute, in_executemany, in_copy])
@pytest.mark.parametrize("commit", ["call", "text", "block", "exit"])
def test_no_way_to_commit_hides_that_a_timeout_has_undone_the_transaction(url, observer, connection, strike, commit):
    def work():
        connection.execute(mark("undone"))
        with suppress(TimeoutError):
            strike(connection)

    def work_and_commit():
        if commit in ("block", "exit"):
            with connection.transaction() if commit == "block" else connection:
                work()
        else:
            work()
            connection.commit() if commit == "call" else connection.execute("commit")

    strike_in_query(url, connection.info.backend_pid)
    with pytest.raises(psycopg.Error), job():
        work_and_commit()
    assert marks(observer) == []


def with_autocommit(connection):
    connection.autocommit = True
    with suppress(TimeoutError):
        connection.execute(SLOW)


def with_rollback(connection):
    connection.execute(mark("undone"))
    with suppress(TimeoutError):
        connection.execute(SLOW)
    connection.rollback()


def with_rollback_as_text(connection):
    connection.execute(mark("undone"))
    with suppress(TimeoutError):
        connection.execute(SLOW)
    connection.execute("ROLLBACK")


def with_abort(connection):
    connection.execute(mark("undone"))
    with suppress(TimeoutError):
        connection.execute(SLOW)
    connection.execute("ABORT")


def with_two_phases(connection):
    connection.tpc_begin("report")
    connection.execute(mark("undone"))
    with suppress(TimeoutError):
        connection.execute(SLOW)
    connection.tpc_rollback()


def with_block(connection):
    with suppress(TimeoutError), connection.transaction():
        connection.execute(mark("undone"))
        connection.execute(SLOW)


def with_savepoint(connection):
    with connection.transaction():
        connection.execute(mark("kept"))
        with_block(connection)


@pytest.mark.parametrize(
    "recover",
    [with_autocommit, with_rollback, with_rollback_as_text, with_abort, with_two_phases, with_block, with_savepoint],
)
def test_a_job_can_save_that_it_has_timed_out(url, observer, connection, recover):
    strike_in_query(url, connection.info.backend_pid)
    with job() as state:
        recover(connection)
        connection.execute(mark("timed out"))
        connection.commit()

    assert marks(observer) == (["kept", "timed out"] if recover is with_savepoint else ["timed out"])
    assert not state.has_broken_connection


def test_a_later_job_finds_the_connection_as_psycopg_has_made_it(url, connection):
    strike_in_query(url, connection.info.backend_pid)
    with job():
        with_rollback(connection)

    with pytest.raises(psycopg.DataError):
        connection.execute("SELECT 1 / 0")
    connection.commit()  # rolls back without an error
    assert connection.execute("SELECT 7").fetchone() == (7,)


def test_a_job_with_sqlalchemy_can_save_that_it_has_timed_out(url, observer):
    engine = sqlalchemy.create_engine(url.replace("postgresql:", "postgresql+psycopg:"))
    with job(), Session(engine) as session:
        strike_in_query(url, session.scalar(sqlalchemy.text("SELECT pg_backend_pid()")))
        session.execute(sqlalchemy.text(mark("undone")))
        with pytest.raises(TimeoutError):
            session.execute(sqlalchemy.text(SLOW))
        session.rollback()
        session.execute(sqlalchemy.text(mark("timed out")))
        session.commit()
    engine.dispose()
    assert marks(observer) == ["timed out"]


@pytest.mark.filterwarnings("ignore::ResourceWarning")
def test_a_connection_that_its_job_has_dropped_frees_its_locks_before_the_job_ends(url, observer):
    def work():
        own = psycopg.connect(url, autocommit=True)
        own.execute("SELECT pg_advisory_lock(1)")
        strike_in_query(url, own.info.backend_pid)
        with suppress(TimeoutError):
            own.execute(SLOW)

    with job():
        work()
        wait_until(lambda: observer.execute("SELECT pg_try_advisory_lock(1)").fetchone()[0], 60, "the lock is free")


def test_a_timeout_spares_the_query_of_another_thread_on_the_same_connection(observer, connection):
    def strike():
        def waits_for_its_turn():
            return sys._current_frames()[main].f_globals["__name__"].startswith("psycopg.cursor")

        wait_until(waits_for_its_turn, 60, "the job waits for the connection")
        signal.pthread_kill(main, child.TIMEOUT_SIGNAL)

    main = threading.get_ident()
    observer.execute("SELECT pg_advisory_lock(2)")
    with ThreadPoolExecutor() as threads:
        try:
            other = threads.submit(lambda: connection.execute("SELECT 42, pg_advisory_lock(2)").fetchone()[0])
            wait_until(lambda: observer.execute("SELECT FROM pg_locks WHERE NOT granted").rowcount, 60, "it waits")
            with pytest.raises(TimeoutError), job():  # noqa: PT012 - the signal needs the job's handler
                threads.submit(strike)
                connection.execute("SELECT 1")
        finally:
            observer.execute("SELECT pg_advisory_unlock(2)")
    assert other.result() == 42


def test_a_timeout_arrives_although_its_cancellation_never_returns(url, connection, monkeypatch):
    """So it is with a frozen server and a libpq before 17."""
    is_thawed = threading.Event()
    monkeypatch.setattr(connection, "cancel_safe", lambda timeout: is_thawed.wait())
    strike_in_query(url, connection.info.backend_pid)

    with job(cancel_seconds=0.05) as state, pytest.raises(TimeoutError):
        connection.execute(SLOW)
    is_thawed.set()
    connection.cancel()
    assert state.has_broken_connection


def test_a_signal_that_has_met_a_report_is_repeated_without_the_long_delay(monkeypatch):
    class Reporting:
        checks = 0

        @property
        def is_used(self):
            self.checks += 1
            return self.checks < 3

    monkeypatch.setattr(child, "UNNOTICED_SIGNAL_SECONDS", 3600)
    monkeypatch.setattr(child, "_PipeLock", lambda _: Reporting())
    with pytest.raises(TimeoutError, match="timeout_seconds"), job(timeout_seconds=0.01):
        wait_until(lambda: False, 100, "the timeout")


def test_an_unnoticed_signal_is_repeated_more_slowly_than_psycopg_looks_for_signals():
    interval = inspect.signature(psycopg.Connection.wait).parameters["interval"].default
    assert 2 * interval <= child.UNNOTICED_SIGNAL_SECONDS


@pytest.mark.parametrize("implementation", ["python", pytest.param("binary", marks=pytest.mark.extended)])
def test_a_timeout_ends_its_query_and_fails_no_later_job(url, observer, raftq_server, implementation):
    """The implementation `python` uses the system's libpq, which on Debian 12 is older than 17."""
    variables = {"RAFTQ_URL": raftq_server.url, "DATABASE_URL": url, "PSYCOPG_IMPL": implementation}
    command = [sys.executable, "-m", "raftq", "worker", f"{PROGRAM}:worker"]

    def run(task, **arguments):
        enqueued = client.queue(QUEUE).enqueue(arguments, attributes={"kind": f"{PROGRAM}.{task}"})
        return client.job(QUEUE, enqueued.id, wait_seconds=100)

    with Client(raftq_server.url) as client, subprocess.Popen(command, env=os.environ | variables) as worker:
        try:
            processes = [run("query").result]
            for form in ("in a block", "executemany", "without a rollback"):
                assert run("time_out", form=form).state == "dead"
                processes.append(run("query").result)
        finally:
            worker.terminate()

    assert [processes.index(each) for each in processes] == [0, 0, 2, 3]
    assert not observer.execute("SELECT FROM pg_stat_activity WHERE wait_event = 'PgSleep'").rowcount


@pytest.mark.parametrize("autocommit", [False, pytest.param(True, marks=pytest.mark.extended)])
def test_a_cancelled_process_leaves_no_query_and_no_row_and_harms_no_other_job(url, observer, raftq_server, autocommit):
    variables = {"RAFTQ_URL": raftq_server.url, "DATABASE_URL": url}
    program, queue = cancelled_program.__name__, cancelled_program.QUEUE
    command = [sys.executable, "-m", "raftq", "worker", f"{program}:worker"]

    def start(text):
        arguments = {"mark": text, "autocommit": autocommit}
        return client.queue(queue).enqueue(arguments, attributes={"kind": f"{program}.write"}).id

    def waiting():
        query = "SELECT application_name FROM pg_stat_activity WHERE wait_event = 'advisory'"
        return {name for (name,) in observer.execute(query)}

    def end_of(message_id):
        return client.job(queue, message_id, wait_seconds=100).state

    observer.execute("SELECT pg_advisory_lock(1)")
    with Client(raftq_server.url) as client, subprocess.Popen(command, env=os.environ | variables) as worker:
        try:
            cancelled, beside = start("cancelled"), start("beside")
            wait_until(lambda: waiting() == {"cancelled", "beside"}, 100, "both queries wait")
            client.cancel_message(queue, cancelled)
            assert (end_of(cancelled), waiting()) == ("dead", {"beside"})

            observer.execute("SELECT pg_advisory_unlock_all()")
            assert [end_of(beside), end_of(start("later"))] == ["acked", "acked"]
        finally:
            observer.execute("SELECT pg_advisory_unlock_all()")
            worker.terminate()

    assert set(marks(observer)) == {"beside", "later"}


@pytest.mark.extended
def test_a_stalled_process_leaves_no_query_that_could_commit_beside_its_retry(url, observer, raftq_server):
    variables = {"RAFTQ_URL": raftq_server.url, "DATABASE_URL": url}
    program, queue = cancelled_program.__name__, cancelled_program.QUEUE
    command = [sys.executable, "-m", "raftq", "worker", f"{program}:worker"]

    observer.execute("SELECT pg_advisory_lock(1)")
    with Client(raftq_server.url) as client, subprocess.Popen(command, env=os.environ | variables) as worker:
        try:
            sent = client.queue(queue).enqueue({"mark": "stalled"}, attributes={"kind": f"{program}.stall"})
            assert client.job(queue, sent.id, wait_seconds=100).state == "acked"
            assert not observer.execute("SELECT FROM pg_stat_activity WHERE wait_event = 'advisory'").rowcount
        finally:
            observer.execute("SELECT pg_advisory_unlock_all()")
            worker.terminate()
