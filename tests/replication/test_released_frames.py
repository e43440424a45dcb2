"""Nodes of the released versions and of today understand each other.

`frames/` has an archive for each release, with one frame per file.
`wire_*.py` decode frames as nodes of these commits do. These files never change. A later version may add fields to a
frame, but not remove any.
"""

from __future__ import annotations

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
from raftq.queues import commands, replies, versions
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
from tests.replication.helpers import FRAMES, WIRES, payload, released, said
from tests.storage.formats import views

pytestmark = pytest.mark.sweep

#: The prefix of each release's frames, in the order of `WIRES`. Those of 0.1.0 have none.
FOLDERS = ["", *list(versions.RELEASES)[1:]]
OPENINGS = ["hello", "hello-answer", "hello-bulk", "refusal", *(f"{folder}/hello-work" for folder in FOLDERS[1:])]
OPENINGS += [file.relative_to(FRAMES).as_posix() for file in sorted(FRAMES.glob("*/*-reseed*"))]
#: Frames without a suffix, except for the proofs and seals.
_FILES = [file for release in versions.RELEASES for file in (FRAMES / release).iterdir()]
_NAMES = {file.relative_to(FRAMES).as_posix().removeprefix("0.1.0/") for file in _FILES if not file.suffix}
MESSAGES = sorted(name for name in _NAMES - {*OPENINGS} if not name.startswith("secret-"))


@pytest.mark.parametrize("name", OPENINGS)
def test_openings_have_the_released_format(name: str) -> None:
    today = wire.frame(wire.opening(payload(name)))[wire.PREFIX_BYTES :]
    assert msgspec.msgpack.decode(today).items() >= said(name).items()
    for old_wire in WIRES[FOLDERS.index(name.rpartition("/")[0]) :]:
        old_wire.opening(memoryview(today))


def test_the_protocol_number_is_the_released_one() -> None:
    """Another number would end every rolling upgrade: both sides refuse a difference."""
    assert said("hello")["protocol"] == wire.PROTOCOL


@pytest.mark.parametrize("kind", MESSAGES)
def test_messages_have_the_released_format(kind: str) -> None:
    assert wire.frame(wire.message(payload(kind))) == released(kind)


def test_log_entries_have_the_released_format() -> None:
    (_, regular), (_, configuration) = said("append")["entries"]
    [(_, gathered)] = said("0.2.0/append")["entries"]
    (_, void), *_ = said("0.5.0/append-void")["entries"]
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
    names = ("0.2.0/outcomes-replies", *(name for name in MESSAGES if name.endswith("/outcomes")))
    for *_, reply, messages in (outcome for name in names for outcome in said(name)["replies"]):
        assert msgspec.msgpack.encode(msgspec.msgpack.decode(reply, type=replies.ANY)) == reply
        assert msgspec.msgpack.encode(msgspec.msgpack.decode(messages, type=list[Delivery] | None)) == messages
    [(_, kind, text)] = said("0.2.0/outcomes-refused")["refused"]
    refusals = [tuple(said(name)["error"]) for name in ("0.2.0/result-add", "0.5.0/error-void")]
    for error in ((kind, text), *refusals):
        assert error_codec.encode_error(error_codec.decode_error(*error)) == error


ANSWERS = {
    "0.2.0/result-node": NodeInfo,
    "0.2.0/result-consumers": list[Consumer],
    "0.3.0/result-activity": list[Action],
    "0.3.0/result-all-consumers": dict[str, list[Consumer]],
    "0.3.0/result-asked": NodeActivity,
    "0.3.0/result-cause-places": list[CauseLabels],
    "0.3.0/result-causes": list[Finding],
    "0.3.0/result-node": NodeInfo,
    "0.3.0/result-pauses": dict[str, Action],
    "0.4.0/result-producers": list[tuple[Producer, int]],
    "0.4.0/result-restarts": list[Restart],
    "0.4.0/result-worst-causes": list[Cause],
    "0.5.0/call-archive-query": Query,
    "0.5.0/result-archive-coverage": dict[int, list[Span]],
    "0.5.0/result-archive-query": Result,
    "0.5.0/result-cause-places-0_5": list[CauseLabels],
    "0.5.0/result-causes-0_5": list[Finding],
    "0.5.0/result-current-causes-0_5": list[PastCause],
    "0.5.0/result-secrets": NodeSecrets,
    "0.5.0/result-worst-causes-0_5": list[Cause],
    "0.5.0/halt": Halt,
    "0.5.0/verified": Verification,
    "0.6.0/call-archive-query": Query,
    "0.6.0/result-archive-query": Result,
    "0.6.0/result-cause-places-0_6": list[CauseLabels],
    "0.6.0/result-causes-0_6": list[Finding],
    "0.6.0/result-current-causes-0_6": list[PastCause],
    "0.6.0/result-member-report": MemberReport,
    "0.6.0/halt": Halt,
    "0.6.0/verified": Verification,
    "0.7.0/call-archive-query": Query,
    "0.7.0/result-archive-query": Result,
    "0.7.0/result-cause-places-0_7": list[CauseLabels],
    "0.7.0/result-causes-0_7": list[Finding],
    "0.7.0/result-current-causes-0_7": list[PastCause],
    "0.7.0/result-member-report": MemberReport,
    "0.7.0/halt": Halt,
    "0.7.0/verified": Verification,
    "0.8.0/call-archive-query": Query,
    "0.8.0/result-archive-query": Result,
    "0.8.0/result-cause-places-0_8": list[CauseLabels],
    "0.8.0/result-causes-0_8": list[Finding],
    "0.8.0/result-current-causes-0_8": list[PastCause],
    "0.8.0/result-member-report": MemberReport,
    "0.8.0/halt": Halt,
    "0.8.0/verified": Verification,
    "0.9.0/call-archive-query": Query,
    "0.9.0/result-archive-query": Result,
    "0.9.0/result-cause-places-0_9": list[CauseLabels],
    "0.9.0/result-causes-0_9": list[Finding],
    "0.9.0/result-current-causes-0_9": list[PastCause],
    "0.9.0/result-member-report": MemberReport,
    "0.9.0/halt": Halt,
    "0.9.0/verified": Verification,
}
#: Frames of every release from 0.10.0 on. A pattern ends with the release that last added a type of cause.
_RECURRING_ANSWERS = {
    "call-archive-query": Query,
    "result-archive-query": Result,
    "result-cause-places-*": list[CauseLabels],
    "result-causes-*": list[Finding],
    "result-current-causes-*": list[PastCause],
    "result-member-report": MemberReport,
    "halt": Halt,
    "verified": Verification,
}
for _folder in FOLDERS[FOLDERS.index("0.10.0") :]:
    for _pattern, _kind in _RECURRING_ANSWERS.items():
        [_file] = (FRAMES / _folder).glob(_pattern)
        ANSWERS[f"{_folder}/{_file.name}"] = _kind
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
