"""What a relay does about proxies and rows that it cannot record, and what it reports. `search/` combines these."""

import re
import socket
import threading
from contextlib import closing

import pytest
import yaml
from prometheus_client.parser import text_string_to_metric_families

from raftq import Client, Patience, SyncQueue, outbox
from raftq.outbox import metrics, queue_sender, relay_thread, table_discovery, watchdog
from raftq.outbox.relay_thread import Relay
from tests.docs.blocks import ROOT
from tests.outbox.helpers import bodies, rows
from tests.outbox.search.proxies import HttpProxy


@pytest.fixture
def proxy(raftq_server):
    with closing(HttpProxy(raftq_server.url)) as proxy:
        yield proxy


@pytest.fixture
def proxied(proxy, file, monkeypatch):
    monkeypatch.setattr(queue_sender, "COMMIT_SECONDS", 600)  # a slow machine must not end a round early
    with Client(proxy.url) as client, closing(table_discovery.open_outbox(f"sqlite:///{file}")) as tables:
        yield Relay(tables, client)


def samples(*relays):
    families = text_string_to_metric_families(metrics.as_text(relays))
    return {each.name.removeprefix("raftq_outbox_"): each.value for family in families for each in family.samples}


@pytest.mark.sweep
@pytest.mark.parametrize("status", [400, 403, 404, 413, 422])
def test_rows_stay_pending_while_a_proxy_refuses_them(client, db, proxy, proxied, caplog, status):
    for number in range(5):
        outbox.enqueue(db, "jobs", number)
    db.commit()
    proxy.answer = lambda *_: status
    proxied.send_waiting()
    assert "is not a raftq node" in caplog.text
    proxy.answer = lambda *_: None
    proxied.send_waiting()
    assert (bodies(client), rows(db)) == ([0, 1, 2, 3, 4], 0)


def test_a_relay_names_itself_and_survives_refused_heartbeats(client, db, proxy, proxied, monkeypatch):
    monkeypatch.setattr("raftq.outbox.relay_thread.HEARTBEAT_SECONDS", 0)
    outbox.enqueue(db, "jobs", 1)
    db.commit()
    heartbeats = threading.Semaphore(0)
    proxy.answer = lambda _method, path, _body: (heartbeats.release() or 403) if path == "/v1/token" else None
    proxied.start()
    try:
        assert all(heartbeats.acquire(timeout=60) for _ in range(2))
    finally:
        proxied.stop()
    assert "outbox-relay@" in str(client.producers(queue="jobs"))


def test_a_request_that_is_too_large_for_a_proxy_is_split(client, db, proxy, proxied):
    for number in range(8):
        outbox.enqueue(db, "jobs", str(number) * 1000)
    db.commit()
    proxy.answer = lambda _method, _path, body: 413 if len(body) > 3000 else None
    proxied.send_waiting()
    assert [body[0] for body in bodies(client)] == list("01234567")


@pytest.mark.sweep
@pytest.mark.parametrize("status", [400, 406])
def test_only_other_groups_pass_a_row_that_a_proxy_keeps_refusing(client, db, proxy, proxied, monkeypatch, status):
    for body, options in (
        ("before", {"group": "ada"}),
        ("blocked", {"group": "ada"}),
        ("same group", {"group": "ada", "replace_key": "a"}),
        ("same key", {"replace_key": "a"}),
        ("other group", {"group": "bob"}),
        ("no group", {}),
    ):
        outbox.enqueue(db, "jobs", body, **options)
    db.commit()
    proxy.answer = lambda _method, _path, body: status if b"blocked" in body else None
    monkeypatch.setattr(queue_sender, "PASS_SECONDS", 86_400)
    proxied.send_waiting()
    assert bodies(client) == ["before"]
    monkeypatch.setattr(queue_sender, "PASS_SECONDS", 0)
    proxied.send_waiting()
    assert (bodies(client), rows(db)) == (["before", "other group", "no group"], 3)


@pytest.mark.sweep
@pytest.mark.parametrize("is_strict", [False, True])
def test_only_a_strict_group_waits_behind_its_refused_row(client, db, proxied, is_strict):
    client.define_queue("jobs", {"max_leased_per_group": 1, "strict_order": is_strict})
    for body, group in ("x" * 1_100_000, None), ("x" * 1_100_000, "ada"), ("pays", "ada"), ("other", "bob"):
        outbox.enqueue(db, "jobs", body, group=group)
    db.commit()
    proxied.send_waiting()
    assert (client.stats("jobs")["ready"], rows(db)) == ((1, 3) if is_strict else (2, 2))

    db.execute("DELETE FROM raftq_outbox_messages WHERE number = 2")
    db.commit()
    proxied.send_waiting()
    assert (client.stats("jobs")["ready"], rows(db)) == (2, 1)


