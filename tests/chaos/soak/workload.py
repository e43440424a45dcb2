"""The soak's producer. In each round every name is new, and everything that is created is also removed."""

import asyncio
import json
import secrets
import ssl
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import Any

import aiohttp
import boto3
from botocore.config import Config
from botocore.exceptions import BotoCoreError, ClientError
from kombu.exceptions import OperationalError

from raftq import AsyncClient, NewMessage, RaftqError
from tests.chaos.soak.celery_app import app, job

PATIENCE_SECONDS = 180.0
_QUEUES = {"plain": {}, "ordered": {"max_leased_per_group": 1}, "fair": {"fair": True}, "parts": {}, "celery": {}}
_SHAPES = ({}, {"fair": True}, {"max_leased_per_group": 1, "group_rate_limit": 5}, {"partitions": 2})
_PAGES = (
    *("causes", "cluster", "consumers", "producers", "history", "activity", "batches", "archive", "schedules"),
    *("queues?stats=true", "queues/dead/reasons", "queues/ordered/groups", "queues/plain/history"),
    *("messages?text={}", "queues/plain/archive/messages?text={}"),
)


class UnexpectedStatus(Exception):
    pass


_ERRORS = (UnexpectedStatus, RaftqError, OSError, aiohttp.ClientError, BotoCoreError, ClientError, OperationalError)


def new() -> str:
    """Return a new name. It has no digits, which raftq would mask when it groups error texts."""
    return "".join(secrets.choice("ghijklmnopqrstuvwxyz") for _ in range(12))


async def persist(step: Callable[[], Awaitable[Any]]) -> Any:
    """Repeat a step until it succeeds: on a busy machine, an election can interrupt any request."""
    deadline = time.monotonic() + PATIENCE_SECONDS
    while True:
        try:
            return await step()
        except _ERRORS:
            if time.monotonic() > deadline:
                raise
        await asyncio.sleep(0.1)


