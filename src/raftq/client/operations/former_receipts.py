"""Responds in place of a node to receipts of a cluster that the client has left: their leases are gone.

The new cluster must not get them, because it may have issued the same receipts for other messages.
"""

from collections.abc import Awaitable, Callable, Mapping, Sequence
from itertools import compress
from typing import Any

from raftq.client.connection.nodes.cluster_identity import ClusterIdentity
from raftq.client.errors import NODE_TYPES, Refused
from raftq.client.models import Results, Settled
from raftq.client.transactions import receipts_of

_DETAIL = "The lease is from a cluster that this client has left."


async def settle_others(
    cluster: ClusterIdentity, fields: dict[str, Any], send: Callable[[dict[str, Any]], Awaitable[Results]]
) -> Results:
    """Send a settlement without its former receipts, and return the results of all."""
    receipts = fields["receipts"]
    is_sent = [not cluster.is_former(receipt) for receipt in receipts]
    response = Results(results=[])
    if any(is_sent):
        per_receipt = {name: list(compress(fields[name], is_sent)) for name in fields.keys() & {"receipts", "results"}}
        response = await send(fields | per_receipt)

    received = iter(response.results)
    response.results = [
        next(received) if was_sent else Settled(receipt=receipt, status="gone", detail=_DETAIL)
        for receipt, was_sent in zip(receipts, is_sent, strict=True)
    ]
    return response


def transaction_refusal(cluster: ClusterIdentity, operations: Sequence[Mapping[str, Any]]) -> Refused:
    refused = [
        {"operation": position, "type": "gone", "detail": _DETAIL, "receipts": former}
        for position, operation in enumerate(operations)
        if (former := list(filter(cluster.is_former, receipts_of(operation))))
    ]
    problem = {"type": f"{NODE_TYPES}transaction-refused", "detail": f"Nothing was done. {_DETAIL}", "applied": "no"}
    return Refused(409, problem | {"operations": refused})