@pytest.mark.sweep
def test_the_log_names_each_row_that_holds_a_strict_group_once(client, db, proxied, caplog):
    client.define_queue("jobs", {"strict_order": True})
    for group in "ada", "bob":
        outbox.enqueue(db, "jobs", "orders", group=group, priority=5)
    db.commit()
    proxied.send_waiting()
    proxied.send_waiting()

    errors = [record.getMessage() for record in caplog.records if record.levelname == "ERROR"]
    assert len(errors) == len(set(errors)) == 2
    assert all("strict_order" in error for error in errors)


def test_a_strict_queue_waits_behind_an_unreadable_row(client, db, proxied):
    client.define_queue("jobs", {"strict_order": True})
    for body in "orders", "pays":
        outbox.enqueue(db, "jobs", body, group="ada")
    db.execute("UPDATE raftq_outbox_messages SET message = '[]' WHERE number = 1")
    db.commit()
    proxied.send_waiting()
    assert rows(db) == 2

    db.execute("DELETE FROM raftq_outbox_messages WHERE number = 1")
    db.commit()
    proxied.send_waiting()
    assert bodies(client) == ["pays"]


def test_a_wrong_setting_of_the_client_refuses_no_row(db, relay, monkeypatch, caplog):
    def fail(*_, **__):
        raise ValueError("ca_file has no certificate")

    outbox.enqueue(db, "jobs", 1)
    db.commit()
    for kind, method in (SyncQueue, "enqueue_many"), (Client, "cluster"):
        monkeypatch.setattr(kind, method, fail)
    relay.send_waiting()
    assert db.execute("SELECT refusal FROM raftq_outbox_messages").fetchall() == [(None,)]
    assert "ca_file has no certificate" in caplog.text


@pytest.mark.sweep
@pytest.mark.parametrize("action", ["RAISE(IGNORE)", "RAISE(ABORT, 'no')"])
def test_a_row_that_cannot_be_deleted_is_reported_is_sent_once_and_stops_no_other(client, db, relay, caplog, action):
    db.execute(
        f"CREATE TRIGGER stay BEFORE DELETE ON raftq_outbox_messages WHEN OLD.number = 1 BEGIN SELECT {action}; END"
    )
    for number in range(150):
        outbox.enqueue(db, "jobs", number)
    db.commit()
    while rows(db) > 1:
        relay.send_waiting()
    assert (bodies(client), client.stats("jobs")["totals"]["duplicates"]) == (list(range(150)), 0)
    [line] = caplog.messages
    assert line.startswith("cannot record in raftq_outbox_messages that rows for jobs were sent")


def test_unrecorded_rows_are_remembered_while_their_queue_is_full(raftq_server, client, db, file):
    client.queue("jobs").define(max_messages=3)
    db.execute("CREATE TRIGGER stay BEFORE DELETE ON raftq_outbox_messages BEGIN SELECT RAISE(IGNORE); END")
    for number in range(5):
        outbox.enqueue(db, "jobs", number)
    db.commit()
    patience = Patience(timeout_seconds=60, waits_for_queue=False)
    with Client(raftq_server.url, patience=patience) as hasty:
        relay = Relay(table_discovery.open_outbox(f"sqlite:///{file}"), hasty)
        for _ in range(3):
            relay.send_waiting()
        client.queue("jobs").change(max_messages=None)
        db.execute("DROP TRIGGER stay")
        while rows(db):
            relay.send_waiting()
        relay._outbox.close()
    assert (bodies(client), client.stats("jobs")["totals"]["duplicates"]) == ([0, 1, 2, 3, 4], 0)


def test_rows_that_another_relay_has_deleted_meanwhile_are_no_error(db, relay, monkeypatch, caplog):
    send = SyncQueue.enqueue_many

    def send_and_delete(queue, messages, **options):
        with db:
            db.execute("DELETE FROM raftq_outbox_messages")
        return send(queue, messages, **options)

    monkeypatch.setattr(SyncQueue, "enqueue_many", send_and_delete)
    outbox.enqueue(db, "jobs", 1)
    db.commit()
    relay.send_waiting()
    assert (caplog.messages, relay._senders) == ([], {})


