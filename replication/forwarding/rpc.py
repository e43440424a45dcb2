"""Remote procedure calls between nodes, for example from a follower that forwards a membership change to the leader.

Each call completes exactly once: with the result, with the error that the other node raised, or with OutcomeUnknown
when the connection breaks or the call times out.
"""

import asyncio
from collections.abc import Awaitable, Callable
from itertools import count

from raftq.replication.forwarding import error_codec
from raftq.replication.network.peers import Peers
from raftq.replication.peer_messages import Disconnected, RpcRequest, RpcResponse, WorkLaneLost
from raftq.replication.registry import Registry
from raftq.replication.replica import NotLeader, OutcomeUnknown, ReplicaError, Token


class Rpc:
    def __init__(self, peers: Peers, handler: Callable[[RpcRequest], Awaitable[bytes]]) -> None:
        """`handler` serves an incoming call and returns the encoded result. It may raise ReplicaError."""
        self._peers = peers
        self._handler = handler
        self._numbers = count(1)
        self._pending: dict[int, tuple[str, asyncio.Future[bytes]]] = {}
        self._tasks: dict[asyncio.Task[None], None] = {}

    def register(self, registry: Registry) -> None:
        registry.on_arrival(self.on_message, RpcRequest)
        registry.on_arrival(self.on_message, RpcResponse)
        registry.on_arrival(self._on_connection_lost, WorkLaneLost)
        registry.in_cycle(self._on_connection_lost, Disconnected)

    async def call(self, node: str, name: str, data: bytes, within: float, token: Token | None = None) -> bytes:
        """Call the procedure `name` on `node` and return its result, with a timeout of `within` seconds.

        Raises ReplicaError.
        """
        number = next(self._numbers)
        future = asyncio.get_running_loop().create_future()
        self._pending[number] = node, future
        try:
            message: RpcRequest = {
                "type": "call",
                "number": number,
                "name": name,
                "data": data,
                "token": "" if token is None else token.id,
                "digest": b"" if token is None else token.digest,
            }
            if not self._peers.send([node], message, lane="work"):
                raise NotLeader(None)
            async with asyncio.timeout(within):
                response: bytes = await future
                return response
        except TimeoutError:
            raise OutcomeUnknown(f"{node} did not answer in time") from None
        finally:
            del self._pending[number]

    def on_message(self, node: str, message: RpcRequest | RpcResponse) -> None:
        """Handle an incoming call, or the result of a call that this node made."""
        if message["type"] == "call":
            task = asyncio.get_running_loop().create_task(self._serve(node, message))
            self._tasks[task] = None
            task.add_done_callback(self._tasks.pop)
            return
        callee, future = self._pending.get(message["number"], ("", None))
        if callee != node or future is None or future.done():
            return
        if message["error"] is not None:
            future.set_exception(error_codec.decode_error(*message["error"]))
        else:
            future.set_result(message["data"])

    async def _serve(self, node: str, message: RpcRequest) -> None:
        data = b""
        error = None
        try:
            data = await self._handler(message)
        except ReplicaError as refusal:
            error = error_codec.encode_error(refusal)
        result: RpcResponse = {"type": "result", "number": message["number"], "error": error, "data": data}
        self._peers.send([node], result, lane="work")

    def _on_connection_lost(self, node: str, _message: Disconnected | WorkLaneLost) -> None:
        """Fail the pending calls to `node`, whose connection was lost."""
        for callee, future in self._pending.values():
            if callee == node and not future.done():
                future.set_exception(OutcomeUnknown(f"the connection to {node} broke"))

    async def close(self) -> None:
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
