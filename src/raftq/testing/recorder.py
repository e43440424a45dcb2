"""`raftq.testing.Recorder`: records the messages that a program enqueues, and can run its handlers, for tests without a
node.

The recorder replaces the HTTP transport of all clients in the process. So arguments are validated and bodies are
encoded as they are for a real node. Requests that define queues and the like are accepted, and `simulated_routes.py`
responds to those that read or change jobs and batches. All other requests fail, since there is no cluster.

Some invalid requests raise errors. Every other refusal of a node is a warning, so that users' tests keep passing.
"""

import json
import math
import re
import threading
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from itertools import chain, count, product
from typing import Any, NamedTuple, NoReturn
from unittest.mock import patch

import msgspec

from raftq.client.connection.http.transport import AiohttpTransport, Exchange, Response
from raftq.client.connection.request_ids import reply_cache_seconds
from raftq.client.encoding.body_encoding import THEN_MAX, encode
from raftq.client.encoding.codec import PayloadCodec
from raftq.client.encoding.kinds import KIND
from raftq.client.errors import NODE_TYPES, Refused
from raftq.client.models import (
    Cluster,
    Enqueued,
    EnqueuedMessage,
    NewMessage,
    OperationDone,
    Published,
    PublishedMessage,
    Transacted,
)
from raftq.client.validation import check_seconds
from raftq.requests import ID_BYTES_MAX, PERIOD_SECONDS_MAX, SIGNAL_KEEP_SECONDS, Delay
from raftq.testing.eager_runs import eager_patches
from raftq.testing.recorded_call import RecordedCall, call_of
from raftq.testing.recorded_message import NEEDS_A_NODE, RecordedLease, RecordedMessage
from raftq.testing.simulated_cluster import SimulatedCluster
from raftq.testing.simulated_namespaces import Key
from raftq.testing.simulated_routes import SimulatedRoutes
from raftq.testing.simulated_worker import SimulatedWorker
from raftq.worker.delivery import CompletedAwaitable
from raftq.worker.enqueuing.method_objects import target_of
from raftq.worker.failures.circuit_breaker import CircuitBreakers
from raftq.worker.task_function import TaskFunction
from raftq.worker.worker import Worker

_NEW_MESSAGES = re.compile(r"/v1/(queue|topic)s/([^/]+)/messages")
_QUEUE = re.compile(r"/v1/queues/([^/?]+)(\?.*)?")
_SUBSCRIPTION = re.compile(r"/v1/topics/([^/]+)/subscriptions/([^/]+)")
_SIGNALS = re.compile(r"/v1/queues/([^/]+)/signals")
_RESCHEDULE = re.compile(r"/v1/queues/([^/]+)/messages/([^/]+)/reschedule")
_PAUSE = re.compile(r"/v1/queues/([^/]+)/(pause|resume)")
_BATCH = re.compile(r"/v1/batches/([^/?]+)(/close)?")


class _TooManyMessages(ValueError):
    """A request has more messages than a node accepts."""


class _CachedResponse(NamedTuple):
    response: Any
    expires_seconds: float
    signal_name: str | None


