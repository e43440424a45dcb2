"""Tokens are created once, refused if they are invalid, and removed when they are revoked."""

from typing import Any

import msgspec
import pytest

from raftq.chaos.simulation.reference import table_audit
from raftq.queues import keys, records, versions
from raftq.queues.commands import CreateToken, Expire, Grant, RevokeToken, decode, encode
from raftq.queues.features import tokens
from raftq.queues.features.tokens import EXPIRED_KEPT_MS, TOKENS, TokenRecord
from raftq.queues.invariants import InvariantBroken
from raftq.queues.replies import Refused, TokenCreated, TokenRevoked
from raftq.replication.commands import SetVersion
from tests.queues.conftest import Driver

TOKEN = "00000000beef"
GIVEN = CreateToken(TOKEN, b"\x01" * 32, "worker", "default", [Grant("consume", "jobs"), Grant("produce", "orders.*")])


def given(**fields: Any) -> CreateToken:
    return msgspec.structs.replace(GIVEN, **fields)


@pytest.fixture
def three(driver: Driver) -> Driver:
    driver.do(Expire())
    return driver


def ids(driver: Driver) -> list[str]:
    return [token.id for token in driver.machine.view().tokens()[0]]


@pytest.mark.parametrize("command", [GIVEN, given(expires_ms=7, first=True), RevokeToken(TOKEN)])
def test_commands_are_read_as_they_were_written(command: CreateToken | RevokeToken) -> None:
    assert decode(encode(command)) == command
    assert msgspec.msgpack.decode(encode(command))[0] == (27 if isinstance(command, CreateToken) else 28)
    assert not command.needs_disk_space()


def test_a_token_is_listed_until_it_is_revoked(three: Driver) -> None:
    assert three.do(GIVEN) == TokenCreated(TOKEN)
    kept = TokenRecord(TOKEN, GIVEN.digest, "worker", "default", GIVEN.grants, three.wall_ms, three.index, None)
    for _ in range(2):
        assert three.machine.view().token(TOKEN) == kept
        assert three.machine.view().tokens() == ([kept], None)
        three.restart()
    assert three.do(RevokeToken(TOKEN)) == TokenRevoked(TOKEN)
    assert three.machine.view().token(TOKEN) is None
    assert three.do(RevokeToken(TOKEN)) == Refused("unknown_token", f"there is no token {TOKEN}")
    three.restart()
    assert ids(three) == []
    assert three.do(given(digest=b"\x02" * 32)) == TokenCreated(TOKEN)


def test_a_token_is_read_from_the_tables_once(three: Driver) -> None:
    three.do(GIVEN)
    three.restart()
    first = three.machine.view().token(TOKEN)
    assert first is not None
    assert three.machine.view().token(TOKEN) is first


@pytest.mark.parametrize("token", ["", "00", "0000000000000", "00000000BEEF", "00000000bee\n", "é" * 300, "\0"])
def test_an_invalid_id_is_not_a_token(three: Driver, token: str) -> None:
    """An invalid id does not read the record that counts the tokens."""
    three.do(GIVEN)
    assert three.machine.view().token(token) is None
    assert three.do(RevokeToken(token)).reason == "unknown_token"


