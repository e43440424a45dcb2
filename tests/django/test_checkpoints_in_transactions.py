"""A checkpoint whose function has written in a transaction around it counts only after the commit."""

import asyncio
from collections import Counter
from contextlib import nullcontext, suppress
from types import SimpleNamespace

import pytest
from django.db import connection, connections, transaction
from hypothesis import HealthCheck, example, given, settings
from hypothesis import strategies as st
from msgspec import msgpack

from raftq import Rejected, Worker, checkpoint, checkpoint_call, current_delivery
from raftq.client.consuming import progress_record
from raftq.client.consuming.progress_record import ProgressRecord
from raftq.client.encoding.codec import PayloadCodec
from raftq.testing import Recorder
from raftq.worker.enqueuing.django_writes import may_write
from tests.django.conftest import REVERSED
from tests.django.helpers import in_a_test_case, rolled_back

UNCOMMITTED = "the transaction around it was not seen to commit"


@pytest.fixture
def bank(client):
    """`run` works on one job, whose first attempt fails at its end. It returns the reason of a dead letter, or None."""
    calls = Counter()

    def read(name="read"):
        calls[name] += 1
        connection.cursor().execute("SELECT count(*) FROM bookings")
        return name

    def book(name="book"):
        calls[name] += 1
        connection.cursor().execute("INSERT INTO bookings VALUES (%s)", [name])
        return name

    def worker_for(function, codec=None):
        worker = Worker(codec=codec)

        @worker.handler("orders", retries=1, backoff_seconds=0, result_seconds=60)
        def fulfil():
            result = function()
            if not current_delivery().failures:
                raise ConnectionError
            return result

        return worker, fulfil

    def run(function, codec=None):
        worker, fulfil = worker_for(function, codec)
        job = fulfil.enqueue()
        asyncio.run(worker.run(until_empty=True))
        try:
            return fulfil.result(job.id)
        except Exception as error:
            return str(error)

    def rows():
        return sorted(name for (name,) in connection.cursor().execute("SELECT name FROM bookings"))

    connection.cursor().execute("CREATE TABLE bookings (name text)")
    yield SimpleNamespace(calls=calls, read=read, book=book, worker_for=worker_for, run=run, rows=rows)
    connection.cursor().execute("DROP TABLE bookings")


def first_attempt_rolled_back():
    return transaction.atomic() if current_delivery().failures else rolled_back()


@pytest.mark.sweep
@pytest.mark.parametrize("codec", [None, REVERSED], ids=["plain", "codec"])
@pytest.mark.parametrize("form", [checkpoint, checkpoint_call])
def test_a_rolled_back_checkpoint_is_neither_skipped_nor_repeated(bank, form, codec):
    def fulfil():
        with first_attempt_rolled_back():
            form("book", bank.book)

    assert UNCOMMITTED in bank.run(fulfil, codec)
    assert bank.calls == {"book": 1}


@pytest.mark.sweep
@pytest.mark.parametrize("codec", [None, REVERSED], ids=["plain", "codec"])
def test_a_committed_checkpoint_is_skipped_even_if_an_earlier_callback_raises(bank, codec):
    def fulfil():
        with suppress(ZeroDivisionError), transaction.atomic():
            transaction.on_commit(lambda: 1 / 0)
            result = checkpoint("book", bank.book)
        return result

    assert (bank.run(fulfil, codec), bank.rows()) == ("book", ["book"])


BLOCKS = {"none": nullcontext, "committed": transaction.atomic, "rolled back": first_attempt_rolled_back}
STEPS = st.lists(st.tuples(st.sampled_from(list(BLOCKS)), st.sampled_from(["read", "book", "own block"])), max_size=4)


@pytest.mark.sweep
@settings(max_examples=12, suppress_health_check=[HealthCheck.function_scoped_fixture])
@given(steps=STEPS)
@example(steps=[("none", "own block"), ("committed", "book"), ("rolled back", "read")])
def test_no_call_is_repeated_and_no_job_succeeds_without_its_rows(bank, steps):
    functions = {"read": bank.read, "book": bank.book, "own block": transaction.atomic(bank.book)}

    def fulfil():
        for number, (block, function) in enumerate(steps):
            with BLOCKS[block]():
                assert checkpoint(str(number), functions[function], str(number)) == str(number)

    bank.calls.clear()
    connection.cursor().execute("DELETE FROM bookings")
    worker, handler = bank.worker_for(fulfil)
    writes = {str(number): block for number, (block, function) in enumerate(steps) if function != "read"}
    has_lost_row = "rolled back" in writes.values()

    with Recorder() as recorder:
        handler.enqueue()
        with pytest.raises(ConnectionError):
            recorder.work(worker)
        with pytest.raises(Rejected, match=UNCOMMITTED) if has_lost_row else nullcontext():
            recorder.work(worker)

    assert list(bank.calls.values()) == [1] * len(steps)
    assert bank.rows() == [name for name, block in writes.items() if block != "rolled back"]


@pytest.mark.sweep
def test_a_rollback_to_a_manual_savepoint_counts(bank):
    def fulfil():
        with transaction.atomic():
            savepoint = transaction.get_connection().savepoint()
            checkpoint("book", bank.book)
            transaction.savepoint_rollback(savepoint)

    assert UNCOMMITTED in bank.run(fulfil)


