"""A small state machine with defects that a test can switch on and off, node by node."""

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

import msgspec

from raftq.replication.commands import Incarnate, SetVersion, Void
from raftq.replication.entries import Clocks
from raftq.replication.state_machine import DueWork, Meta, RewritePace, StateMachine, Tables

VOID_VERSION = 13


class Put(msgspec.Struct, array_like=True, tag=1):
    owner: str
    value: str = ""


@dataclass
class Defects:
    """The defects of one node. They survive its restarts, like those of a release."""

    #: Called with the name of the method and the command, which is None if there is none. It may raise.
    check: Callable[[str, Any], None] = lambda _method, _command: None
    #: The values of the entries that have ended while the state machine was not muted.
    effects: list[str] = field(default_factory=list)
    #: The owners that make an `Incarnate` fail, unless they are quarantined.
    fail_incarnation: tuple[str, ...] = ()
    polls: int = 0
    #: The commands that the next successful poll returns.
    due: list[Any] = field(default_factory=list)


class FaultyMachine(StateMachine[list[str]]):
    """Stores a list of values. An owner without a name is unknown."""

    def __init__(self, defects: Defects, tables: Tables) -> None:
        self._defects, self._tables = defects, tables
        self._last: Put | None = None
        self._added: list[str] = []
        self._muted = False

    @property
    def version(self) -> int:
        return int(self._tables.get(b"version") or 5)

    @property
    def supports_void(self) -> bool:
        return self.version >= VOID_VERSION

    def view(self) -> list[str]:
        return [value.decode() for _, value in self._tables.scan(b"=", b">")]

    def decode(self, data: bytes | memoryview) -> Put:
        return msgspec.msgpack.decode(data, type=Put)

    def _add(self, meta: Meta, value: str) -> None:
        self._tables.put(b"=%09d.%03d" % (meta.index, meta.position), value.encode())
        self._added.append(value)

    def apply(self, meta: Meta, command: Put, *, asked: bool) -> str:
        self._last = command
        self._add(meta, command.value)
        self._defects.check("apply", command)
        if asked:
            self._defects.check("deliveries", command)
        return command.value

    def control(self, meta: Meta, command: Any) -> None:
        if isinstance(command, SetVersion):
            self._tables.put(b"version", b"%d" % max(command.version, self.version))
        elif isinstance(command, Incarnate):
            self._add(meta, "incarnate")
            for owner in self._defects.fail_incarnation:
                if not self.is_quarantined(owner):
                    self._last = Put(owner)
                    raise KeyError(owner)
        elif isinstance(command, Void) and command.owner:
            self._tables.put(b"quarantined " + command.owner.encode(), b"1")

    def end_entry(self, meta: Meta) -> None:
        if self._last is not None:
            self._defects.check("end_entry", self._last)
        if not self._muted:
            self._defects.effects += self._added
        self._last, self._added = None, []

    def owner_of_failure(self, command: Any) -> str | None:
        return (self._last and self._last.owner) or None

    def is_quarantined(self, owner: str) -> bool:
        return self._tables.get(b"quarantined " + owner.encode()) is not None

    def mute(self, *, muted: bool) -> None:
        self._muted = muted

    def weight_of(self, command: Any) -> int:
        self._defects.check("weight_of", command)
        return 1

    def admit(self, command: Any, sender: Any, full: Any) -> Callable[[Any], bool]:
        self._defects.check("admit", command)
        return lambda _entry: self._defects.check("guard", command) is None

    def due(self, clocks: Clocks, *, has_room: bool, pace: RewritePace = "full") -> DueWork:
        self._defects.check("due", None)
        if has_room:
            self._defects.check("ticks", None)
        self._defects.polls += 1
        due, self._defects.due = self._defects.due, []
        return DueWork(due)
