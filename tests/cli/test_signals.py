"""Signals on the command line."""

import json

import pytest

from raftq import AsyncClient, NewMessage
from raftq.queues.commands import SendSignal
from tests.cli.conftest import Raftq


async def wait(raftq: Raftq, name: str = "paid") -> str:
    return (await raftq("enqueue", "jobs", "ship", "--wait-for", name, "--delay", "60")).out.strip()


@pytest.mark.sweep
@pytest.mark.parametrize("value", ["false", "False", "null", "0", "-1.5", '{"ok": false}'])
async def test_a_value_that_looks_like_json_is_not_sent_as_text_by_default(raftq: Raftq, value: str) -> None:
    assert "add --value-json or --value-text" in (await raftq("signal", "jobs", "paid", "--", value)).error
    assert (await raftq("signal", "jobs", "paid", "--value-text", "--", value)).out.startswith("stored")


@pytest.mark.sweep
async def test_lease_and_read_show_how_a_wait_has_ended(raftq: Raftq) -> None:
    for name in "paid", "paid", "late":
        await wait(raftq, name)
    await raftq("signal", "jobs", "paid", "false", "--value-json")
    raftq.node.replica.later(60)
    leased = await raftq("lease", "jobs")
    assert (leased.out.split()[1:], leased.error) == (["ship"], "signal paid: false\n")
    await raftq("ack", "jobs", leased.out.split()[0])
    await raftq("read", "jobs", "out.jsonl", "--json-lines", "--until-empty", "0")
    assert list(map(json.loads, (raftq.folder / "out.jsonl").read_text().splitlines())) == [
        {"body": "ship", "wait_for": "paid", "signal": False},
        {"body": "ship", "wait_for": "late", "signal": None},
    ]
    assert (await raftq("write", "other", "out.jsonl", "--json-lines")).code == 35


async def test_why_the_history_and_the_batch_name_the_signal(raftq: Raftq) -> None:
    async with AsyncClient(raftq.environment["RAFTQ_URL"]) as client:
        async with client.batch("import"):
            waiting = NewMessage(body=1, wait_for="paid {7}", delay_seconds=60, batch="import")
            [sent] = (await client.enqueue("jobs", [waiting])).messages
        [cause] = await client.causes("jobs")
    assert "waits for the signal 'paid {7}'" in cause.help
    assert "messages ready" not in cause.help
    for command in ("messages", "show", "jobs", sent.id), ("batches", "show", "import"):
        assert "because it needs the signal paid {7}, or else waits until" in (await raftq(*command)).out


async def test_an_edit_asks_before_it_keeps_an_approval(raftq: Raftq) -> None:
    message_id = await wait(raftq)
    await raftq("signal", "jobs", "paid", "approved")
    asked = await raftq("messages", "edit", "jobs", message_id, "ship twice")
    assert asked.code != 0
    assert 'signal paid: "approved"' in asked.error
    assert (await raftq("messages", "edit", "jobs", message_id, "ship twice", "--yes")).code == 0


@pytest.mark.sweep
async def test_an_encoded_value_is_printed_as_it_is(raftq: Raftq) -> None:
    message_id = await wait(raftq)
    raftq.node.replica.apply(SendSignal("default/jobs", "paid", b'"raftq-codec:AAAA"', 60_000))
    for command in ("messages", "show", "jobs", message_id), ("signal", "jobs", "--list"), ("lease", "jobs"):
        for options in [("--json",)] if "lease" in command else [(), ("--json",)]:
            assert "raftq-codec:AAAA" in (await raftq(*command, *options)).out


@pytest.mark.sweep
@pytest.mark.parametrize("value", ["false", "0", '{"by":["ada"]}', '"yes"'])
async def test_a_json_value_arrives_as_that_value(raftq: Raftq, value: str) -> None:
    await wait(raftq)
    assert (await raftq("signal", "jobs", "paid", value, "--value-json")).out.startswith("delivered")
    assert (await raftq("lease", "jobs")).error == f"signal paid: {value}\n"


async def test_the_list_tells_whether_a_job_has_received_a_signal(raftq: Raftq) -> None:
    await raftq("enqueue", "jobs", "ship", "--wait-for", "a", "--delay", "1h")
    for name in "ab":
        await raftq("signal", "jobs", name)
    rows = (await raftq("signal", "jobs", "--list")).out.splitlines()
    assert [row.split()[-2] for row in rows[1:]] == ["yes", "no"]
