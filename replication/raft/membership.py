"""Configurations of the cluster as values, and the steps from one to the next.

A configuration is an entry of the log. It is in force on a node while it is in that node's log. Each differs from the
last by at most one voter, and a leader makes the next one only when the last is committed. So the majorities of any two
consecutive ones overlap (Ongaro's thesis, 4.1).

The functions here return a new configuration, or raise ChangeRefused with the reason.
"""

from __future__ import annotations

from collections.abc import Callable, Collection

import msgspec

from raftq.replication.replica import ChangeRefused


class Member(msgspec.Struct, frozen=True, omit_defaults=True):
    peer_address: str
    #: False: a learner. It gets all entries, does not count, and becomes a voter when it has caught up.
    voter: bool = True
    #: Uuid of its data folder, once the leader has met it. Another folder is not this member.
    uuid: str | None = None
    #: The member to remove when this one is a voter.
    replaces: str | None = None
    #: Uuid of the folder that this member had before, and that a new one replaces.
    void: str | None = None


class Configuration(msgspec.Struct, frozen=True):
    #: Sorted by id.
    members: dict[str, Member]

    @property
    def voters(self) -> tuple[str, ...]:
        return tuple(node for node, member in self.members.items() if member.voter)

    def majority(self) -> int:
        return len(self.voters) // 2 + 1

    def addresses(self) -> dict[str, str]:
        return {node: member.peer_address for node, member in self.members.items()}

    def with_member(self, node: str, member: Member) -> Configuration:
        return Configuration(dict(sorted((self.members | {node: member}).items())))

    def without(self, node: str) -> Configuration:
        return Configuration({other: member for other, member in self.members.items() if other != node})

    def encode(self) -> bytes:
        return msgspec.msgpack.encode(self)


class Memberships:
    """The configurations in the log after the applied index, and the last one before, the base.

    The base is stored with the tables."""

    def __init__(self, base: tuple[int, Configuration]) -> None:
        self._stack = [base]
        #: The current configuration, and its log index. 0: the one that the cluster began with.
        self.index, self.current = base
        #: The base has changed since it was last encoded.
        self.dirty = False

    @property
    def before(self) -> Configuration:
        """The configuration before the current one, or the current one if it is the base."""
        return self._stack[-2][1] if len(self._stack) > 1 else self._stack[-1][1]

    def all(self) -> list[Configuration]:
        return [configuration for _, configuration in self._stack]

    @property
    def base(self) -> Configuration:
        return self._stack[0][1]

    def push(self, index: int, configuration: Configuration) -> None:
        self._stack.append((index, configuration))
        self.index, self.current = index, configuration

    def truncate(self, index: int) -> None:
        """The log was cut from `index` on: the configuration before that is in force again."""
        while self._stack[-1][0] >= index:
            self._stack.pop()
        self.index, self.current = self._stack[-1]

    def advance_base(self, applied: int) -> Configuration | None:
        """Move the base to the applied index. Return the configuration that was the base, or None if it still is."""
        before = None
        while len(self._stack) > 1 and self._stack[1][0] <= applied:
            before = before or self.base
            del self._stack[0]
            self.dirty = True
        return before

    def may_vote(self, node: str, commit_index: int) -> bool:
        """Whether `node` is a voter, or was one until an uncommitted change: its vote may be needed to commit that."""
        for index, configuration in reversed(self._stack):
            if node in configuration.voters:
                return True
            if index <= commit_index:
                return False
        return False

    def encode(self) -> bytes:
        self.dirty = False
        return msgspec.msgpack.encode(self._stack[0])


def decode_base(stored: bytes) -> tuple[int, Configuration]:
    """Decode the result of `Memberships.encode`. Raises msgspec.DecodeError."""
    return msgspec.msgpack.decode(stored, type=tuple[int, Configuration])


def bootstrap(addresses: dict[str, str]) -> Configuration:
    """Return the first configuration of a cluster, in which every node is a voter."""
    return Configuration({node: Member(addresses[node]) for node in sorted(addresses)})


def decode(data: bytes | memoryview) -> Configuration:
    """Raises ValueError."""
    return msgspec.msgpack.decode(data, type=Configuration)


