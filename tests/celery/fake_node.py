"""The fake node in a thread of its own, because Celery's calls block."""

import asyncio
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager

from raftq.api.http import token_format
from raftq.queues import commands
from tests.client.fake_nodes import Node
from tests.client.memory_node import MemoryNode


class _NodeWithTokens(Node, MemoryNode):
    def __init__(self) -> None:
        super().__init__()
        token = token_format.new()
        grants = [commands.Grant(scope, "*") for scope in ("admin", "produce", "consume")]
        self.replica.apply(commands.CreateToken(token.id, token_format.digest(token.secret), "root", "*", grants))
        self.token = token_format.text(token)
        self.tokens_required = True

    def _now_ms(self) -> int:
        """Celery turns a countdown into a date by the real clock."""
        return int(time.time() * 1000)


@contextmanager
def running_fake_node() -> Iterator[_NodeWithTokens]:
    async def start() -> _NodeWithTokens:
        node = _NodeWithTokens()
        await node.start()
        return node

    with asyncio.Runner(loop_factory=asyncio.new_event_loop) as runner:
        node = runner.run(start())
        loop = runner.get_loop()
        thread = threading.Thread(target=loop.run_forever, daemon=True)
        thread.start()
        try:
            yield node
        finally:
            loop.call_soon_threadsafe(loop.stop)
            thread.join()
            runner.run(node.api.stop(1.0))
