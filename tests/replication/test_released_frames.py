"""Nodes of the previous release and of today understand each other.

`frames/` has two archives, with one frame per file. `make golden` replaces that of the previous release. `base` has the
frames that this recording lacks, such as votes. Its `hello` is that of 0.1.0, which a node must read in order to refuse
it. `wire_*.py` decodes frames as the previous release does. A later version may add fields, but not remove any.
"""

import re
import secrets
from pathlib import Path
from typing import Any

import msgspec
import pytest

from raftq.api.diagnosis.cause_history import PastCause
from raftq.api.diagnosis.cause_types import Cause, Finding
from raftq.api.diagnosis.consumer_activity import NodeActivity
from raftq.api.diagnosis.metrics_summary import CauseLabels
from raftq.api.http.response_schemas import Action
from raftq.api.monitoring.peer_handlers import NodeInfo
from raftq.api.monitoring.restart_safety import Restart
from raftq.api.monitoring.secret_status import NodeSecrets
from raftq.api.trackers.consumer_records import Consumer
from raftq.api.trackers.member_reports import MemberReport
from raftq.api.trackers.producer_records import Producer
from raftq.queues import commands, replies
from raftq.queues.archive.queries import Query, Result, Span
from raftq.queues.views.view import Delivery
from raftq.replication import entries
from raftq.replication.forwarding import error_codec
from raftq.replication.network import wire
from raftq.replication.network.secure_channel import Channel
from raftq.replication.network.security import PeerSecurity
from raftq.replication.raft import membership
from raftq.replication.raft.journal import CONFIGURATION, REGULAR
from raftq.replication.replica import Halt
from raftq.replication.verification_results import Verification
from tests.replication.helpers import FRAMES, PREVIOUS, PREVIOUS_WIRE, payload, released, said
from tests.storage.formats import views

pytestmark = pytest.mark.sweep

#: Frames without a suffix, except for the proofs and seals.
_NAMES = sorted(
    file.relative_to(FRAMES).as_posix()
    for file in FRAMES.glob("*/*")
    if not file.suffix and not file.name.startswith("secret-")
)
OPENINGS = [name for name in _NAMES if name.partition("/")[2].startswith(("hello", "refusal"))]
MESSAGES = [name for name in _NAMES if name not in OPENINGS]


@pytest.mark.parametrize("name", OPENINGS)
def test_openings_have_the_released_format(name: str) -> None:
    today = wire.frame(wire.opening(payload(name)))[wire.PREFIX_BYTES :]
    assert msgspec.msgpack.decode(today).items() >= said(name).items()
    PREVIOUS_WIRE.opening(memoryview(today))


def test_the_protocol_number_is_the_released_one() -> None:
    """Another number would end every rolling upgrade: both sides refuse a difference."""
    assert said("hello")["protocol"] == wire.PROTOCOL


@pytest.mark.parametrize("kind", MESSAGES)
def test_messages_have_the_released_format(kind: str) -> None:
    assert wire.frame(wire.message(payload(kind))) == released(kind)


def test_log_entries_have_the_released_format() -> None:
    (_, regular), (_, configuration) = said("append")["entries"]
    [(_, gathered)] = said("append-gathered")["entries"]
    (_, void), *_ = said(f"{PREVIOUS}/append-void")["entries"]
    for entry, count in ((regular, 1), (gathered, 6), (void, 1)):
        clocks, encoded = entries.decode(entry, 1)
        assert len(encoded) == count
        assert entries.encode(clocks, [commands.encode(commands.decode(one)) for one in encoded], REGULAR) == entry
    assert CONFIGURATION + membership.decode(configuration[1:]).encode() == configuration


@pytest.mark.parametrize("name", [name for name in MESSAGES if "/commands" in name])
def test_commands_of_followers_have_the_released_format(name: str) -> None:
    sent = [command for command, *_ in said(name)["commands"]]
    assert [commands.encode(commands.decode(command)) for command in sent] == sent