def add_member(
    current: Configuration, node: str, peer_address: str, replaces: str | None, live: Collection[str]
) -> Configuration:
    """Add `node` as a learner. If `replaces` is its own name, it returns with a new folder, and the old one is void.

    `live` are the nodes that answer the leader, and the leader itself."""
    if replaces is not None and replaces not in current.members:
        raise ChangeRefused(
            f"{replaces} is not a member and cannot be replaced: the members are {', '.join(current.members)}"
        )
    learner = next((other for other, member in current.members.items() if not member.voter and other != replaces), None)
    if learner is not None and learner != node:
        raise ChangeRefused(f"{learner} is still catching up: wait until it is a voter, or remove it")
    if node in current.members and replaces != node:
        raise ChangeRefused(f"{node} is a member already: choose another name, or replace it by its own name")
    for other, member in current.members.items():
        if member.peer_address == peer_address and other not in (node, replaces):
            raise ChangeRefused(f"{peer_address} is the peer address of {other}: give {node} its own")
    if replaces == node:
        before = current.members[node]
        newcomer = Member(peer_address, voter=False, void=before.uuid, replaces=before.replaces)
    else:
        newcomer = Member(peer_address, voter=False, replaces=replaces)
    after = current.with_member(node, newcomer)
    _check_quorum(current, after, set(live) - {node})
    return after


def remove_member(current: Configuration, node: str, live: Collection[str]) -> Configuration:
    if node not in current.members:
        raise ChangeRefused(f"{node} is not a member: the members are {', '.join(current.members)}")
    after = current.without(node)
    if not after.voters:
        raise ChangeRefused(f"{node} is the only voter: add another node first")
    _check_quorum(current, after, live)
    return after


def _check_quorum(current: Configuration, after: Configuration, live: Collection[str]) -> None:
    """Refuse a change after which the voters that answer would be no majority."""
    if current.voters == after.voters:
        return
    live_voters = [voter for voter in after.voters if voter in live]
    if len(live_voters) < after.majority():
        missing = ", ".join(sorted(set(after.voters) - set(live)))
        raise ChangeRefused(
            f"of the voters that would remain ({', '.join(after.voters)}) only {len(live_voters)} answer, and writes "
            f"need {after.majority()}: bring back {missing} first"
        )


def next_step(
    current: Configuration,
    *,
    uuids: dict[str, str],
    live: Collection[str],
    caught_up: Callable[[str], bool],
) -> Configuration | None:
    """Return the next step that follows by itself, or None.

    The leader notes the uuids of members that it has met, makes a learner that has caught up a voter, and removes a
    member that was replaced. `uuids` are those of connected nodes."""
    identified = {
        node: msgspec.structs.replace(member, uuid=uuids[node], void=None)
        for node, member in current.members.items()
        if member.uuid is None and uuids.get(node, member.void) != member.void
    }
    if identified:
        return Configuration(current.members | identified)
    for node, member in current.members.items():
        if not member.voter:
            promoted = current.with_member(node, msgspec.structs.replace(member, voter=True))
            if member.uuid is not None and node in live and caught_up(node) and _has_live_quorum(promoted, live):
                return promoted
        elif member.replaces is not None:
            done = current.with_member(node, msgspec.structs.replace(member, replaces=None))
            after = done.without(member.replaces)
            if member.replaces not in current.members or _has_live_quorum(after, live):
                return after
    return None


def update_addresses(
    current: Configuration, *, uuids: dict[str, str], addresses: dict[str, str]
) -> Configuration | None:
    """Return the configuration with the new addresses of members that have moved, or None if none has.

    `uuids` and `addresses` are those of connected nodes. Only the member's own folder can move it."""
    changed = {
        node: msgspec.structs.replace(member, peer_address=addresses[node])
        for node, member in current.members.items()
        if member.uuid is not None
        and uuids.get(node) == member.uuid
        and addresses.get(node, member.peer_address) != member.peer_address
    }
    return Configuration(current.members | changed) if changed else None


def _has_live_quorum(configuration: Configuration, live: Collection[str]) -> bool:
    return sum(voter in live for voter in configuration.voters) >= configuration.majority()
