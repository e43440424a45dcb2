"""A relay sends a row with the codec and in the namespace of the row's handler, and no row holds up other queues."""

import sqlite3
from contextlib import ExitStack, closing

import pytest

from raftq import AsyncClient, Client, Worker, outbox
from raftq.client.connection.request_retries import RequestSender
from raftq.outbox import table_discovery
from raftq.outbox.relay_thread import CLIENT_TIMEOUTS, Relay
from raftq.outbox.schema import insert_statement
from raftq.testing import Recorder


class Reversed:
    def encode(self, data):
        return data[::-1]

    decode = encode


def encrypted(text):
    return b"raftq-codec:" + f'"{text}"'.encode()[::-1]


def handler(queue="jobs", **access):
    def job(text: str) -> None: ...

    return Worker(AsyncClient("http://127.0.0.1:1", **access)).handler(queue)(job)


@pytest.fixture
def db(tmp_path):
    with closing(sqlite3.connect(tmp_path / "shop.db", isolation_level=None)) as db:
        db.execute("PRAGMA synchronous = OFF")
        for statement in outbox.statements("sqlite"):
            db.execute(statement)
        yield db


@pytest.fixture
def relay(raftq_server, tmp_path):
    """Send the waiting rows with a new relay, and return that relay."""

    def run(**access):
        client = stack.enter_context(Client(raftq_server.url, patience=CLIENT_TIMEOUTS, **access))
        tables = stack.enter_context(closing(table_discovery.open_outbox(f"sqlite:///{tmp_path}/shop.db")))
        started = Relay(tables, client, has_codec="codec" in access)
        started.send_waiting()
        return started

    with ExitStack() as stack:
        yield run


@pytest.fixture
def take(raftq_server):
    """Ack the ready messages of a queue, and return their bodies as the cluster has stored them."""

    def run(queue="jobs", namespace=None):
        with Client(raftq_server.url, namespace=namespace) as client:
            client.queue(queue).define()
            messages = client.lease(queue, max=100)
            if messages:
                client.ack(queue, [message.receipt for message in messages])
            return [message.body for message in messages]

    return run


@pytest.mark.sweep
def test_a_relay_without_a_codec_leaves_a_row_that_needs_one_and_the_rows_behind_it(db, relay, take, caplog):
    outbox.enqueue(db, handler(), "before")
    outbox.enqueue(db, handler(codec=Reversed()), "secret")
    outbox.enqueue(db, handler(), "plain")
    outbox.enqueue(db, "jobs", "by name")
    outbox.enqueue(db, "others", "other")
    plain = relay()
    assert (take(), take("others")) == (["before"], ["other"])
    plain.survey()
    plain.survey()
    [line] = caplog.messages
    assert "messages for jobs wait in raftq_outbox_messages, since they need a codec" in line
    relay(codec=Reversed())
    assert take() == [encrypted("secret"), "plain", encrypted("by name")]


@pytest.mark.sweep
@pytest.mark.parametrize("europe", ["europe", "e-codec", "e" * 128])
def test_a_relay_leaves_the_rows_of_other_namespaces_and_sends_its_own_behind_them(db, relay, take, caplog, europe):
    america = europe[:-1] + "x"
    outbox.enqueue(db, handler(namespace=europe, codec=Reversed()), "ada")
    outbox.enqueue(db, handler(namespace=europe), "bob")
    outbox.enqueue(db, handler(namespace=america), "eve")
    outbox.enqueue(db, handler(), "anywhere")
    other = relay(namespace=america)
    assert take(namespace=america) == ["eve", "anywhere"]
    assert "names no namespace" in caplog.text
    caplog.clear()
    other.survey()
    other.survey()
    [line] = caplog.messages
    assert f"they are for the namespace {europe[:20]}" in line
    relay(codec=Reversed())
    relay(namespace=europe)
    assert take() == take(namespace=europe) == []
    relay(namespace=europe, codec=Reversed())
    assert take(namespace=europe) == [encrypted("ada"), "bob"]


@pytest.mark.sweep
def test_each_step_of_a_chain_gets_the_codec_of_its_own_handler(db, relay, take):
    plain, secret = handler(), handler(codec=Reversed())
    outbox.enqueue(db, plain, "a", then=secret.message("b", then=plain.message("c")))
    relay()
    assert take() == []
    relay(codec=Reversed())
    assert take() + take() + take() == ["a", encrypted("b"), "c"]
    outbox.enqueue(db, "jobs", "by name", then=plain.message("d"))
    relay(codec=Reversed())
    assert take() + take() == [encrypted("by name"), "d"]