def test_the_same_token_twice_is_one(three: Driver) -> None:
    three.do(GIVEN)
    three.wall_ms += 1_000
    assert three.do(GIVEN) == TokenCreated(TOKEN, created=False)
    assert three.do(given(digest=b"\x02" * 32)) == Refused("conflict", f"there is another token {TOKEN}")
    assert three.do(given(name="other")).reason == "conflict"
    assert len(ids(three)) == 1


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("field", "value"),
    [
        *(("id", value) for value in ("", "0" * 11, "0" * 13, "00000000BEEF", "00000000beeg", "00000000bee\n")),
        *(("digest", value) for value in (b"", b"1" * 31, b"1" * 33)),
        *(("name", value) for value in ("", "*", "a b", "a/b", "a" * 129, "é", "a\n")),
        *(("namespace", value) for value in ("", "a*", "**", "a/b", "a" * 129)),
        *(("grants", value) for value in ([], [Grant("admin", "*")] * 33)),
        *(("grants", [Grant("admin", value)]) for value in ("", "**", "a*b", "*a", "a b", "a/b", "a" * 130, "a*\n")),
        *(("expires_ms", value) for value in (-1, 0, 1_700_000_000_000, 1 << 63)),
    ],
)
def test_invalid_tokens_are_refused(three: Driver, field: str, value: Any) -> None:
    refused = three.do(given(**{field: value}))
    assert (refused.reason, refused.detail.partition(": ")[0]) == ("invalid", field)
    assert ids(three) == []


@pytest.mark.parametrize(
    "fields",
    [
        {"name": "a" * 128, "namespace": "*"},
        {"grants": [Grant("admin", "*")] * 32},
        {"grants": [Grant("produce", "a" * 128), Grant("consume", "a" * 128 + "*")]},
        {"expires_ms": 1_700_000_000_001},
        {"expires_ms": keys.MS_MAX},
    ],
)
def test_the_longest_and_the_shortest_values_are_accepted(three: Driver, fields: dict[str, Any]) -> None:
    assert three.do(given(**fields)) == TokenCreated(TOKEN)
    assert ids(three) == [TOKEN]


def test_a_revoked_first_token_does_not_come_back(three: Driver) -> None:
    """The configuration of a leader may still contain it."""
    first = given(first=True)
    assert three.do(first) == TokenCreated(TOKEN)
    assert three.do(first) == TokenCreated(TOKEN, created=False)
    three.do(RevokeToken(TOKEN))
    three.restart()
    for again in (first, given(first=True, digest=b"\x02" * 32)):
        assert three.do(again) == TokenCreated(TOKEN, created=False)
    assert ids(three) == []
    assert three.do(given(id="0" * 12, first=True)) == TokenCreated("0" * 12)


def test_a_first_token_that_expired_does_not_come_back(three: Driver) -> None:
    three.do(given(first=True, expires_ms=three.wall_ms + 1))
    three.wall_ms += EXPIRED_KEPT_MS + 1
    assert three.do(Expire()).records_removed == 1
    assert three.do(given(first=True)) == TokenCreated(TOKEN, created=False)
    assert ids(three) == []