def test_outcomes_for_followers_have_the_released_format() -> None:
    names = ("outcomes-replies", *(name for name in MESSAGES if name.endswith("/outcomes")))
    for *_, reply, messages in (outcome for name in names for outcome in said(name)["replies"]):
        assert msgspec.msgpack.encode(msgspec.msgpack.decode(reply, type=replies.ANY)) == reply
        assert msgspec.msgpack.encode(msgspec.msgpack.decode(messages, type=list[Delivery] | None)) == messages
    [(_, kind, text)] = said("outcomes-refused")["refused"]
    refusals = [tuple(said(name)["error"]) for name in ("result-add", f"{PREVIOUS}/error-void")]
    for error in ((kind, text), *refusals):
        assert error_codec.encode_error(error_codec.decode_error(*error)) == error


ANSWERS = {
    "base/result-node": NodeInfo,
    "base/result-consumers": list[Consumer],
    "base/result-activity": list[Action],
    "base/result-all-consumers": dict[str, list[Consumer]],
    "base/result-asked": NodeActivity,
    "base/result-pauses": dict[str, Action],
    "base/result-producers": list[tuple[Producer, int]],
    "base/result-restarts": list[Restart],
}
#: The star in a pattern stands for the release that last added a type of cause.
_PREVIOUS_ANSWERS = {
    "call-archive-query": Query,
    "result-archive-coverage": dict[int, list[Span]],
    "result-archive-query": Result,
    "result-cause-places-*": list[CauseLabels],
    "result-causes-*": list[Finding],
    "result-current-causes-*": list[PastCause],
    "result-worst-causes-*": list[Cause],
    "result-member-report": MemberReport,
    "result-secrets": NodeSecrets,
    "halt": Halt,
    "verified": Verification,
}
for _pattern, _kind in _PREVIOUS_ANSWERS.items():
    [_file] = (FRAMES / PREVIOUS).glob(_pattern)
    ANSWERS[f"{PREVIOUS}/{_file.name}"] = _kind
#: Frames whose encoded value is not in the field `data`.
FIELDS = {"halt": "halt", "verified": "result"}


@pytest.mark.parametrize(("name", "kind"), ANSWERS.items(), ids=list(ANSWERS))
def test_answers_between_nodes_have_the_released_format(name: str, kind: Any) -> None:
    answer = said(name)[FIELDS.get(name.partition("/")[2], "data")]
    today = msgspec.msgpack.decode(msgspec.msgpack.encode(msgspec.msgpack.decode(answer, type=kind)))
    then = msgspec.msgpack.decode(answer)
    assert views.as_known(today, then) == then


class Wire:
    """A transport that keeps what is written."""

    def __init__(self) -> None:
        self._written = bytearray()

    def write(self, data: bytes | bytearray) -> None:
        self._written += data

    def taken(self) -> bytes:
        taken, self._written = bytes(self._written), bytearray()
        return taken


def test_proofs_and_seals_have_the_released_format(monkeypatch: pytest.MonkeyPatch) -> None:
    security = PeerSecurity(bytes(range(32)))
    nonces = iter([b"d" * 32, b"a" * 32])
    monkeypatch.setattr(secrets, "token_bytes", lambda _: next(nonces))
    wires = Wire(), Wire()
    dialer, acceptor = (
        Channel(to, security, accepted=accepted, on_ready=lambda: None)  # type: ignore[arg-type]
        for to, accepted in zip(wires, (False, True), strict=True)
    )
    dialer.begin()
    acceptor.begin()
    assert wires[0].taken() == released("secret-1-dialer")
    assert acceptor.frames(released("secret-1-dialer")) == []
    assert wires[1].taken() == released("secret-2-acceptor")
    assert dialer.frames(released("secret-2-acceptor")) == []
    for number, writes, reads, to, frame in (
        (3, dialer, acceptor, wires[0], "hello"),
        (4, acceptor, dialer, wires[1], "hello-answer"),
        (5, dialer, acceptor, wires[0], "snapshot_chunk"),
    ):
        sealed = released(f"secret-{number}-{'dialer' if writes is dialer else 'acceptor'}")
        writes.write(released(frame))
        assert to.taken() == sealed
        assert reads.frames(sealed) == [payload(frame)]


@pytest.mark.parametrize("path", sorted(Path(__file__).with_name("frames").glob("*.py")), ids=lambda path: path.name)
def test_the_decoders_of_a_release_import_no_current_code(path):
    """A copy of `wire.py` that imports today's `peer_messages` would accept whatever today's nodes send."""
    assert not re.search(r"^\s*(from|import) raftq\b", path.read_text(), re.MULTILINE)