def test_a_chain_across_namespaces_is_refused_before_it_is_stored(db):
    for first in (handler(), handler(namespace="office")):
        with pytest.raises(ValueError, match="for a handler in the namespace shop"):
            outbox.enqueue(db, first, "a", then=handler(namespace="shop").message("b"))
    assert db.execute("SELECT * FROM raftq_outbox_messages").fetchall() == []


def test_a_row_has_its_marks_in_an_id_that_fits_a_dedup_id(db):
    with Recorder() as recorder:
        outbox.enqueue(db, handler(namespace="n" * 128, codec=Reversed()), "a")
    [(key, message)] = db.execute("SELECT id, message FROM raftq_outbox_messages")
    assert (key[-6:], message) == ("-codec", '{"body": "a"}')
    assert len(key) <= 128
    assert recorder.messages[0].namespace == "n" * 128


def test_a_row_that_can_never_be_sent_is_kept_with_its_reason(raftq_server, db, relay, take):
    with Client(raftq_server.url) as client:
        client.queue("jobs").define(max_bytes=1000)
    db.execute(insert_statement("sqlite", "?", "?", "?"), ("by hand", "a bad name", '{"body": 1}'))
    for body in ("first", "x" * 2000, "last"):
        outbox.enqueue(db, "jobs", body)
    relay()
    assert take() == ["first", "last"]
    [(name,), (size,)] = db.execute("SELECT refusal FROM raftq_outbox_messages ORDER BY number")
    assert "is not a valid name" in name
    assert "max_bytes of its queue is 1,000" in size


def test_a_relay_does_not_wait_for_room_in_a_full_queue(raftq_server, db, relay, take, monkeypatch):
    with Client(raftq_server.url) as client:
        client.queue("jobs").define(max_bytes=1000)
        client.queue("jobs").enqueue("x" * 600)
    outbox.enqueue(db, "jobs", "y" * 600)
    attempts, attempt = [], RequestSender._attempt

    def counted(sender, *arguments, **options):
        attempts.extend(each for each in arguments if getattr(each, "method", "") == "POST")
        return attempt(sender, *arguments, **options)

    monkeypatch.setattr(RequestSender, "_attempt", counted)
    waiting = relay()
    assert len(attempts) == 1
    assert take() == ["x" * 600]
    waiting.send_waiting()
    assert take() == ["y" * 600]


def test_a_failing_codec_delays_only_the_rows_that_need_it(db, relay, take):
    class Unreachable(Reversed):
        def encode(self, data):
            raise ConnectionError("the key service is down")

    outbox.enqueue(db, handler(codec=Reversed()), "secret")
    outbox.enqueue(db, handler("others"), "plain")
    relay(codec=Unreachable())
    assert take("others") == ["plain"]
    relay(codec=Reversed())
    assert take() == [encrypted("secret")]


@pytest.mark.parametrize("namespace", ["a b", "a]b", "europe\r"])
def test_an_invalid_namespace_is_reported_and_no_row_is_stored_or_refused_for_it(db, relay, caplog, namespace):
    with pytest.raises(ValueError, match=r"the namespace .* is not a valid name"):
        outbox.enqueue(db, handler(namespace=namespace), "a")
    outbox.enqueue(db, "jobs", "b")
    relay(namespace=namespace)
    assert db.execute("SELECT refusal FROM raftq_outbox_messages").fetchall() == [(None,)]
    assert f"the namespace {namespace!r} is not a valid name" in caplog.text


def test_a_relay_warns_once_if_it_sends_rows_without_a_namespace_from_a_shared_table(db, relay, take, caplog):
    outbox.enqueue(db, "jobs", "alone")
    relay()
    outbox.enqueue(db, handler("mails", namespace="europe"), "for another relay")
    outbox.enqueue(db, handler(namespace="default"), "named")
    running = relay()
    assert "names no namespace" not in caplog.text
    relay(namespace="europe")
    for to in ("jobs", handler()):
        outbox.enqueue(db, to, "unnamed")
        running.send_waiting()
        assert caplog.text.count("names no namespace") == 1
    assert take() == ["alone", "named", "unnamed", "unnamed"]


def test_the_reason_in_a_refused_row_has_no_secret_of_a_url(db, relay):
    db.execute(insert_statement("sqlite", "?", "?", "?"), ("by hand", "amqp://shop:SECRET@broker", '{"body": 1}'))
    relay()
    [(reason,)] = db.execute("SELECT refusal FROM raftq_outbox_messages")
    assert "amqp://shop:***@broker" in reason
    assert "SECRET" not in reason