class Recorder:
    """Records new messages instead of sending them. The `raftq_recorder` fixture keeps one active during a test.

    Recorders may nest: only the innermost records.

    Args:
        run: After each `enqueue` of a task or a handler, run this worker's jobs that are due, as `work` does. The error
            of a job propagates from that `enqueue`. Retries and delayed jobs wait for a call of `work`, and so do
            the jobs behind a retry in an ordered group.
        seconds: With `run`, also run the delayed jobs that are due within this time of the `enqueue`, or with None all
            of them. The simulated time passes only as far as the last job that runs.

    Example::

        with Recorder() as recorder:
            send.enqueue("ada")
            assert [message.body for message in recorder.enqueued("mails")] == ["ada"]
            recorder.work(worker)
    """

    running: Recorder | None = None

    def __init__(self, *, run: Worker | None = None, seconds: float | None = 0) -> None:
        from raftq.node.dry_run import DryRun  # slow to import, and users of `Server` do not need it

        if run is not None and not isinstance(run, Worker):
            raise TypeError(f"run takes the Worker whose jobs run, not {run!r}")
        if run is None and seconds != 0:
            raise TypeError("seconds needs run: write Recorder(run=worker, seconds=...), or pass seconds to work()")
        check_seconds(seconds=seconds)

        #: All recorded messages, in the order in which they were sent.
        self.messages: list[RecordedMessage] = []
        #: Batch name -> the batch's follow-up messages.
        self.batches: dict[str, list[RecordedMessage]] = {}
        #: Maximum number of messages per request. Change it if your nodes have a different `limits.batch_messages`.
        self.batch_messages = 1000
        self._numbers = count(1)
        #: (namespace, path, type of command, request id) -> the first response.
        self._responses: dict[tuple[str, str, int | None, str], _CachedResponse] = {}
        self._jobs = SimulatedCluster(self._new_id)
        #: A text for each call that the recorder has accepted, but that a node with default settings would refuse.
        self.refusals: list[str] = self._jobs.unsimulated.refusals
        self._dry_run = DryRun(self._jobs.wall_ms)
        self._routes = SimulatedRoutes(self._jobs, lambda: self.messages)
        self._breakers = CircuitBreakers(lambda: self._jobs.now_seconds)
        self._eager_run = threading.Lock()
        self._patches: tuple[Any, ...] = (
            patch.object(AiohttpTransport, "send", self._respond),
            patch.object(AiohttpTransport, "_opened", _refuse_connection),
            patch.object(PayloadCodec, "is_suspended", True),
            patch.object(RecordedLease, "record_transaction", self.transacted),
            patch.object(RecordedLease, "refuse", self._jobs.unsimulated.refuse),
            patch.object(RecordedLease, "find_signal", self._signal_of),
            patch.object(Recorder, "running", self),
            *eager_patches(None if run is None else partial(self._work_eagerly, run), seconds),
        )

    def calls(self, task: TaskFunction[..., Any]) -> list[RecordedCall]:
        """Return the calls that were enqueued for this `task`, with their arguments, queue and options.

        Example::

            assert [call.arguments for call in recorder.calls(welcome)] == [{"user": 7}]
        """
        if not isinstance(task, TaskFunction):
            raise TypeError(f"calls() takes a task, not {task!r}: for a handler or a queue, call enqueued()")
        return [call_of(task, message) for message in self.enqueued(task)]

    def enqueued(self, queue: str | Callable[..., Any]) -> list[RecordedMessage]:
        """Return the messages that were enqueued into the `queue` of this name, or for this task or handler.

        Raises:
            TypeError: The argument is neither a name, nor a task, nor a handler of one queue.
        """
        if isinstance(queue, str):
            return [message for message in self.messages if message.queue == queue]
        if isinstance(queue, TaskFunction):
            queues = queue._definition.handlers
            return [each for each in self.messages if each.queue in queues and each.attributes.get(KIND) == queue.name]

        target = target_of(queue)
        if target is None:
            raise TypeError(f"enqueued() takes the name of a queue, a task, or a handler of one queue, not {queue!r}")
        kind = target.kind()
        return [each for each in self.enqueued(target.queue) if kind is None or each.attributes.get(KIND, kind) == kind]

    def published(self, topic: str) -> list[RecordedMessage]:
        """Return the messages that were published to this topic."""
        if not isinstance(topic, str):
            raise TypeError(f"published() takes the name of a topic, not {topic!r}")
        return [message for message in self.messages if message.topic == topic]

    def record(self, queue: str, message: NewMessage, namespace: str | None = None) -> None:
        """Record a `message` that the program has stored in its own database (the outbox), to send it later to a
        `queue` in a `namespace`.
        """
        self._record(queue, message, namespace, None)

    def _record(
        self, queue: str, message: NewMessage, namespace: str | None, is_rolled_back: Callable[[], bool] | None
    ) -> None:
        [recorded] = self._convert_messages(msgspec.msgpack.decode(encode([message])), namespace, queue=queue)
        if is_rolled_back is not None:
            self._jobs.rollback_checks[recorded.id] = is_rolled_back
        self.messages.append(recorded)
        self._check("POST", f"/v1/queues/{queue}/messages", encode({"messages": [message]}), namespace)

    def work(
        self, worker: Worker, *, follow_failures: bool = False, seconds: float | None = None, interrupt: bool = False
    ) -> Awaitable[None]:
        """Call the worker's handlers in this thread with all recorded messages, including those that handlers
        enqueue and the follow-up messages of jobs and batches. In an async test, await the call. Messages without a
        handler, or for another namespace, are left alone. The worker's lifespans are open during the call.
        Middlewares, hooks, timeouts and processes are not used.

        The first error of a handler propagates. The next call retries that message, unless the error was
        `Rejected`. That error also cancels a batch with `dead="cancel"`.

        Args:
            worker: The worker whose handlers run.
            follow_failures: Instead of raising the errors of handlers, retry their messages, move them to the
                dead-letter queue, and send error callbacks, as a real worker and cluster do. Circuit breakers
                release failed messages, but do not slow their handlers down.
            seconds: How much simulated time passes. Messages that are due later wait for the next call. By default,
                it is as much as all delays need. The call never really sleeps.
            interrupt: Restart a handler after each new checkpoint, as if its worker had crashed. Side effects
                outside of checkpoints then happen several times. This uses up no retry.

        Raises:
            RuntimeError: A job never finishes.
        """
        check_seconds(seconds=seconds)
        simulated = SimulatedWorker(
            worker, self._jobs, self.messages, self._breakers, follow_failures=follow_failures, interrupt=interrupt
        )
        return simulated.run(seconds)

    def _work_eagerly(self, worker: Worker, seconds: float | None) -> Awaitable[None]:
        is_claimed = not self._jobs.running_workers and self._eager_run.acquire(blocking=False)
        if not is_claimed:  # the running worker finds the new message after its current job
            return CompletedAwaitable()

        try:
            return SimulatedWorker(
                worker, self._jobs, self.messages, self._breakers, follow_failures=False, interrupt=False, is_eager=True
            ).run(seconds)
        finally:
            self._eager_run.release()

    def __enter__(self) -> Recorder:
        for patcher in self._patches:
            patcher.start()
        return self

    def __exit__(self, *_: object) -> None:
        for patcher in self._patches:
            patcher.stop()

    async def _respond(self, exchange: Exchange) -> Response:
        """Respond to a request as a node would. Raises RuntimeError if the request needs a real cluster."""
        namespace = exchange.headers.get("Raftq-Namespace")
        method = exchange.method
        path = "/v1/" + exchange.url.partition("/v1/")[2]
        try:
            response = await self._routes.respond(method, path, namespace)
            if response is None:
                response = self._handle_once(method, path, exchange.body or b"", namespace)
        except Refused as error:
            return _refusal(error.status, error.fields)
        except _TooManyMessages as error:
            return _refusal(413, {"title": "too large", "detail": str(error), "reason": "too_many_items"})
        except (msgspec.ValidationError, ValueError) as error:
            return _refusal(422, {"title": "invalid message", "detail": str(error)})
        return Response(200, {}, msgspec.msgpack.encode(response))

    def _handle_once(self, method: str, path: str, data: bytes, namespace: str | None) -> Any:
        """Handle the request, or repeat the first response to its request id."""
        body = msgspec.msgpack.decode(data) if data else {}
        refusal, tag = self._verdict(method, path, data, namespace)
        request = namespace or "default", path, tag, str(body.get("request_id", ""))
        first = self._responses.get(request)
        if first is not None and first.expires_seconds > self._jobs.now_seconds:
            if first.signal_name != body.get("name"):
                detail = "This request_id was used before, for another signal: choose another."
                raise Refused(409, {"detail": detail, "reason": "request_id_reused"})
            if refusal is None:
                return first.response
        response = self._handle_request(method, path, body, namespace)
        if refusal is not None:
            self._jobs.unsimulated.refuse(f"{method} {path}", refusal)
        elif seconds := reply_cache_seconds(body):
            self._responses[request] = _CachedResponse(response, self._jobs.now_seconds + seconds, body.get("name"))
        return response

    def _check(self, method: str, path: str, data: bytes, namespace: str | None) -> None:
        """Warn if a node would refuse the request."""
        refusal, _ = self._verdict(method, path, data, namespace)
        if refusal is not None:
            self._jobs.unsimulated.refuse(f"{method} {path}", refusal)

    def _verdict(self, method: str, path: str, data: bytes, namespace: str | None) -> tuple[str | None, int | None]:
        """Like `DryRun.check`, but never raises: the test's mocks also apply to the node's code, and may break it."""
        try:
            return self._dry_run.check(method, path, data, namespace, self.batch_messages)
        except Exception as error:
            self._jobs.unsimulated.warn_unchecked(f"{method} {path}", error)
            return None, None

    def _handle_request(self, method: str, path: str, body: Mapping[str, Any], namespace: str | None) -> Any:
        if found := _BATCH.fullmatch(path):
            batch = self._jobs.names.key(namespace, found[1])
            if method == "PUT":
                if any(follower.get("takes_result") for follower in body["then"]):
                    raise ValueError("then: a batch has many results: read them with delivery.results()")
                self._routes.check_creation(batch)
                self.batches[found[1]] = msgspec.convert(
                    _then_as_received(body["then"], namespace), list[RecordedMessage]
                )
                self._jobs.create_batch(batch, self.batches[found[1]], body)
            elif found[2]:
                self._routes.close_batch(batch)
            return self._routes.batch_state(batch)
        if method == "POST" and (found := _PAUSE.fullmatch(path)):
            until_seconds = self._jobs.now_seconds + body.get("seconds", math.inf) if found[2] == "pause" else 0.0
            queue = self._jobs.names.key(namespace, found[1])
            if body.get("skip_failed"):
                self._routes.skip_failed(queue, body.get("group"), body.get("failed_message"))
            if body.get("failed_message") is None:
                self._jobs.pauses.replace(queue, body.get("group"), until_seconds)
            return self._jobs.settings.get(queue, {})
        if method == "POST" and (found := _SIGNALS.fullmatch(path)):
            return {"outcome": self._signal(self._jobs.names.key(namespace, found[1]), body)}
        if method == "POST" and (found := _RESCHEDULE.fullmatch(path)):
            delay_seconds = msgspec.convert(body["delay_seconds"], Delay)
            return self._routes.reschedule(self._jobs.names.key(namespace, found[1]), found[2], delay_seconds)
        if method == "PATCH" and (found := _QUEUE.fullmatch(path)):
            self._routes.store_messages()  # earlier messages get the earlier settings
            return self._jobs.change_queue(self._jobs.names.key(namespace, found[1]), body)
        if method == "PUT":
            return self._define(path, body, namespace)
        if (method, path) == ("GET", "/v1/cluster"):  # every client sends this to discover the nodes
            return Cluster(cluster_id="recorder")
        if method == "POST" and (found := _NEW_MESSAGES.fullmatch(path)):
            kind, name = found.groups()
            self._check_count(len(body["messages"]))
            for message, option in product(body["messages"], ("batch", "then", "wait_for")) if kind == "topic" else ():
                if message.get(option):
                    raise ValueError(f"{option}: is only for messages that are enqueued")
            new = self._convert_messages(body["messages"], namespace, **{kind: name})
            if kind == "queue":
                self.messages += new
                return Enqueued(messages=_ids(new), index=1)

            published = [PublishedMessage(queues=self._jobs.topics.publish(each)) for each in new]
            self.messages += new  # last, since another thread may index a message as soon as it is in the list
            return Published(messages=published, index=1)
        if path == "/v1/transactions":
            return self._transact(body["operations"], namespace)
        raise RuntimeError(f"a Recorder only takes new messages, not {method} {path}: {NEEDS_A_NODE}")

    def _signal(self, queue: Key, body: Mapping[str, Any]) -> str:
        name = body["name"]
        keep_seconds = body.get("keep_seconds", SIGNAL_KEEP_SECONDS)
        if not isinstance(name, str) or not 0 < len(name.encode()) <= ID_BYTES_MAX:
            raise ValueError(f"name: give 1 to {ID_BYTES_MAX} bytes of text")
        if not 1 <= keep_seconds <= PERIOD_SECONDS_MAX:
            raise ValueError(f"keep_seconds: give 1 to {PERIOD_SECONDS_MAX:,}")
        self._routes.store_messages()
        return self._jobs.signal(queue, name, _json(body["value"]), keep_seconds)

    def _signal_of(self, message: RecordedMessage) -> Any:
        self._routes.store_messages()
        return self._jobs.signal_of(message)

    def _define(self, path: str, body: Mapping[str, Any], namespace: str | None) -> Mapping[str, Any]:
        if found := _QUEUE.fullmatch(path):
            self._routes.store_messages()  # earlier messages get the earlier settings
            queue = self._jobs.names.key(namespace, found[1])
            return self._jobs.define_queue(queue, body, if_missing="if_missing=true" in path)
        if found := _SUBSCRIPTION.fullmatch(path):
            self._jobs.topics.subscribe(found[1], found[2], namespace, body["filter"])
            self._jobs.created_queues.add(self._jobs.names.key(namespace, found[2]))
        elif path.startswith("/v1/schedules/"):
            self._jobs.unsimulated.warn(["the ticks"], f"the schedule {path.rpartition('/')[2]}")
        elif path.startswith("/v1/topics/"):
            self._jobs.unsimulated.warn(body, f"the topic {path.rpartition('/')[2]}")
        return body

    def transacted(self, operations: Sequence[dict[str, Any]], namespace: str | None = None) -> Transacted:
        """Record the messages of a transaction in a `namespace`. Raises RuntimeError for other operations."""
        data = encode({"operations": operations})
        done = self._transact(operations, namespace)
        if operations:  # a handler's transaction arrives without its ack
            self._check("POST", "/v1/transactions", data, namespace)
        return done

    def _transact(self, operations: Sequence[dict[str, Any]], namespace: str | None) -> Transacted:
        if others := sorted({name for operation in operations for name in operation if name != "enqueue"}):
            raise RuntimeError(f"a Recorder only takes new messages, not {', '.join(others)}: {NEEDS_A_NODE}")
        enqueues = [operation["enqueue"] for operation in operations]
        self._check_count(sum(len(enqueue["messages"]) for enqueue in enqueues))
        all_new = [
            self._convert_messages(enqueue["messages"], namespace, queue=enqueue["queue"]) for enqueue in enqueues
        ]
        self.messages += chain(*all_new)
        return Transacted(operations=[OperationDone(messages=_ids(new)) for new in all_new], index=1)

    def _check_count(self, messages: int) -> None:
        if messages > self.batch_messages:
            raise _TooManyMessages(
                f"A request takes at most {self.batch_messages:,} messages, this has {messages:,}: send several "
                "requests. If your nodes take more, set `batch_messages` of the Recorder."
            )

    def _new_id(self) -> str:
        return f"1-0-{next(self._numbers)}"

    def _convert_messages(
        self, messages: Sequence[dict[str, Any]], namespace: str | None, **to: str
    ) -> list[RecordedMessage]:
        """Convert the messages of a request, and assign their ids.

        Raises ValueError, msgspec.ValidationError or Refused if a node would refuse one.
        """
        converted = [
            msgspec.convert({**_as_received(message, namespace), **to, "id": self._new_id()}, RecordedMessage)
            for message in messages
        ]
        self._routes.check_parts(converted)
        return converted


