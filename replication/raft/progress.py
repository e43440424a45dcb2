"""Settings of Raft for time and flow control, and what a leader knows of one follower."""

from __future__ import annotations

from collections import deque

import msgspec


class Timing(msgspec.Struct, frozen=True):
    """All values are in seconds."""

    election_min: float = 0.3
    election_max: float = 0.6
    heartbeat: float = 0.04
    #: Followers campaign within this time after the leader's connection closed, each after a random part of it.
    lost_leader_jitter: float = 0.03

    @property
    def check_quorum(self) -> float:
        return 2 * self.election_min


class Flow(msgspec.Struct, frozen=True):
    """Limits for what is on its way to one follower and not answered yet."""

    entries: int = 256
    bytes: int = 8 * 1024 * 1024
    #: Maximum size of the entries in one append, or one larger entry.
    append_bytes: int = 1024 * 1024
    #: A longer log is cut even if a member lacks entries: that one gets a snapshot.
    lag_bytes: int = 128 * 1024 * 1024


class Progress:
    """The leader's knowledge of one follower."""

    __slots__ = (
        "applied",
        "contact_at",
        "in_flight",
        "in_flight_bytes",
        "match",
        "needs_snapshot",
        "next",
        "probe_prev",
        "probing",
        "responded_at",
        "round",
    )  # fmt: skip

    def __init__(self, now: float, next_index: int) -> None:
        #: Index of the next entry to send, and up to where its log on disk is known to agree.
        self.next, self.match = next_index, 0
        #: Send one append at a time, until the follower's log is known to match.
        self.probing = True
        #: Index before the entries of the last append of a probe.
        self.probe_prev = 0
        #: (last index, bytes) of each append that is not answered yet.
        self.in_flight: deque[tuple[int, int]] = deque()
        self.in_flight_bytes = 0
        #: Highest round that it echoed.
        self.round = 0
        #: When its last bytes came, and when the last answer did.
        self.contact_at = self.responded_at = now
        self.applied = 0
        #: It needs entries that the log no longer holds.
        self.needs_snapshot = False

    def reset(self) -> None:
        self.probing = True
        self.in_flight.clear()
        self.in_flight_bytes = 0

    def free_in_flight(self, match: int) -> None:
        while self.in_flight and self.in_flight[0][0] <= match:
            self.in_flight_bytes -= self.in_flight.popleft()[1]