def test_the_number_of_tokens_is_limited(three: Driver, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftq.queues.features.tokens.TOKENS_MAX", 2)
    for at in range(2):
        assert three.do(given(id=f"{at:012x}")) == TokenCreated(f"{at:012x}")
    assert three.do(given(id="f" * 12)).reason == "conflict"
    assert three.do(given(id="0" * 12)) == TokenCreated("0" * 12, created=False)
    three.do(RevokeToken("0" * 12))
    assert three.do(given(id="f" * 12)) == TokenCreated("f" * 12)


@pytest.mark.machine_version(versions.UNLIMITED_FIRST_TOKENS - 1)
def test_the_number_of_first_tokens_is_limited(three: Driver, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftq.queues.features.tokens.FIRST_TOKENS_MAX", 1)
    three.do(given(first=True))
    three.do(RevokeToken(TOKEN))
    assert three.do(given(id="0" * 12, first=True)).reason == "conflict"
    assert three.do(given(id="0" * 12)) == TokenCreated("0" * 12)


@pytest.mark.machine_version(13)
def test_no_limit_refuses_a_first_token_from_version_14_on(three: Driver, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftq.queues.features.tokens.FIRST_TOKENS_MAX", 1)
    monkeypatch.setattr("raftq.queues.features.tokens.TOKENS_MAX", 1)
    three.do(given(first=True))
    three.do(RevokeToken(TOKEN))
    three.do(given(id="1" * 12))
    assert three.do(given(id="0" * 12, first=True)).reason == "conflict"
    three.do(SetVersion(14))
    assert three.do(given(id="0" * 12, first=True)) == TokenCreated("0" * 12)
    assert three.do(given(first=True)) == TokenCreated(TOKEN, created=False)
    assert three.do(given(id="2" * 12)).detail == "there are 1 tokens, including expired ones: revoke some"


def test_tokens_are_listed_by_id_in_pages(three: Driver) -> None:
    names = [f"{at * 7919 % 65_536:012x}" for at in range(5)]
    for name in names:
        three.do(given(id=name))
    found, after = three.machine.view().tokens(2)
    assert [token.id for token in found] == sorted(names)[:2]
    assert after == sorted(names)[1]
    found, after = three.machine.view().tokens(3, after)
    assert [token.id for token in found] == sorted(names)[2:]
    assert after is None
    assert three.machine.view().tokens(3, "f" * 12) == ([], None)


def test_an_expired_token_stays_for_a_while_and_is_removed_by_a_step(three: Driver) -> None:
    """The API compares the expiry itself."""
    expires_ms = three.wall_ms + 1_000
    three.do(given(expires_ms=expires_ms))
    three.do(given(id="0" * 12))
    assert three.machine.next_due() == (None, expires_ms + EXPIRED_KEPT_MS)
    three.wall_ms = expires_ms + EXPIRED_KEPT_MS - 1
    assert three.do(Expire()).records_removed == 0
    assert ids(three) == ["0" * 12, TOKEN]
    three.wall_ms += 1
    three.restart()
    assert three.do(Expire()).records_removed == 1
    assert ids(three) == ["0" * 12]
    assert three.machine.next_due() == (None, None)


def test_a_step_removes_a_bounded_number_of_records(three: Driver) -> None:
    for at in range(3):
        three.do(given(id=f"{at:012x}", expires_ms=three.wall_ms + 1))
    three.wall_ms += EXPIRED_KEPT_MS + 1
    assert three.do(Expire(2)).more
    assert len(ids(three)) == 1
    assert not three.do(Expire(2)).more
    assert ids(three) == []


def test_a_revoked_token_leaves_no_timer(three: Driver) -> None:
    three.do(given(expires_ms=three.wall_ms + 1))
    three.do(RevokeToken(TOKEN))
    assert three.machine.next_due() == (None, None)
    assert three.keys(keys.WALL_TIMER) == []


def test_tokens_do_not_change_the_cluster_record(three: Driver) -> None:
    before = len(three.txn.values[keys.CLUSTER])
    for at in range(100):
        three.do(given(id=f"{at:012x}", first=True))
    assert len(three.txn.values[keys.CLUSTER]) == before
    assert tokens.decode_tokens(three.txn.values[TOKENS]).count == 100


@pytest.mark.parametrize("digest", [b"\x01" * 31, b""])
def test_the_audit_finds_an_invalid_token(three: Driver, digest: bytes) -> None:
    three.do(GIVEN)
    [token] = three.machine.view().tokens()[0]
    three.txn.put(tokens.TOKENS + TOKEN.encode(), records.encode(msgspec.structs.replace(token, digest=digest)))
    with pytest.raises(InvariantBroken, match="malformed tokens"):
        table_audit.check(three.txn)


def test_the_audit_counts_tokens_and_their_timers(three: Driver) -> None:
    three.do(given(expires_ms=three.wall_ms + 1))
    value = three.txn.values[tokens.TOKENS + TOKEN.encode()]
    three.txn.delete(tokens.TOKENS + TOKEN.encode())
    with pytest.raises(InvariantBroken, match="tokens: found 1, expected 0"):
        table_audit.check(three.txn)
    three.txn.put(tokens.TOKENS + TOKEN.encode(), value)
    [moment] = three.keys(keys.WALL_TIMER)
    three.txn.delete(moment)
    with pytest.raises(InvariantBroken, match="missing or surplus timers"):
        table_audit.check(three.txn)