def _refusal(status: int, problem: dict[str, Any]) -> Response:
    """The type makes the client take the response for a node's."""
    return Response(status, {}, json.dumps({"type": f"{NODE_TYPES}simulated"} | problem).encode())


def _ids(messages: Sequence[RecordedMessage]) -> list[EnqueuedMessage]:
    return [EnqueuedMessage(id=message.id) for message in messages]


def _json(value: Any) -> Any:
    """Return the value after a round trip through JSON, as another program would receive it."""
    return json.loads(json.dumps(msgspec.to_builtins(value, str_keys=True), allow_nan=False))


def _as_received(message: dict[str, Any], namespace: str | None) -> dict[str, Any]:
    """Return the message with its body as a worker would receive it."""
    body: Any = message.get("body")
    if message.pop("encoding", None) == "json":
        body = json.loads(body)
    elif not isinstance(body, bytes):
        body = _json(body)
    return {
        **message,
        "body": body,
        "namespace": namespace,
        "then": _then_as_received(message.get("then", ()), namespace),
    }


def _then_as_received(then: Sequence[dict[str, Any]], namespace: str | None) -> list[dict[str, Any]]:
    """Like `_as_received`, for the follow-up messages of a job or a batch.

    Raises ValueError if a node would refuse them.
    """
    if len(then) > THEN_MAX:
        raise ValueError(f"then: at most {THEN_MAX} messages can follow")
    for follower, name in product(then, ("dedup_id", "replace_key", "dedup_until")):
        if follower.get(name) is not None:
            raise ValueError(f"then: leave out {name}, since this message is sent exactly once")
    return [_as_received(follower, namespace) for follower in then]


async def _refuse_connection(_transport: AiohttpTransport) -> NoReturn:
    raise RuntimeError(f"a Recorder takes neither streams nor backups: {NEEDS_A_NODE}")
