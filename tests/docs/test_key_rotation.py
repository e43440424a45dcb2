"""After the steps of docs/writing-jobs/encryption.md, nothing needs the old key, wherever it had left ciphertext."""

import re

import pytest

from raftq import Client, NewMessage, NextMessage, Schedule
from raftq.node.local.polling import wait_until
from raftq.testing import Server
from tests.docs.blocks import ROOT

pytestmark = pytest.mark.slow

#: Their ciphertext consists of the key alone, so that a backup shows it in binary and in each alignment of base64.
OLD, NEW = b"\x18" * 3, b"\x51" * 3
#: A finished batch keeps its callback for a day, which the test does not wait for.
OLD_TRACES = re.compile(rb'(\x18{36}|(GBgY){12})(?!"callback")')


class Keys:
    def __init__(self, *keys):
        self._keys = keys

    def encode(self, data):
        return self._keys[0] * 12 + data

    def decode(self, data):
        if data[:3] not in self._keys:
            raise ValueError("unknown key")
        return data[36:]


def schedule():
    return Schedule(cron="0 7 1 * *", queue="jobs", message=NewMessage(body="tick"))


def fill(client):
    client.define_queue("jobs", {"dead_letter_queue": "dead", "result_seconds": 2})
    jobs = client.queue("jobs")
    client.define_schedule("monthly", schedule())
    client.run_schedule("monthly")
    client.signal("jobs", "early", "stored")
    for body in ("result", "dead", "failing"):
        jobs.enqueue(body)
    tick, result, dead, failing = client.lease("jobs", max=4)
    client.release("jobs", [tick.receipt])
    client.ack("jobs", [result.receipt], results=["done"])
    client.reject("jobs", [dead.receipt], reason="rejected")
    client.extend("jobs", [failing.receipt], progress="half")
    client.nack("jobs", [failing.receipt], reason="failed", delay_seconds=0)
    jobs.enqueue("signalled", wait_for="early", delay_seconds=3600)
    jobs.enqueue("first", then=[NextMessage(queue="jobs", body="later")])
    batch = client.batch("import", then=[NextMessage(queue="jobs", body="callback")], result_seconds=0)
    batch.create()
    jobs.enqueue("part", batch="import")
    batch.close()


def finish_jobs(client):
    done = []
    while leased := client.lease("jobs", max=100):
        client.ack("jobs", [message.receipt for message in leased])
        done += [message.body for message in leased]
    return done


def test_the_steps_of_a_rotation_leave_no_ciphertext_of_the_old_key(tmp_path):
    def has_old_ciphertext():
        for queue in "jobs", "dead":
            client.forget_archive(queue)  # which also sweeps the bytes of removed messages from the tables
        client.backup(tmp_path / "backup")
        return bool(OLD_TRACES.search((tmp_path / "backup").read_bytes()))

    def send_signals_again():
        for signal in client.signals("jobs"):
            client.delete_signal("jobs", signal.name)
            client.signal("jobs", signal.name, signal.value)

    def redrive():
        client.redrive_messages("dead", [message.id for message in client.peek("dead").messages])

    done = []
    steps = {
        "Schedules": lambda: client.define_schedule("monthly", schedule()),
        "Waiting and delayed messages": lambda: done.extend(finish_jobs(client)),
        "Later steps of chains": lambda: done.extend(finish_jobs(client)),
        "Dead letters": lambda: (redrive(), done.extend(finish_jobs(client))),
        "Stored signals": send_signals_again,
        "Results": lambda: wait_until(lambda: not has_old_ciphertext(), 60, "the results to expire"),
        "The archive": lambda: None,
    }
    table = (
        (ROOT / "docs/writing-jobs/encryption.md")
        .read_text()
        .partition("| Where ciphertext stays")[2]
        .partition("\n\n")[0]
    )
    assert [row for row, name in zip(table.splitlines()[2:], steps, strict=True) if name not in row] == []

    with Server() as server:
        with Client(server.url, codec=Keys(OLD)) as client:
            fill(client)
        with Client(server.url, codec=Keys(NEW, OLD)) as client:
            for name, step in steps.items():
                if name in ("Schedules", "Dead letters", "Stored signals"):
                    assert has_old_ciphertext()
                step()
        with Client(server.url, codec=Keys(NEW)) as client:
            client.run_schedule("monthly")
            assert (finish_jobs(client), [each.value for each in client.signals("jobs")]) == (["tick"], ["stored"])
    assert sorted(done) == ["callback", "dead", "failing", "first", "later", "part", "signalled", "tick"]