@pytest.mark.sweep
def test_the_metrics_show_the_last_poll_the_oldest_row_and_the_refused_rows(db, relay, caplog):
    outbox.enqueue(db, "jobs", "x" * (2 << 20))
    db.commit()
    assert samples(relay) == {"last_poll_timestamp_seconds": 0}
    relay.send_waiting()
    outbox.enqueue(db, "jobs", 1)
    db.execute("UPDATE raftq_outbox_messages SET enqueued_at = datetime('now', '-1 day')")
    db.commit()
    relay.survey()
    relay.survey()
    found = samples(relay, relay)
    assert (found["refused_rows"], found["oldest_pending_seconds"] // 86_400) == (1, 1)
    assert "the row 2 has been pending" in caplog.text
    db.execute("ALTER TABLE raftq_outbox_messages RENAME COLUMN queue TO broken")
    relay.send_waiting()
    assert samples(relay)["last_poll_timestamp_seconds"] == found["last_poll_timestamp_seconds"] > 0

    exported = {f"raftq_outbox_{name}" for name in found}
    [group] = yaml.safe_load((ROOT / "deploy/prometheus/alerts.yml").read_text())["groups"]
    alerted = {name for rule in group["rules"] for name in re.findall(r"raftq_outbox_\w+", rule["expr"])}
    assert alerted == exported - {"raftq_outbox_held_rows"}
    assert (
        set(re.findall(r"^\| `(raftq_outbox_\w+)", (ROOT / "docs/integrations/outbox.md").read_text(), re.MULTILINE))
        == exported
    )


def test_a_relay_that_hangs_does_not_keep_its_process_from_stopping(relay, monkeypatch, caplog):
    entered, released = threading.Event(), threading.Event()
    monkeypatch.setattr(relay._outbox, "tables", lambda: entered.set() or (released.wait() and []))
    monkeypatch.setattr(relay_thread, "STOP_SECONDS", 0.01)
    relay.start()
    entered.wait()
    relay.stop()
    assert "does not stop" in caplog.text
    released.set()
    relay.join()


def test_the_watchdog_ends_a_silent_call_and_gives_the_next_one_more_time(monkeypatch):
    monkeypatch.setattr(watchdog, "TIMEOUT_SECONDS", (0.01, 0.04))
    for_each = []
    with closing(watchdog.Watchdog("the database", lambda: ours.fileno())) as watching:
        for _ in range(4):
            ours, theirs = socket.socketpair()
            with ours, theirs, pytest.raises(TimeoutError) as raised, watching.watching():
                assert ours.recv(1), "a driver raises at the end of the stream"
            for_each.append(str(raised.value).split()[-2])
    assert for_each == ["0.01", "0.02", "0.04", "0.04"]


@pytest.fixture
def without_retries(proxy, file):
    patience = Patience(timeout_seconds=0, attempt_seconds=60)
    with (
        Client(proxy.url, patience=patience) as client,
        closing(table_discovery.open_outbox(f"sqlite:///{file}")) as tables,
    ):
        yield Relay(tables, client)


def test_rows_arrive_in_smaller_requests_if_large_ones_get_no_response(client, db, proxy, without_retries):
    for number in range(8):
        outbox.enqueue(db, "jobs", str(number) * 1000)
    db.commit()
    proxy.answer = lambda _method, _path, body: 504 if len(body) > 3000 else None
    for _ in range(9):
        without_retries.send_waiting()
    assert rows(db) == 0
    assert [body[0] for body in bodies(client)] == list("01234567")


@pytest.mark.sweep
def test_rows_that_never_get_a_response_stop_no_other_queue(client, db, proxy, without_retries):
    for queue in "first", "invoices":
        outbox.enqueue(db, queue, "dropped")
    for number in range(600):
        outbox.enqueue(db, "jobs", number)
    db.commit()
    proxy.answer = lambda _method, _path, body: 500 if b"dropped" in body else None
    for _ in range(4):
        without_retries.send_waiting()
    assert rows(db) == 2
    proxy.answer = lambda *_: None
    without_retries.send_waiting()
    assert (bodies(client, "first"), rows(db)) == (["dropped"], 0)


def test_a_row_stays_behind_every_waiting_row_with_which_it_shares_a_key(client, db, proxy, proxied, monkeypatch):
    outbox.enqueue(db, "jobs", "blocked", group="a", dedup_id="first")
    outbox.enqueue(db, "jobs", "same group", group="a", replace_key="key")
    outbox.enqueue(db, "jobs", "same key", replace_key="key")
    outbox.enqueue(db, "jobs", "same id", dedup_id="first")
    outbox.enqueue(db, "jobs", "free", replace_key="a")
    db.commit()
    proxy.answer = lambda _method, _path, body: 403 if b"blocked" in body else None
    monkeypatch.setattr(queue_sender, "PASS_SECONDS", 0)
    proxied.send_waiting()
    assert (bodies(client), rows(db)) == (["free"], 4)
