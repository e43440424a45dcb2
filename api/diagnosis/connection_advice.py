"""Words the advice for a member that does not respond, from what this node knows about its connection."""

from typing import Final

from raftq.replication.replica import Status

SILENCE_ADVICE: Final = (
    "look for a frozen machine, a hanging disk, or a network that drops packets. With a wrong MTU, it drops only "
    "large ones."
)


def accepts_connections(status: Status, node: str) -> bool:
    failure = status.dial_failures.get(node)
    return failure is not None and failure.was_accepted


def advise(status: Status, node: str, if_down: str) -> str:
    """Return the advice for a silent member. It has the text `if_down` only if nothing suggests that the node runs."""
    if accepts_connections(status, node):
        return (
            f"Its address accepts connections, but no handshake completes: {SILENCE_ADVICE} "
            "If a proxy listens at that address, the node may be down."
        )
    if failure := status.dial_failures.get(node):
        return f"{if_down} The last attempt to connect has failed ({failure.reason})."
    if node in status.connected:
        return f"The connection to it is still open, but nothing arrives: {SILENCE_ADVICE}"
    return if_down
