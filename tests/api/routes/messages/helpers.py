import asyncio
from typing import Any

import msgspec
from hypothesis import strategies as st

from raftq.queues import keys, records
from tests.api.conftest import Client, Serve
from tests.api.fake_node import LocalReplica
from tests.api.token_helpers import ALL, bearer, guarded
from tests.support.waiting import until

BATCH = "/v1/batches/pay"
PART = {"body": 1, "batch": "pay"}


async def with_batch(serve: Serve, **part: Any) -> Client:
    """Start a node with the batch `pay`, which has a part in the queue `sums`."""
    client = await guarded(serve)
    owner = bearer(client, *ALL)
    await client("PUT", "/v1/queues/sums", {"dead_letter_queue": "dead"}, headers=owner)
    await client("PUT", BATCH, {}, headers=owner)
    assert (await client("POST", "/v1/queues/sums/messages", PART | part, headers=owner)).status == 201
    return client


TEXTS = st.text(st.sampled_from('a"\\\\[]{},: \né'), max_size=12)
SCALARS = (
    st.none()
    | st.booleans()
    | st.integers(-(1 << 63), (1 << 64) - 1)
    | st.floats(allow_nan=False, allow_infinity=False)
    | TEXTS
)
VALUES = st.recursive(SCALARS, lambda some: st.lists(some) | st.dictionaries(TEXTS, some), max_leaves=60)

LEASE = "/v1/queues/jobs/lease"


def proposed(client: Client, kind: type[Any]) -> list[Any]:
    return [command for command in client.replica.applied if isinstance(command, kind)]


class Raw:
    """A connection that the test itself closes."""

    def __init__(self, client: Client) -> None:
        self.port, self.counts = client.node.port, client.node.api.shared.counters

    async def send(self, path: str, given: Any, headers: str = "Content-Type: application/json") -> None:
        self.reader, self.writer = await asyncio.open_connection("127.0.0.1", self.port)
        data = msgspec.json.encode(given)
        head = f"POST {path} HTTP/1.1\r\nHost: x\r\n{headers}\r\nContent-Length: {len(data)}\r\n\r\n"
        self.writer.write(head.encode() + data)
        await self.writer.drain()

    async def vanish(self) -> None:
        """Close the connection, and return when the node has noticed."""
        before = self.counts.connections
        self.writer.close()
        await until(lambda: self.counts.connections < before)


def swap_leased_messages(replica: LocalReplica) -> None:
    """Swap the messages of the first two leases, as if the workers had received theirs from a damaged replica."""
    txn = replica.machine._state.txn
    (first_key, first), (second_key, second) = list(txn.scan(keys.LEASE, keys.LEASE + b"\xff"))
    leases = records.decode_lease(first), records.decode_lease(second)
    leases[0].ranges, leases[1].ranges = leases[1].ranges, leases[0].ranges
    txn.put(first_key, records.encode(leases[0]))
    txn.put(second_key, records.encode(leases[1]))