class Workload:
    def __init__(self, client: AsyncClient, http: aiohttp.ClientSession, urls: Sequence[str], token: str, ca: str):
        self._client, self._http, self._urls, self._token, self._ca = client, http, urls, token, ca
        self._tls = ssl.create_default_context(cafile=ca)
        self._round = 0
        self._sqs: Any = None

    @property
    def _url(self) -> str:
        return self._urls[self._round % len(self._urls)]

    async def call(
        self, method: str, path: str, body: Any = None, *, url: str = "", accept: Sequence[int] = (), **headers: str
    ) -> Any:
        """Send a request until it gets a success, or a status in `accept`."""
        given = {name.replace("_", "-"): text for name, text in headers.items()}
        sent = {"Authorization": f"Bearer {self._token}"} | given

        async def send() -> Any:
            async with self._http.request(
                method, (url or self._url) + path, json=body, headers=sent, ssl=self._tls
            ) as got:
                content = await got.read()
            if got.status >= 400 and got.status not in accept:
                raise UnexpectedStatus(f"{method} {path}: {got.status} {content[:300]!r}")
            return json.loads(content) if "json" in got.content_type else content

        return await persist(send)

    async def set_up(self) -> None:
        for queue, settings in (_QUEUES | {"idle": {}, "dead": {}, "pushed": {}, "visitors": {}}).items():
            await self.call("PUT", f"/v1/queues/{queue}", settings)
        keys = await self.call("GET", "/v1/token/aws")
        session = boto3.Session(keys["access_key_id"], keys["secret_access_key"], region_name="us-east-1")
        self._sqs = session.client("sqs", endpoint_url=self._urls[0], verify=self._ca, config=Config(proxies={}))

    async def run_round(self) -> None:
        self._round += 1
        steps = (self._jobs, self._batch, self._queue, self._visitor, self._connections, self._stream, self._observe)
        async with asyncio.TaskGroup() as group:
            for step in (*steps, self._use_sqs, self._use_celery):
                group.create_task(persist(step))

    async def transfer(self, node: str) -> None:
        await persist(lambda: self._client.transfer(node))

    async def drain(self) -> None:
        """Wait until the workers have handled all jobs."""
        async with asyncio.timeout(PATIENCE_SECONDS):
            for queue in reversed(_QUEUES):
                while any(map((await self.call("GET", f"/v1/queues/{queue}/stats")).get, ("ready", "leased"))):
                    await asyncio.sleep(0.1)
        for queue in ("dead", "pushed", "visitors"):
            await self.call("POST", f"/v1/queues/{queue}/purge")

    async def _jobs(self) -> None:
        options = ({"replace_key": new()}, {"dedup_id": new(), "dedup_until": "done"}, {"expires_seconds": 1})
        await self._client.queue("plain").enqueue({"text": secrets.token_hex(2000)}, **options[self._round % 3])
        for number, queue in enumerate(("plain", "ordered", "fair")):
            body = {"error": new()} if number == self._round % 3 else {}
            await self._client.queue(queue).enqueue(body, group=new(), dedup_id=new(), attributes={new(): new()})

    async def _batch(self) -> None:
        name = new()
        await self.call("PUT", f"/v1/batches/{name}", {"then": [{"queue": "plain", "body": {}}], "result_seconds": 60})
        await self.call("POST", "/v1/queues/parts/messages", {"messages": [{"body": {}, "batch": name}] * 3})
        await self.call("POST", f"/v1/batches/{name}/{'close' if self._round % 3 else 'cancel'}", accept=[409])

    async def _queue(self) -> None:
        """A queue with a topic and a schedule, in a namespace of their own."""
        name, headers = new(), {"Raftq_Namespace": new(), "Raftq_Worker": new()}
        queue, topic, schedule = f"/v1/queues/{name}", f"/v1/topics/t{name}", f"/v1/schedules/{name}"
        await self.call("PUT", queue, _SHAPES[self._round % len(_SHAPES)] | {"result_seconds": 60}, **headers)
        await self.call("PUT", topic, **headers)
        await self.call("PUT", f"{topic}/subscriptions/{name}", {"filter": {new(): [new()]}}, **headers)
        await self.call("PUT", schedule, {"interval_seconds": 1, "queue": name, "message": {"body": 1}}, **headers)
        messages = [{"body": 1, "group": new(), "dedup_id": new()} for _ in range(4)]
        await self.call("POST", f"{queue}/messages", {"messages": messages}, **headers)
        for verb, fields in {"nack": {"reason": new()}, "ack": {}, "extend": {}}.items():
            for message in (await self.call("POST", f"{queue}/lease", {}, **headers))["messages"]:
                await self.call("POST", f"{queue}/{verb}", {"receipts": [message["receipt"]]} | fields, **headers)
        await self.call("GET", f"{queue}/{('stats', 'causes', 'consumers')[self._round % 3]}", **headers)
        await self.call("POST", f"{queue}/{'purge' if self._round % 5 else 'pause'}", **headers)
        for path in (schedule, topic, queue):
            await self.call("DELETE", path, accept=[404], **headers)

    async def _visitor(self) -> None:
        """A client with a token of its own."""
        grants = [{"scope": scope, "names": "visitors"} for scope in ("produce", "consume")]
        token = await self.call("POST", "/v1/tokens", {"name": new(), "grants": grants})
        try:
            async with AsyncClient(self._urls, token=token["token"], ca_file=self._ca) as visitor:
                await visitor.queue("visitors").enqueue(1)
                async with visitor.queue("visitors").consume() as consumer, await anext(aiter(consumer)):
                    pass
        finally:
            await self.call("DELETE", f"/v1/tokens/{token['id']}", accept=[404])

    async def _connections(self) -> None:
        """Refused requests with new header values, and a long poll whose client disconnects."""
        headers = {
            "Raftq_Worker": new(),
            "User_Agent": new(),
            "traceparent": f"00-{secrets.token_hex(16)}-{'1' * 16}-01",
        }
        await self.call("GET", f"/v1/queues/{new()}/stats", accept=[404], **headers)
        await self.call("POST", "/v1/queues/plain/messages", {new(): 1}, accept=[422], **headers)
        await self.call("POST", "/q/plain", {}, accept=[401, 429], Authorization=f"Bearer rq_{new()}_x", **headers)
        with suppress(TimeoutError):
            async with asyncio.timeout(0.1):
                await self.call("POST", "/v1/queues/idle/lease", {"wait_seconds": 20}, **headers)

    async def _stream(self) -> None:
        async with self._client.stream() as stream:
            pushed = aiter(await stream.subscribe("pushed", credit=10))
            await stream.enqueue("pushed", NewMessage(body=1))
            await stream.ack("pushed", [(await asyncio.wait_for(anext(pushed), 10)).receipt])

    async def _observe(self) -> None:
        """A dashboard and a scraper."""
        url, headers = f"{self._url}/v1/events?queues=true", {"Authorization": f"Bearer {self._token}"}
        async with self._http.ws_connect(url, headers=headers, ssl=self._tls) as events:
            await events.receive()
            for number in (2 * self._round, 2 * self._round + 1):
                await self.call("GET", "/v1/" + _PAGES[number % len(_PAGES)].format(new()))
            await self.call("GET", "/metrics/detailed" if self._round % 2 else "/metrics")

    async def _use_sqs(self) -> None:
        """One message goes through a permanent FIFO queue, or through a short-lived queue."""

        def use(name: str, attributes: dict[str, str], **keys: str) -> None:
            url = self._sqs.create_queue(QueueName=name, Attributes=attributes)["QueueUrl"]
            self._sqs.send_message(QueueUrl=url, MessageBody=new(), **keys)
            for message in self._sqs.receive_message(QueueUrl=url, MaxNumberOfMessages=10).get("Messages", []):
                self._sqs.delete_message(QueueUrl=url, ReceiptHandle=message["ReceiptHandle"])
            if not attributes:
                self._sqs.delete_queue(QueueUrl=url)

        if self._round % 2:
            keys = {"MessageGroupId": new(), "MessageDeduplicationId": new()}
            await asyncio.to_thread(use, "sqs.fifo", {"FifoQueue": "true"}, **keys)
        else:
            name = new()
            await persist(lambda: asyncio.to_thread(use, name, {}))

    async def _use_celery(self) -> None:
        await asyncio.to_thread(job.delay, new())
        await asyncio.to_thread(app.control.revoke, new())
        await asyncio.to_thread(app.control.ping, timeout=1, limit=1)