@pytest.mark.sweep
@pytest.mark.parametrize("writes_orders", [False, True])
def test_only_the_databases_in_which_the_function_has_written_must_commit(bank, writes_orders):
    def book():
        if writes_orders:
            connections["orders"].cursor().execute("CREATE TABLE audit (name text)")
        return bank.book()

    def fulfil():
        with rolled_back("orders"), transaction.atomic():
            checkpoint("book", book)

    worker, handler = bank.worker_for(fulfil)
    with Recorder() as recorder:
        handler.enqueue()
        with pytest.raises(ConnectionError):
            recorder.work(worker)
        with pytest.raises(Rejected, match=UNCOMMITTED) if writes_orders else nullcontext():
            recorder.work(worker)
    assert bank.calls == {"book": 1}


@pytest.mark.sweep
def test_a_signal_that_a_rollback_has_dropped_is_not_skipped(bank):
    waiting = Worker().handler("payments")(lambda: None)

    def fulfil():
        with first_attempt_rolled_back():
            checkpoint_call("wake", waiting.signal, "payment")

    assert UNCOMMITTED in bank.run(fulfil)


@pytest.mark.sweep
def test_a_result_that_is_too_large_raises_before_the_commit(bank):
    @transaction.atomic
    def fulfil():
        checkpoint("book", lambda: bank.book() * 10_000)

    assert "cannot be saved" in bank.run(fulfil)
    assert (bank.calls, bank.rows()) == ({"book": 1}, [])


@pytest.mark.sweep
def test_a_call_is_recorded_even_if_only_its_marker_has_room(bank, client):
    @transaction.atomic
    def fulfil():
        checkpoint("filler", lambda: "x" * (16 * 1024 - 85))
        checkpoint("book", bank.book)

    assert "'book' cannot be saved" in bank.run(fulfil)
    [dead] = client.peek("orders.dead").messages
    assert client.job("orders.dead", dead.id).checkpoints == ["filler", "book"]


@pytest.mark.sweep
def test_a_job_may_settle_its_message_before_the_commit(bank):
    callbacks = []

    @transaction.atomic
    def fulfil():
        checkpoint("book", bank.book)
        transaction.on_commit(lambda: callbacks.append("ran"))
        current_delivery().ack()

    bank.run(fulfil)
    assert (bank.rows(), callbacks) == (["book"], ["ran"])


@pytest.mark.sweep
def test_a_worker_that_knows_no_transactions_finds_only_real_results_under_the_names(bank, client):
    def fulfil():
        checkpoint("read", bank.read)
        with first_attempt_rolled_back():
            checkpoint("book", bank.book)

    bank.run(fulfil)
    [letter] = client.lease("orders.dead")
    assert letter.progress["raftq_checkpoints"] == {"read": "read", "book": "book", "raftq_uncommitted": "2"}


def test_the_mark_stays_with_its_checkpoint_if_an_older_worker_adds_others():
    stored = {"z": 1, "a": 2, "raftq_uncommitted": "2", "added": 3}
    record = ProgressRecord(PayloadCodec(None), {"raftq_checkpoints": stored})
    found = [asyncio.run(record.begin(None, name, [])) for name in ("z", "a", "added")]
    assert found == [msgpack.encode(1), progress_record.UNCOMMITTED, msgpack.encode(3)]


@pytest.mark.sweep
@pytest.mark.parametrize("block", [nullcontext, transaction.atomic])
def test_a_transaction_takes_little_of_the_room_of_checkpoints(bank, block):
    names = [f"{number:0530}" for number in range(30)]  # 99 % of the room

    def fulfil():
        with block():
            for name in names:
                checkpoint_call(name, lambda name: bank.book(name) and None, name)
        return "done"

    assert (bank.run(fulfil), bank.rows()) == ("done", names)


def test_in_a_test_case_which_never_commits_a_checkpoint_counts_at_once(bank):
    worker, handler = bank.worker_for(transaction.atomic(lambda: checkpoint("book", bank.book)))
    with in_a_test_case(), Recorder() as recorder:
        handler.enqueue()
        with pytest.raises(ConnectionError):
            recorder.work(worker)
        recorder.work(worker)
    assert bank.calls == {"book": 1}


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("sql", "expected"),
    [
        ("select 1", False),
        ("(SELECT 1) UNION (SELECT 2)", False),
        ("/* insert */ -- update\n SELECT 1 FOR UPDATE", False),
        ("WITH rows AS (SELECT updated FROM a FOR UPDATE) SELECT * FROM rows", False),
        ("WITH rows AS (SELECT * FROM a FOR NO KEY UPDATE) SELECT * FROM rows", False),
        ("with rows as (select * from a for\n  update) select * from rows", False),
        ("WITH rows AS (SELECT * FROM a FOR NO KEY UPDATE) UPDATE a SET b = 1", True),
        ('RELEASE SAVEPOINT "s1"', False),
        ("WITH moved AS (DELETE FROM a RETURNING *) SELECT * FROM moved", True),
        ("with a AS (SELECT 1) update b SET c = 1", True),
        ("/* SELECT */ INSERT INTO a SELECT 1", True),
        ("CALL transfer()", True),
        ("", True),
    ],
)
def test_a_statement_counts_as_a_write_unless_it_is_known_to_read(sql, expected):
    assert may_write(sql) is expected
