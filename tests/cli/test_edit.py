"""An edit keeps the format, the kind, the types and the encryption of the old body."""

import sys
from dataclasses import dataclass
from decimal import Decimal

import click
import pytest

from raftq import AsyncClient, Worker
from raftq.cli.messages import edit
from raftq.worker.arguments.kind_routing import with_kind
from tests.cli.conftest import Raftq
from tests.cli.helpers import Cipher


@dataclass
class Charge:
    cents: int


class Refund(Charge):
    pass


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("arguments", "body"), [(["-"], b"7,10\r\n"), (["7,10"], b"7,10"), (["-", "--body-text"], "7,10")]
)
async def test_a_binary_body_stays_binary_unless_another_format_is_named(raftq: Raftq, arguments, body) -> None:
    async with AsyncClient(raftq.node.url) as client:
        sent = await client.queue("jobs").enqueue(b"7,1O\r\n")
        await raftq("messages", "edit", "jobs", sent.id, *arguments, stdin=b"7,10\r\n")
        assert (await client.lease("jobs"))[0].body == body


def test_a_redirected_file_needs_a_dash_unless_a_shell_loop_reads_it(tmp_path, monkeypatch) -> None:
    (tmp_path / "input").write_text("1-0-1\n1-0-2\n")
    with (tmp_path / "input").open("rb", buffering=0) as file:
        monkeypatch.setattr(sys, "stdin", file)
        with pytest.raises(click.UsageError, match="write - after the ID"):
            edit.edit.main(["jobs", "1-0-1"], standalone_mode=False)
        file.readline()
        edit._check_unread_input(has_changes=False)


def test_an_edit_of_other_fields_only_warns_of_the_input_of_its_script(tmp_path, monkeypatch, capsys) -> None:
    (tmp_path / "input").write_text("for a later command")
    with (tmp_path / "input").open() as file:
        monkeypatch.setattr(sys, "stdin", file)
        edit._check_unread_input(has_changes=True)
    assert "the copy has the old body" in capsys.readouterr().err


async def test_the_class_of_a_handler_with_its_own_kind_is_accepted(raftq: Raftq) -> None:
    @Worker().handler("jobs", kind="CardCharged")
    def charge(body: Charge) -> None: ...

    async with AsyncClient(raftq.node.url) as client:
        sent = await client.queue("jobs").enqueue(Charge(-5), attributes=with_kind({}, "CardCharged", "jobs"))
        with pytest.raises(TypeError, match="would get this Refund"):
            await client.edit_message("jobs", sent.id, body=Refund(5))
        await client.edit_message("jobs", sent.id, body=Charge(5))


async def test_a_body_of_another_kind_is_refused(raftq: Raftq, caplog) -> None:
    async with AsyncClient(raftq.node.url) as client:
        sent = await client.queue("jobs").enqueue(Charge(-5), attributes=with_kind({}, "Charge", "jobs"))
        with pytest.raises(TypeError, match="the handler of Charge would get this Refund"):
            await client.edit_message("jobs", sent.id, body=Refund(5))
        first, repeated = [await client.edit_message("jobs", sent.id, body=Charge(5), request_id="a") for _ in "12"]
        assert first == repeated
        await client.edit_message("jobs", first.id, body=Refund(5), attributes=with_kind({}, "refund.v2", "jobs"))
        assert "an edit keeps the kind refund.v2" in caplog.text


@pytest.mark.parametrize("is_encrypted", [False, True])
async def test_the_new_body_is_encrypted_only_if_the_old_body_was(raftq: Raftq, is_encrypted: bool) -> None:
    async with AsyncClient(raftq.node.url) as plain, AsyncClient(raftq.node.url, codec=Cipher()) as client:
        sent = await (client if is_encrypted else plain).queue("jobs").enqueue("old")
        copy = await client.edit_message("jobs", sent.id, body=Charge(5))
        assert (await client.message("jobs", copy.id)).body == {"cents": 5}
        assert isinstance((await plain.message("jobs", copy.id)).body, bytes) == is_encrypted


def bill_of(client):
    @Worker(client).task(name="bill", queue="jobs")
    def bill(total, rate=None): ...

    return bill


@pytest.mark.sweep
async def test_the_command_shows_a_call_without_its_types_and_an_edit_keeps_them(raftq: Raftq) -> None:
    async with AsyncClient(raftq.node.url) as client:
        job = await bill_of(client).aenqueue(Decimal("9.90"))
        assert (await raftq("messages", "show", "jobs", job.id)).out.splitlines()[0] == 'bill(total="9.90")'

        refused = await raftq("messages", "edit", "jobs", job.id, '{"total": "ten"}')
        assert (refused.code, 'does not match the "raftq-types"' in refused.error) == (2, True)

        await raftq("messages", "edit", "jobs", job.id, '{"total": "1.10", "rate": 2.50}')
        [copy] = [message async for message in client.find("jobs")]
        shown = await raftq("messages", "show", "jobs", copy.id)
        assert '{"total":"1.10","rate":2.50,"raftq-types":{"total":"decimal"}}' in shown.out


@pytest.mark.sweep
@pytest.mark.parametrize("codec", [None, Cipher()], ids=["plain", "encrypted"])
@pytest.mark.parametrize(
    ("body", "stored"),
    [
        ({"total": Decimal("1.10")}, {"total": "1.10", "raftq-types": {"total": "decimal"}}),
        ({"total": "1.10"}, {"total": "1.10", "raftq-types": {"total": "decimal"}}),
        ({"total": None, "raftq-types": {}}, {"total": None, "raftq-types": {}}),
    ],
)
async def test_an_edit_keeps_the_types_unless_the_body_has_its_own(raftq: Raftq, codec, body, stored) -> None:
    async with AsyncClient(raftq.node.url, codec=codec) as client:
        job = await bill_of(client).aenqueue(Decimal("9.90"))
        with pytest.raises(ValueError, match="does not match"):
            await client.edit_message("jobs", job.id, body={"amount": "1.10"})

        copy = await client.edit_message("jobs", job.id, body=body)
        assert (await client.message("jobs", copy.id)).body == stored


async def test_the_body_of_a_message_that_is_no_call_is_replaced_whole(raftq: Raftq) -> None:
    async with AsyncClient(raftq.node.url) as client:
        sent = await client.queue("jobs").enqueue({"a": "1", "raftq-types": {"a": "decimal"}})
        copy = await client.edit_message("jobs", sent.id, body={"b": 1})
        assert (await client.message("jobs", copy.id)).body == {"b": 1}
