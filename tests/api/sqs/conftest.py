import asyncio
import threading
import time
from collections.abc import Callable, Iterator
from typing import Any

import boto3
import pytest
from botocore.config import Config

from raftq.api.interfaces import Limits
from tests.api.fake_node import LocalNode

#: One session for all tests, because each session reads and parses AWS's descriptions of the services again.
_SESSION = boto3.Session(region_name="eu-west-1")


def aws_client(service: str, url: str, keys: tuple[str, str] = ("any", "any"), config: Config | None = None) -> Any:
    return _SESSION.client(
        service, endpoint_url=url, aws_access_key_id=keys[0], aws_secret_access_key=keys[1], config=config
    )


class Served:
    """A node in a thread of its own, so that AWS's blocking client can ask it."""

    def __init__(self) -> None:
        self.loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self.loop.run_forever)
        self._thread.start()
        self.node = self.do(self._start)
        self.url = self.node.url

    async def _start(self) -> LocalNode:
        node = LocalNode(limits=Limits())
        node.replica.clock_ms = round(time.time() * 1000)  # signatures name the time
        await node.start()
        return node

    def do(self, work: Callable[[], Any]) -> Any:
        """Run `work` in the node's thread, and return its result."""

        async def run() -> Any:
            done = work()
            return await done if asyncio.iscoroutine(done) else done

        return asyncio.run_coroutine_threadsafe(run(), self.loop).result(60)

    def apply(self, *commands: Any) -> Any:
        """Apply the commands on the state machine, and return the last reply."""
        return self.do(lambda: [self.node.replica.apply(command).reply for command in commands])[-1]

    def later(self, seconds: float) -> None:
        """Time passes for the node."""
        self.do(lambda: self.node.replica.later(seconds))

    def client(self, service: str = "sqs", keys: tuple[str, str] = ("any", "any"), **options: Any) -> Any:
        """Return AWS's client. It does not repeat requests."""
        config = Config(retries={"total_max_attempts": 1}, **options)
        return aws_client(service, self.url, keys, config)

    def stop(self) -> None:
        self.do(lambda: self.node.api.stop())
        self.loop.call_soon_threadsafe(self.loop.stop)
        self._thread.join()
        self.loop.close()


@pytest.fixture
def served() -> Iterator[Served]:
    served = Served()
    yield served
    served.stop()


@pytest.fixture
def sqs(served: Served) -> Any:
    return served.client()


@pytest.fixture
def sns(served: Served) -> Any:
    return served.client("sns")


@pytest.fixture
def topic(sns: Any) -> str:
    return str(sns.create_topic(Name="news", Tags=[{"Key": "a", "Value": "b"}])["TopicArn"])
