"""Sends the outcomes of forwarded commands from the leader to followers: refusals, and replies if the follower lacks
the entry.

A follower also computes the reply itself when it applies the entry. So the leader omits a large reply while the much
smaller entry is in flight, and omits all replies while the follower leaves too many bytes unread. If the follower gets
neither the reply nor the entry, the leader reports the outcome as unknown.
"""

from collections import defaultdict, deque
from collections.abc import Callable
from typing import Any, Final, NamedTuple

from raftq.common import encoding
from raftq.replication.forwarding import error_codec
from raftq.replication.network import wire
from raftq.replication.network.links import SMALL_BYTES
from raftq.replication.network.peers import Peers
from raftq.replication.network.wire import FRAME_BYTES
from raftq.replication.proposals import ForwardedProposal
from raftq.replication.raft.raft import Raft
from raftq.replication.replica import Committed, OutcomeUnknown, ReplicaError

#: A larger reply is not sent to a follower that is about to get the entry and can compute the reply itself.
LARGE_BYTES: Final = 1 << 20
#: Time within which a follower must replicate an entry whose replies the leader did not send.
ENTRY_TIMEOUT_SECONDS: Final = 5.0

_TOO_SLOW: Final = "this node is too slow for the reply, and lacks the entry"

_encode = encoding.as_msgpack


class _OmittedReply(NamedTuple):
    """A forwarded command whose reply was not sent, because the follower should compute it by applying the entry."""

    entry_index: int
    number: int
    deadline: float


class OutcomeSender:
    def __init__(self, raft: Raft, peers: Peers, clock: Callable[[], float]) -> None:
        """`clock` returns monotonic seconds."""
        self._raft = raft
        self._peers = peers
        self._clock = clock
        self._refused: defaultdict[str, list[tuple[int, str, str]]] = defaultdict(list)
        self._replies: defaultdict[str, list[tuple[Any, ...]]] = defaultdict(list)
        self._omitted: defaultdict[str, deque[_OmittedReply]] = defaultdict(deque)

    def refuse(self, node: str, number: int, error: ReplicaError) -> None:
        self._refused[node].append((number, *error_codec.encode_error(error)))

    def reply(self, proposal: ForwardedProposal, committed: Committed) -> None:
        if committed.size > LARGE_BYTES and self._omit_reply(proposal.node, proposal.number, committed.index):
            return
        location = committed.index, committed.position, committed.wall_ms
        self._replies[proposal.node].append(
            (proposal.number, *location, _encode(committed.reply), _encode(committed.details))
        )

    def send(self) -> None:
        if self._replies:
            replies = self._replies
            self._replies = defaultdict(list)
            for node, node_replies in replies.items():
                for part in wire.parts(node_replies, lambda item: len(item[4]) + len(item[5]), FRAME_BYTES):
                    if not self._peers.send([node], {"type": "outcomes", "refused": [], "replies": part}, lane="work"):
                        for number, index, *_ in part:
                            if not self._omit_reply(node, number, index):
                                self.refuse(node, number, OutcomeUnknown(_TOO_SLOW))
        if self._refused:
            refused = self._refused
            self._refused = defaultdict(list)
            for node, node_refusals in refused.items():
                for part in wire.parts(node_refusals, lambda item: 32 + len(item[1]) + len(item[2]), SMALL_BYTES // 4):
                    self._peers.send([node], {"type": "outcomes", "refused": part, "replies": []}, lane="work")

    def _omit_reply(self, node: str, number: int, index: int) -> bool:
        """Record that the reply to a forwarded command is not sent, because the follower can compute it from the log
        entry.

        Return False, and record nothing, if the entry at `index` was not sent to the follower.
        """
        if is_sent := self._raft.is_sent(node, index):
            self._omitted[node].append(_OmittedReply(index, number, self._clock() + ENTRY_TIMEOUT_SECONDS))
        return is_sent

    def check_timeouts(self) -> None:
        """Report an unknown outcome for omitted replies whose follower did not get the entry in time.

        Call this periodically.
        """
        now = self._clock()
        for node, omitted in self._omitted.items():
            match = self._raft.match_index(node) or 0
            while omitted and (omitted[0].entry_index <= match or omitted[0].deadline <= now):
                item = omitted.popleft()
                if item.entry_index > match:
                    self.refuse(node, item.number, OutcomeUnknown(_TOO_SLOW))
        self.send()

    def forget(self, node: str) -> None:
        """Stop tracking the unsent replies to a disconnected follower.

        That follower fails its pending commands itself.
        """
        self._omitted.pop(node, None)

    def forget_all(self) -> None:
        """Stop tracking all replies that were not sent to followers. Called when this node loses leadership."""
        self._omitted.clear()
