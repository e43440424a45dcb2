import msgspec

from raftq.replication.network.wire import Hello
from tests.replication.members.members_helpers import Rig
from tests.support.waiting import until

#: Longer than `bootstrap_wait` and the election timeout.
LONG = 10.0


def hello(node: Rig, name: str, last_index: int = 1) -> Hello:
    return msgspec.structs.replace(node.hello(name, f"u{name[1]}", 0), last_index=last_index)


async def campaigns(node: Rig, after_seconds: float) -> bool:
    node.peers.sent.clear()
    node.now += after_seconds
    await until(lambda: node.replica._raft.election_at > node.now)
    await node.taken_in()
    return bool(node.peers.asked("prevote"))


async def grants(node: Rig, kind: str, last_index: int = 1) -> bool:
    node.peers.sent.clear()
    log = {"last_index": last_index, "last_term": int(last_index > 1)}
    node.peers.say("n2", {"type": kind, "term": node.replica._raft.term + 2, "transfer": False, **log})
    await until(lambda: bool(node.peers.asked(f"{kind}_answer")))
    return next(message["granted"] for _, message in node.peers.sent if message["type"] == f"{kind}_answer")
