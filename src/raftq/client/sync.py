"""The client for programs without asyncio: `Client` and the objects that it returns.

Written by `make docs`: change the asynchronous classes instead. `client/blocking/sync_base.py` explains how it works.
"""

# ruff: noqa: A002 - the words of the API

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from datetime import datetime, timedelta
from pathlib import Path
from types import TracebackType
from typing import Any, BinaryIO, Literal, Unpack

from msgspec import UNSET

from raftq.client.blocking.sync_base import LoopThread, SingleProcessLoop, SyncClient, SyncObject, evaluated
from raftq.client.client import AsyncClient, Queue
from raftq.client.connection.http.transport import Transport
from raftq.client.connection.request_ids import FRESH, RequestId, RequestOptions
from raftq.client.connection.request_retries import Patience
from raftq.client.consuming.consumer import Consumer
from raftq.client.consuming.delivery import Delivery
from raftq.client.encoding.codec import Codec
from raftq.client.encoding.recipients import addressed, recipient_of
from raftq.client.models import (
    Activity,
    Attribute,
    BackedUp,
    BatchName,
    BatchState,
    Cause,
    Cluster,
    DeadLetter,
    EditedMessage,
    Enqueued,
    EnqueuedMessage,
    FailedJob,
    Grant,
    GroupState,
    Job,
    JobPage,
    JobStatus,
    LeasedMessage,
    LeasedMessages,
    LeasesEnded,
    MadeToken,
    Managed,
    Message,
    MessageStory,
    MoveStep,
    NewMessage,
    Origins,
    Page,
    Parts,
    PendingParts,
    Producers,
    Published,
    Quarantine,
    QueueConsumer,
    Reasons,
    Redrive,
    RescheduledMessage,
    ScheduleRun,
    ScheduleRuns,
    Settled,
    StoredSignal,
    Then,
    Token,
    Transacted,
)
from raftq.client.operations.archive import (
    ArchivedPurges,
    ArchiveForgotten,
    ArchiveOverview,
    ArchivePage,
    ArchiveSettings,
)
from raftq.client.operations.base import Consistency
from raftq.client.operations.replays import ReplayProgress, UndoProgress
from raftq.client.operations.signals import SignalOutcome
from raftq.client.operations.stream import Stream, Subscription
from raftq.client.pauses import PauseLength
from raftq.client.producing.batches import Batch
from raftq.client.producing.producer import Batching
from raftq.client.settings import (
    Filter,
    QueueChanges,
    QueueSettings,
    QueueState,
    Schedule,
    ScheduleState,
    SubscriptionState,
    TopicState,
)
from raftq.client.stats import Stats
from raftq.client.transactions import Operation
from raftq.client.validation import hidden
from raftq.requests import ArchiveMode, ArchiveOutcome, DedupUntil


class Client(SyncClient[AsyncClient]):
    """A client of one cluster. Create one client for each program and namespace, and share it among all tasks.

    Every operation can raise `Refused`, `Unavailable` or `OutcomeUnknown`, and raises ValueError for an invalid
    name. The methods below list only their other exceptions.

    Many methods share these parameters:

    - `queue`, `topic`, `schedule` and `node` are names, and `message_id` is the id that the enqueue returned.
    - `consistency` is "linearizable" (the default), which sees all completed writes, or "stale", which needs no
      leader and may miss the latest writes.
    - `request_id` is an idempotency key: requests with the same id take effect only once. By default, the client
      generates one for each call. Pass your own to repeat a call safely after `OutcomeUnknown`.
    - `request_seconds` is how long the nodes remember that id, by default 5 minutes.

    Args:
        urls: One or more nodes, as a list or a comma-separated string. The client discovers the other nodes and the
            leader. With None, the environment variables RAFTQ_URL, RAFTQ_TOKEN, RAFTQ_CA and RAFTQ_NAMESPACE are
            read at the first operation, for all arguments that are not given. Without RAFTQ_URL, the URL is
            http://127.0.0.1:7701. If that node is down and there is no token, the client tries the other nodes of
            `raftq up`.
        namespace: The namespace to use. The default is the token's namespace, or else `default`. With
            `urls` and no `token`, it is required if RAFTQ_NAMESPACE names another namespace for these nodes.
        patience: The timeouts of operations.
        transport: A replacement for the HTTP layer, for tests.
        token: Sent only to these nodes, and to nodes that they list as members of their cluster.
        ca_file: CA certificates of the nodes, in PEM. The default is the system's certificates.
        batching: How `SyncQueue.enqueue` combines calls into requests.
        codec: Encrypts bodies, results, progress and failure reasons, so that only programs with its key can read
            them.

    Raises:
        ValueError: A URL, the token or the CA file is invalid. If the value comes from the environment, the first
            operation raises this error instead.

    Example::

        with Client() as client:
            client.queue("mails").enqueue({"to": "ada"})
    """

    def __init__(
        self,
        urls: str | Sequence[str] | None = None,
        *,
        namespace: str | None = None,
        patience: Patience | None = None,
        transport: Transport | None = None,
        token: str | None = None,
        ca_file: str | Path | None = None,
        batching: Batching | None = None,
        codec: Codec | None = None,
    ) -> None:
        token = hidden(token)
        wrapped = AsyncClient(
            urls,
            namespace=namespace,
            patience=patience,
            transport=transport,
            token=token,
            ca_file=ca_file,
            batching=batching,
            codec=codec,
        )
        super().__init__(wrapped, LoopThread(wrapped, patience or Patience()))

    def resolve_namespace(self) -> str:
        """Return this client's namespace: the configured namespace, else the token's namespace, else `default`.

        If only the token can tell, the first call asks a node.
        """
        return self._loop.run(self._wrapped.resolve_namespace())

    def __enter__(self) -> Client:
        self._loop.run(self._wrapped.__aenter__())
        return self

    def queue(self, name: str) -> SyncQueue:
        """Return a handle of the queue with this `name`. This sends no request."""
        return SyncQueue(self._wrapped.queue(name), self._loop)

    def batch(
        self,
        name: str,
        *,
        then: Then = (),
        open_seconds: float | None = None,
        result_seconds: float | None = None,
        dead: Literal["wait", "count", "cancel"] = "wait",
    ) -> SyncBatch:
        """Return a handle of a batch. Entering the handle creates the batch, and leaving it closes the batch.
        Messages that are enqueued with `batch=batch` are its parts. When all parts are done, the cluster sends
        `then`.

        Args:
            name: The name of the batch. Each run needs a name of its own.
            then: Up to 10 follow-up messages, each made with `handler.message()`.
            open_seconds: The batch fails unless it is closed within this time. The default is an hour.
            result_seconds: How long the results of the parts are stored after the batch has completed. The default
                is a day, and the maximum 30 days. The name stays taken for as long.
            dead: With "wait", a dead-lettered part keeps the batch from completing until it is redriven or removed.
                With "count", it counts as a lost part. With "cancel", the first part that fails for good also cancels
                the batch, and the batch's `failed_part` names it.

        Example::

            with client.batch("import-7", then=publish.message(7)) as batch:
                client.queue("rows").enqueue({"row": 1}, batch=batch)
        """
        return SyncBatch(
            self._wrapped.batch(name, then=then, open_seconds=open_seconds, result_seconds=result_seconds, dead=dead),
            self._loop,
        )

    @contextmanager
    def stream(self) -> Iterator[SyncStream]:
        """Open one WebSocket for many concurrent operations, and for subscriptions to which the node pushes
        messages.

        Raises:
            Refused: The node refused the connection.
            Unavailable: No node accepted the connection in time.

        Example::

            with client.stream() as stream:
                for message in stream.subscribe("mails", credit=10):
                    stream.ack("mails", [message.receipt])
        """
        loop = SingleProcessLoop(self._loop)
        with loop.entered(self._wrapped.stream()) as entered:
            yield SyncStream(entered, loop)

    def enqueue(
        self,
        queue: str,
        messages: Sequence[NewMessage],
        *,
        request_id: RequestId = FRESH,
        request_seconds: float | None = None,
    ) -> Enqueued:
        """Enqueue all `messages` atomically, in this order. By default, nodes accept up to 1,000 per request.

        Example::

            client.enqueue("mails", [NewMessage(body="ada"), NewMessage(body="bob")])
        """
        return self._loop.run(
            self._wrapped.enqueue(queue, messages, request_id=request_id, request_seconds=request_seconds)
        )

    def lease(
        self,
        queue: str,
        *,
        max: int = 1,
        lease_seconds: float | None = None,
        wait_seconds: float = 0.0,
        groups: Sequence[str] | None = None,
        ack: Sequence[str] = (),
        wait_for_queue: bool = False,
        request_id: RequestId = FRESH,
        request_seconds: float | None = None,
    ) -> LeasedMessages:
        """Lease messages. You must settle them, or extend their leases, yourself. `SyncQueue.consume` does both for
        you.

        Args:
            max: Maximum number of messages.
            lease_seconds: Duration of the leases. The default is the queue's `lease_seconds`.
            wait_seconds: If no message is ready, wait up to this long for the first one.
            groups: Lease only messages with one of these group keys. The queue needs `max_leased_per_group`.
            ack: Receipts of finished jobs, to ack in the same request. They are acked at once, even if the lease
                then waits or fails. Their results are in the attribute `acked` of the returned list. If an error
                has results in `acked`, only the lease has failed.
            wait_for_queue: Treat a queue that does not exist as empty, instead of raising NotFound.

        Raises:
            NotFound: The queue does not exist.

        Example::

            for message in client.lease("mails", max=10, wait_seconds=20):
                print(message.body)
                client.ack("mails", [message.receipt])
        """
        return self._loop.run(
            self._wrapped.lease(
                queue,
                max=max,
                lease_seconds=lease_seconds,
                wait_seconds=wait_seconds,
                groups=evaluated(groups),
                ack=evaluated(ack),
                wait_for_queue=wait_for_queue,
                request_id=request_id,
                request_seconds=request_seconds,
            )
        )

    def transact(
        self, operations: Sequence[Operation], *, request_id: RequestId = FRESH, request_seconds: float | None = None
    ) -> Transacted:
        """Apply several operations atomically: either all of them take effect, or none.

        Args:
            operations: `Enqueue`, `Ack`, `Nack`, `Release` and `Reject` objects. They are applied in this order.

        Raises:
            Refused: An operation is not possible. `fields["operations"]` of the exception lists these operations.

        Example::

            client.transact([
                Ack("orders", [message.receipt]),
                Enqueue("invoices", [NewMessage(body=message.body)]),
            ])
        """
        return self._loop.run(
            self._wrapped.transact(operations, request_id=request_id, request_seconds=request_seconds)
        )

    def peek(
        self,
        queue: str,
        *,
        state: str = "ready",
        limit: int = 100,
        cursor: str | None = None,
        text: str | None = None,
        filter: Filter | None = None,
        reason: str | None = None,
        group: str | None = None,
        batch: str | None = None,
        origin: str | None = None,
        newest: bool = False,
        wait_seconds: float = 0.0,
        consistency: Consistency = "linearizable",
    ) -> Page:
        """Return a page of the queue's messages without leasing them. For the next page, pass `Page.cursor`.

        With `text`, `filter`, `reason`, `group`, `batch` or `origin`, a page may be empty although more pages follow.
        To get all matches, use `find`. Nodes cannot search the bodies and failure reasons that a codec has encoded, so
        a client with a codec logs a warning for such a search.

        Args:
            state: "ready", "delayed", "leased" or "any". With "any", the last page has a cursor for later messages.
            limit: Maximum number of messages on the page.
            cursor: The `cursor` of the previous page. Omit it for the first page.
            text: Only messages with this text in their body, attributes, group key, batch name or failure reason.
            filter: Only messages whose attributes match, as in a subscription.
            reason: Only messages that failed for this reason, as `reasons` returns it. Ids, times and other
                numbers in the reason are ignored, except status codes and error codes.
            group: Only messages with exactly this group key.
            batch: Only parts of the batch with exactly this name.
            origin: Only dead letters that came from this queue.
            newest: Begin with the newest message, in the state "ready" or "any". A page may then be empty too.
            wait_seconds: With the state "any", wait up to this long until the queue has a message after `cursor`.

        Raises:
            NotFound: The queue does not exist.
        """
        return self._loop.run(
            self._wrapped.peek(
                queue,
                state=state,
                limit=limit,
                cursor=cursor,
                text=text,
                filter=filter,
                reason=reason,
                group=group,
                batch=batch,
                origin=origin,
                newest=newest,
                wait_seconds=wait_seconds,
                consistency=consistency,
            )
        )

    def find(
        self,
        queue: str,
        *,
        state: Literal["any", "ready", "delayed", "leased"] = "any",
        text: str | None = None,
        filter: Filter | None = None,
        reason: str | None = None,
        group: str | None = None,
        batch: str | None = None,
        origin: str | None = None,
    ) -> Iterator[Message]:
        """Yield all matching messages of the queue, from all pages and partitions, without leasing them.

        The search begins when you request its first message, and yields nothing that is written later. So a loop may
        edit or copy what it finds. The result is no snapshot: a message may finish or change its state at any time.

        Args:
            state: By default, messages in all states match. Leased ones then show 0 `deliveries` and `failures`.
            text, filter, reason, group, batch, origin: As for `peek`. Without any, all messages match.

        Raises:
            NotFound: The queue does not exist.

        Example::

            ids = [message.id for message in client.find("mails", filter={"user": [7]})]
            client.delete_messages("mails", ids)
        """
        return self._loop.iterate_pages(
            self._wrapped._find_pages(
                queue, state=state, text=text, filter=filter, reason=reason, group=group, batch=batch, origin=origin
            )
        )

    def message(self, queue: str, message_id: str, *, consistency: Consistency = "linearizable") -> Message:
        """Return a message that is still in its queue.

        Raises:
            NotFound: The message is not in the queue. `job` may then report its outcome.
        """
        return self._loop.run(self._wrapped.message(queue, message_id, consistency=consistency))

    def delete_message(self, queue: str, message_id: str) -> None:
        """Delete a ready or delayed message.

        Raises:
            Refused: The message is leased.
            NotFound: The message does not exist. A retry after a lost response does not raise this, since the first
                attempt may have succeeded.
        """
        self._loop.run(self._wrapped.delete_message(queue, message_id))

    def delete_messages(self, queue: str, ids: Iterable[str], **request: Unpack[RequestOptions]) -> list[Managed]:
        """Delete the ready or delayed messages with these `ids`. Returns one result for each id.

        More than 1,000 ids take several requests, unless you pass a `request_id`. If one of them fails, the
        exception's attribute `results` has the results of the earlier ones.
        """
        return self._loop.run(self._wrapped.delete_messages(queue, evaluated(ids), **request))

    def make_ready(self, queue: str, ids: Iterable[str], **request: Unpack[RequestOptions]) -> list[Managed]:
        """Make the delayed messages with these `ids` ready now. Otherwise like `delete_messages`."""
        return self._loop.run(self._wrapped.make_ready(queue, evaluated(ids), **request))

    def redrive_messages(
        self, queue: str, ids: Iterable[str], *, to: str | None = None, **request: Unpack[RequestOptions]
    ) -> list[Managed]:
        """Move the messages with these `ids` back to their source queues, or to the queue `to`. Otherwise like
        `delete_messages`.
        """
        return self._loop.run(self._wrapped.redrive_messages(queue, evaluated(ids), to=to, **request))

    def edit_message(
        self,
        queue: str,
        message_id: str,
        *,
        body: Any = UNSET,
        attributes: Mapping[str, Attribute] | None = None,
        group: str | None = None,
        priority: int | None = None,
        drop_checkpoints: bool = False,
        reorder: bool = False,
        **request: Unpack[RequestOptions],
    ) -> EditedMessage:
        """Replace a dead letter or a waiting message by an edited copy, atomically. What you omit stays as it is.

        The copy of a dead letter goes to the queue that it came from, and any other copy to the end of its own queue.
        It keeps the job's checkpoints, its next steps and its batch.

        Args:
            body: The new body. It is encrypted only if the old body is, and this client then needs the codec. If
                it has no `raftq-types`, it gets those of the old body, so that a task's arguments keep their types.
            attributes: Replaces all attributes.
            group: The new group key, or "" for none.
            priority: The new priority.
            drop_checkpoints: Drop the checkpoints and the progress that were saved for the old body. `job` shows them.
            reorder: Allow the edit of a message in an ordered group, whose later messages then run first.

        Raises:
            NotFound: The message is not in the queue, or the queue of a dead letter does not exist.
            Refused: The message is leased.
            TypeError: The class of the body is not the kind of the message, so another handler would get it.
            ValueError: The body does not match the `raftq-types` of the old one.
        """
        return self._loop.run(
            self._wrapped.edit_message(
                queue,
                message_id,
                body=body,
                attributes=attributes,
                group=group,
                priority=priority,
                drop_checkpoints=drop_checkpoints,
                reorder=reorder,
                **request,
            )
        )

    def end_leases(
        self, queue: str, *, ids: Iterable[str] | None = None, group: str | None = None, worker: str | None = None
    ) -> LeasesEnded:
        """Take leased messages away from a worker that hangs, selected by id, by group key or by worker.

        They become ready again without counting a failure. The worker may still be running, so the work may be done
        twice. A cancelled message is removed instead, and a started Celery task without `acks_late` becomes a dead
        letter.

        Args:
            ids: End the leases of these messages.
            group: End the leases of the messages with this group key.
            worker: End the leases of the worker with this name.

        Raises:
            TypeError: The call does not have exactly one of `ids`, `group` and `worker`.
            NotFound: The queue does not exist.
        """
        return self._loop.run(self._wrapped.end_leases(queue, ids=evaluated(ids), group=group, worker=worker))

    def read[T](self, path: str, kind: type[T]) -> T:
        """Send a GET request for any `path` of the API, and decode the response as the type `kind`.

        Example::

            client.read("/v1/topics?prefix=a", dict)
        """
        return self._loop.run(self._wrapped.read(path, kind))

    def ack(
        self,
        queue: str,
        receipts: Sequence[str],
        *,
        results: Sequence[Any] | None = None,
        **request: Unpack[RequestOptions],
    ) -> list[Settled]:
        """Ack messages: their work is done. Returns one result for each receipt.

        Args:
            receipts: The receipts of the leases.
            results: The job results, one JSON value per receipt. Queues with `result_seconds` store them.
        """
        return self._loop.run(self._wrapped.ack(queue, evaluated(receipts), results=results, **request))

    def nack(
        self,
        queue: str,
        receipts: Sequence[str],
        *,
        delay_seconds: float | None = None,
        reason: str | None = None,
        traceback: str | None = None,
        **request: Unpack[RequestOptions],
    ) -> list[Settled]:
        """Return messages to the queue and count a failure.

        Args:
            receipts: The receipts of the leases.
            delay_seconds: Time until the messages are ready again. The default is the queue's `backoff`.
            reason: Why the work failed. It is stored with each message until its next failure.
            traceback: Where the work failed. It is stored with the messages that this nack dead-letters.
        """
        return self._loop.run(
            self._wrapped.nack(
                queue, evaluated(receipts), delay_seconds=delay_seconds, reason=reason, traceback=traceback, **request
            )
        )

    def release(
        self,
        queue: str,
        receipts: Sequence[str],
        *,
        delay_seconds: float | None = None,
        pause_seconds: PauseLength | None = None,
        pause_group: str | None = None,
        reason: str | None = None,
        **request: Unpack[RequestOptions],
    ) -> list[Settled]:
        """Return messages to the queue without counting a failure. They become ready after `delay_seconds`.

        Args:
            receipts: The receipts of the leases.
            pause_seconds: Also pause the queue for this time, as `PauseQueue` does.
            pause_group: With `pause_seconds`, pause only the group with this key.
            reason: Why the work failed, if it did. No retry is used, but statistics and `raftq why` show the failure.
        """
        return self._loop.run(
            self._wrapped.release(
                queue,
                evaluated(receipts),
                delay_seconds=delay_seconds,
                pause_seconds=pause_seconds,
                pause_group=pause_group,
                reason=reason,
                **request,
            )
        )

    def reject(
        self,
        queue: str,
        receipts: Sequence[str],
        *,
        reason: str | None = None,
        traceback: str | None = None,
        **request: Unpack[RequestOptions],
    ) -> list[Settled]:
        """Dead-letter messages at once. They go to the `dead_letter_queue`, or else to `QUEUE.dead`.

        Args:
            receipts: The receipts of the leases.
            reason: Why the messages are rejected. It is stored with the dead letters.
            traceback: Where the work failed. It is stored with the dead letters too.
        """
        return self._loop.run(
            self._wrapped.reject(queue, evaluated(receipts), reason=reason, traceback=traceback, **request)
        )

    def extend(
        self,
        queue: str,
        receipts: Sequence[str],
        *,
        lease_seconds: float | None = None,
        progress: Any = None,
        **request: Unpack[RequestOptions],
    ) -> list[Settled]:
        """Extend leases, so that they expire `lease_seconds` from now.

        Args:
            receipts: The receipts of the leases.
            progress: A progress report, any JSON value. The `job` method shows it.
        """
        return self._loop.run(
            self._wrapped.extend(queue, evaluated(receipts), lease_seconds=lease_seconds, progress=progress, **request)
        )

    def job(self, queue: str, message_id: str, *, wait_seconds: float = 0.0, chain: bool = False) -> Job:
        """Return the current state of a message, or its final outcome. The original id still finds a message after
        it was dead-lettered and redriven.

        Args:
            wait_seconds: Wait up to this long for the message to complete. The queue needs `result_seconds`.
            chain: Return a step of the message's chain instead: a failed step, or else an unfinished step, or else the
                last. The queue of each step needs `result_seconds`.

        Raises:
            NotFound: There is no such message, its outcome is no longer stored, or the state of its chain is unknown.

        Example::

            job = client.job("exports", message_id, wait_seconds=10)
            print(job.state, job.result)
        """
        return self._loop.run(self._wrapped.job(queue, message_id, wait_seconds=wait_seconds, chain=chain))

    def job_by_key(
        self,
        queue: str,
        *,
        dedup_id: str | None = None,
        dedup_until: DedupUntil | None = None,
        replace_key: str | None = None,
    ) -> Job | None:
        """Return the unfinished job that holds a dedup id or a replace key, or None.

        That is the job that an enqueue with this key would meet, in any partition. None does not prove that no such
        job runs: a job gives up its key when it starts under `dedup_until="leased"`, when it is cancelled under
        `"done"`, when the window of a plain dedup id ends, and when a newer job replaces it.

        Args:
            dedup_id: The job's dedup id. Give either this or `replace_key`.
            dedup_until: Find only a job that was enqueued with this value. By default, any holder of the id is found.
            replace_key: The job's replace key.

        Raises:
            NotFound: The queue does not exist.

        Example::

            if job := client.job_by_key("exports", dedup_id="ada"):
                print(job.id, job.state)
        """
        return self._loop.run(
            self._wrapped.job_by_key(queue, dedup_id=dedup_id, dedup_until=dedup_until, replace_key=replace_key)
        )

    def story(self, message_id: str, *, logs: bool = False) -> MessageStory:
        """Return the history of a message: its sender, its attempts, when it was dead-lettered or redriven, and its
        outcome. Any id that the message has had finds it.

        Args:
            logs: Add the logs and tracebacks of the attempts. They are in the archive, so the token needs the scopes
                `admin` and `read`.

        Raises:
            NotFound: The message is unknown.
        """
        return self._loop.run(self._wrapped.story(message_id, logs=logs))

    def watch(self, queue: str, message_id: str, *, chain: bool = False, poll_seconds: float = 1.0) -> Iterator[Job]:
        """Yield the state of a message now, and again whenever its state or progress has changed. The last item is
        its outcome: `acked` or `dead`. The queue needs `result_seconds`.

        The outcome is seen at once, and other changes within `poll_seconds`.

        Args:
            chain: Follow the message's chain, as in `job`.
            poll_seconds: How often to poll for changes other than the outcome. At least 0.05.

        Raises:
            NotFound: There is no such message, or its outcome is no longer stored.

        Example::

            for job in client.watch("exports", message_id):
                print(job.state, job.progress)
        """
        return self._loop.iterate(self._wrapped.watch(queue, message_id, chain=chain, poll_seconds=poll_seconds))

    def jobs(self, queue: str, ids: Iterable[str], *, wait_seconds: float = 0.0) -> list[Job]:
        """Return the state or final outcome of many messages, in the order of the ids. Each equals the result of
        `job`, but has no body and no attributes. Its state is `unknown` where `job` would raise NotFound, as for a text
        that is no id.

        Args:
            ids: The ids of the messages.
            wait_seconds: Wait up to this long for all messages to complete. The queue needs `result_seconds`.

        Raises:
            NotFound: The queue does not exist.
        """
        return self._loop.run(self._wrapped.jobs(queue, evaluated(ids), wait_seconds=wait_seconds))

    def reschedule_message(
        self,
        queue: str,
        message_id: str,
        *,
        delay_seconds: float | None = None,
        eta: datetime | None = None,
        **request: Unpack[RequestOptions],
    ) -> RescheduledMessage:
        """Move a delayed message to an earlier or later time, atomically.

        It keeps its id, next steps, batch, keys and failures. Its expiry does not move.

        Args:
            delay_seconds: The new delay, counted from now. 0 makes the message ready.
            eta: Instead of a delay, the new time: a datetime with a time zone. A time in the past means now.

        Raises:
            NotFound: The message has finished, or does not exist.
            Refused: `fields["reason"]` is `ready`, `leased` or `waits_for_signal` for a message in that state,
                and `expires_first` if it would expire by the new time.

        Example::

            client.reschedule_message("reminders", message_id, delay_seconds=3600)
        """
        return self._loop.run(
            self._wrapped.reschedule_message(queue, message_id, delay_seconds=delay_seconds, eta=eta, **request)
        )

    def cancel_message(self, queue: str, message_id: str) -> bool:
        """Cancel a message, so that it is not delivered again.

        Return True if it was waiting and is now removed. Return False if it is leased: its worker is notified, but
        may still ack it.

        Raises:
            Refused: The message was already acked.
            NotFound: The message does not exist. A retry after a lost response does not raise this, since the first
                attempt may have succeeded.
        """
        return self._loop.run(self._wrapped.cancel_message(queue, message_id))

    def batches(self, *, prefix: str = "", consistency: Consistency = "linearizable") -> list[BatchState]:
        """Return all batches whose names begin with `prefix`, sorted by name.

        A completed batch is listed for a day, or for a longer `result_seconds`.
        """
        return self._loop.run(self._wrapped.batches(prefix=prefix, consistency=consistency))

    def signal(
        self,
        queue: str,
        name: str,
        value: Any = True,
        *,
        keep_seconds: float | None = None,
        request_id: str | None = None,
    ) -> SignalOutcome:
        """Wake the queue's messages whose `wait_for` is `name`, and give them `value` as `delivery.signal`.

        Return "delivered" if a message was waiting, and "stored" if none was. Return "duplicate" if an earlier signal
        has this name: the first signal wins.

        Args:
            queue: The queue of the messages. A missing queue is created.
            name: The name for which they wait.
            value: Any JSON value except None, up to 4 KiB.
            keep_seconds: How long the queue stores the signal for later messages. The default is 7 days.
            request_id: A repetition with the same id returns the first result.
        """
        return self._loop.run(
            self._wrapped.signal(queue, name, value, keep_seconds=keep_seconds, request_id=request_id)
        )

    def signals(self, queue: str, *, prefix: str = "", consistency: Consistency = "linearizable") -> list[StoredSignal]:
        """Return the stored signals of a `queue` whose names begin with `prefix`, sorted by name."""
        return self._loop.run(self._wrapped.signals(queue, prefix=prefix, consistency=consistency))

    def delete_signal(self, queue: str, name: str) -> bool:
        """Delete the stored signal with this `name` from a `queue`. Return whether it existed."""
        return self._loop.run(self._wrapped.delete_signal(queue, name))

    def copy_signals(
        self,
        queue: str,
        signals: Sequence[Mapping[str, Any]],
        *,
        shared_until_ms: int = 0,
        partial: bool = False,
        source: str | None = None,
    ) -> dict[str, int]:
        """Store signals from a backup, as `raftq restore --queue` does.

        Returns the counts of `POST /v1/queues/{queue}/signals/copies`. Only the first `taken` signals were handled.

        Args:
            queue: The queue, which must exist.
            signals: Up to 100 stored signals, with the fields of that route.
            shared_until_ms: Waiting messages that were enqueued before this time get the signals.
            partial: Leave out the signals that are refused, instead of raising.
            source: The queue that stored the signals. Messages that were moved or restored from it get them too.

        Raises:
            Refused: A later message waits for one of the signals, or the namespace cannot store them.
        """
        return self._loop.run(
            self._wrapped.copy_signals(queue, signals, shared_until_ms=shared_until_ms, partial=partial, source=source)
        )

    def queues(self, *, prefix: str = "", consistency: Consistency = "linearizable") -> list[QueueState]:
        """Return all queues whose names begin with `prefix`, sorted by name."""
        return self._loop.run(self._wrapped.queues(prefix=prefix, consistency=consistency))

    def queue_settings(self, queue: str, *, consistency: Consistency = "linearizable") -> QueueState:
        """Return the settings of a queue.

        Raises:
            NotFound: The queue does not exist.
        """
        return self._loop.run(self._wrapped.queue_settings(queue, consistency=consistency))

    def define_queue(
        self, queue: str, settings: QueueSettings | Mapping[str, Any] | None = None, *, if_missing: bool = False
    ) -> QueueState:
        """Create a queue, or replace all of its settings. Omitted settings get their defaults. Existing messages
        are not affected, and a queue paused with `pause` stays paused unless a mapping sets `paused`.
        `strict_order` stays too, unless it is False. Returns all settings.

        Args:
            settings: A QueueSettings, or a mapping with the API's field names.
            if_missing: Leave an existing queue unchanged, and return its settings. Logs a warning if they differ from
                the given ones, as they do if an enqueue has created the queue.
        """
        return self._loop.run(self._wrapped.define_queue(queue, settings, if_missing=if_missing))

    def change_queue(self, queue: str, settings: Mapping[str, Any]) -> QueueState:
        """Change some settings of a queue, and return all settings.

        Args:
            settings: Fields of `QueueSettings` with their new values. None restores a default.

        Raises:
            NotFound: The queue does not exist.
        """
        return self._loop.run(self._wrapped.change_queue(queue, settings))

    def initialize_notes(self, queue: str, notes: Mapping[str, str]) -> dict[str, str]:
        """Restore a queue's metadata ("notes") from a backup: SQS attributes, tags and muted causes.

        A queue that already has metadata is left unchanged. Returns the queue's metadata.

        Args:
            notes: The metadata from the backup.

        Raises:
            NotFound: The queue does not exist.
        """
        return self._loop.run(self._wrapped.initialize_notes(queue, notes))

    def delete_queue(self, queue: str) -> None:
        """Delete a queue with its messages. Its dead letters stay in their queue, such as `QUEUE.dead`.

        Raises:
            NotFound: The queue does not exist. A retry after a lost response does not raise this, since the first
                attempt may have succeeded.
        """
        self._loop.run(self._wrapped.delete_queue(queue))

    def purge_queue(self, queue: str, **request: Unpack[RequestOptions]) -> int:
        """Delete all messages of a queue, including leased and delayed ones, and return their number. Its dead letters
        stay in their queue, such as `QUEUE.dead`.

        Raises:
            NotFound: The queue does not exist.
        """
        return self._loop.run(self._wrapped.purge_queue(queue, **request))

    def pause(self, queue: str, *, seconds: float | None = None, group: str | None = None) -> QueueState:
        """Pause a queue: no messages can be leased until `resume`. Returns the queue's settings.

        Args:
            seconds: Resume the queue after this time. The new pause replaces the current one, even if that is
                longer.
            group: Pause only the group with this key, in all partitions.

        Raises:
            NotFound: The queue does not exist.
            Refused: `group` is given, and the queue has no `max_leased_per_group`.
        """
        return self._loop.run(self._wrapped.pause(queue, seconds=seconds, group=group))

    def resume(
        self, queue: str, *, group: str | None = None, skip_failed: bool = False, failed_message: str | None = None
    ) -> QueueState:
        """Resume a paused queue, so that messages can be leased again.

        Returns the queue's settings.

        Args:
            group: Resume only the group with this key. Without it, paused groups stay paused.
            skip_failed: Let a `group` that has stopped at a failure continue without its failed messages. Their dead
                letters stay. The request is not repeated after a lost response, since the next message may have failed.
            failed_message: With `skip_failed`, skip only the message with this id. The request is refused unless the
                group is stopped at it. A pause of the group stays.

        Raises:
            NotFound: The queue does not exist.
        """
        return self._loop.run(
            self._wrapped.resume(queue, group=group, skip_failed=skip_failed, failed_message=failed_message)
        )

    def redrive(
        self,
        queue: str,
        *,
        to: str | None = None,
        filter: Filter | None = None,
        messages_per_second: int | None = None,
        max_redrives: int | None = None,
        limit: int | None = None,
        **request: Unpack[RequestOptions],
    ) -> Redrive:
        """Start moving dead letters back to their source queues. The cluster continues in the background: see
        `redrive_state`.

        Args:
            to: Move all messages to this queue instead.
            filter: Move only messages whose attributes match, as in a subscription.
            messages_per_second: Maximum rate of the redrive.
            max_redrives: Skip messages that were already redriven this many times.
            limit: Maximum number of messages to move.
        """
        return self._loop.run(
            self._wrapped.redrive(
                queue,
                to=to,
                filter=filter,
                messages_per_second=messages_per_second,
                max_redrives=max_redrives,
                limit=limit,
                **request,
            )
        )

    def move_messages(
        self, queue: str, *, to: str, partial: bool = False, **request: Unpack[RequestOptions]
    ) -> MoveStep:
        """Move the next messages of a quarantined queue, or of one without leased messages, to the queue `to`. Call
        it until `done` is true: no message is moved twice. With `partial`, the stored signals that the target refuses
        are left out, instead of raising Refused.
        """
        return self._loop.run(self._wrapped.move_messages(queue, to=to, partial=partial, **request))

    def redrive_state(self, queue: str) -> Redrive:
        """Return the state of the queue's last redrive.

        Raises:
            NotFound: There was no redrive.
        """
        return self._loop.run(self._wrapped.redrive_state(queue))

    def cancel_redrive(self, queue: str) -> Redrive:
        """Cancel the queue's running redrive.

        Messages that were already moved are not moved back.

        Raises:
            NotFound: There was no redrive.
        """
        return self._loop.run(self._wrapped.cancel_redrive(queue))

    def stats(self, queue: str | None = None, *, consistency: Consistency = "linearizable") -> Stats:
        """Return the statistics of one queue, or of all queues together: `ready`, `leased`, `delayed`, `bytes`,
        `oldest_ready_seconds`, `totals` and `rates`.

        Raises:
            NotFound: The queue does not exist.
        """
        return self._loop.run(self._wrapped.stats(queue, consistency=consistency))

    def history(self, queue: str | None = None, *, range_seconds: float | None = None) -> dict[str, Any]:
        """Return time series for the last hour of one queue, or of all queues together, as one node recorded them.
        `ready`, `leased`, `delayed`, `enqueued`, `acked`, `failed` and `dead_lettered` have one value per minute.

        Args:
            range_seconds: A different time range, up to a day. The response then also has `step_seconds`, the
                interval between values, and `marks`: leader changes, node restarts, pauses of the queue, and new
                application versions of workers.

        Raises:
            NotFound: The queue does not exist.
        """
        return self._loop.run(self._wrapped.history(queue, range_seconds=range_seconds))

    def reasons(self, queue: str, *, origin: str | None = None, consistency: Consistency = "linearizable") -> Reasons:
        """Count the failure reasons of 10,000 messages: the newest of a dead-letter queue, or the oldest of another.

        Args:
            origin: Count only the dead letters that came from this queue.

        Raises:
            NotFound: The queue does not exist.
        """
        return self._loop.run(self._wrapped.reasons(queue, origin=origin, consistency=consistency))

    def origins(self, queue: str, *, consistency: Consistency = "linearizable") -> Origins:
        """Count the dead letters in a dead-letter queue by the queue that they came from.

        Raises:
            NotFound: The queue does not exist.
        """
        return self._loop.run(self._wrapped.origins(queue, consistency=consistency))

    def consumers(self, queue: str) -> list[QueueConsumer]:
        """Return the workers that hold messages of the queue, or sent it a lease request in the last ten minutes.

        Raises:
            NotFound: The queue does not exist.
        """
        return self._loop.run(self._wrapped.consumers(queue))

    def list_jobs(
        self,
        status: JobStatus = "running",
        *,
        queue: str | None = None,
        handler: str | None = None,
        timed_out: bool = False,
        limit: int = 100,
        cursor: str | None = None,
    ) -> JobPage:
        """Return a page of the jobs in one state, from all queues that the token may read.

        A page has only the first jobs of each queue, and may be empty although there are more. Continue with its
        `cursor`, and with each cursor in its `rest`.

        Args:
            status: `running`, `ready`, `retrying`, `waiting`, `scheduled`, `dead` or `finished`.
            queue: Only jobs of this queue, including its dead letters.
            handler: Only jobs with this text in their `kind`, or in the name of their handler or task.
            timed_out: Only jobs whose wait for a signal has timed out.
            limit: Maximum number of jobs on the page.
            cursor: A cursor of an earlier page.

        Raises:
            NotFound: The queue does not exist.
        """
        return self._loop.run(
            self._wrapped.list_jobs(
                status, queue=queue, handler=handler, timed_out=timed_out, limit=limit, cursor=cursor
            )
        )

    def producers(self, queue: str | None = None) -> Producers:
        """Return the programs that enqueued into one queue, or into any queue, in the last hour, with their message
        counts.
        """
        return self._loop.run(self._wrapped.producers(queue))

    def groups(self, queue: str, *, consistency: Consistency = "linearizable") -> list[GroupState]:
        """Return the group keys of a queue with `fair` or `max_leased_per_group`, each with its counts and the
        worker that holds its first message. Groups from which no message can be leased come first.

        Raises:
            NotFound: The queue does not exist.
            Refused: The queue has neither of the two settings.
        """
        return self._loop.run(self._wrapped.groups(queue, consistency=consistency))

    def causes(self, queue: str | None = None) -> list[Cause]:
        """Return the reasons why work is stuck or deserves attention, worst first, for one queue or for all queues
        and nodes. Any node can respond, even without a quorum.

        Raises:
            NotFound: The queue does not exist.

        Example::

            for cause in client.causes():
                print(cause.text, cause.help)
        """
        return self._loop.run(self._wrapped.causes(queue))

    def muted_causes(self, queue: str) -> list[str]:
        """Return the types of causes that are muted for the queue.

        Raises:
            NotFound: The queue does not exist.
        """
        return self._loop.run(self._wrapped.muted_causes(queue))

    def mute_causes(self, queue: str, types: Sequence[str]) -> list[str]:
        """Set the types of causes that are muted for the queue, because those conditions are intended.

        Muted causes are not listed. Returns the muted types.

        Args:
            types: Values of `Cause.type`, such as `["paused"]`.

        Raises:
            NotFound: The queue does not exist.
        """
        return self._loop.run(self._wrapped.mute_causes(queue, evaluated(types)))

    def activity(
        self,
        *,
        queue: str | None = None,
        limit: int = 100,
        since: datetime | None = None,
        until: datetime | None = None,
        nodes: bool = False,
        causes: bool = False,
    ) -> Activity:
        """Return the activity log of all nodes: who recently deleted, purged, paused or changed what.

        Args:
            queue: Only actions on this queue.
            limit: Maximum number of actions.
            since, until: Only actions in this time range.
            nodes: Also list leader changes and node restarts.
            causes: Also list why work was stuck in this time range. `did` is then the type of the cause.
        """
        return self._loop.run(
            self._wrapped.activity(queue=queue, limit=limit, since=since, until=until, nodes=nodes, causes=causes)
        )

    def publish(
        self,
        topic: str,
        messages: Sequence[NewMessage],
        *,
        request_id: RequestId = FRESH,
        request_seconds: float | None = None,
    ) -> Published:
        """Atomically enqueue each of the `messages` into every subscribed queue whose filter matches it.

        Raises:
            NotFound: The topic does not exist.

        Example::

            client.publish("news", [NewMessage(body="hello", attributes={"language": "en"})])
        """
        return self._loop.run(
            self._wrapped.publish(topic, messages, request_id=request_id, request_seconds=request_seconds)
        )

    def topics(self, *, prefix: str = "", consistency: Consistency = "linearizable") -> list[TopicState]:
        """Return all topics whose names begin with `prefix`, sorted by name."""
        return self._loop.run(self._wrapped.topics(prefix=prefix, consistency=consistency))

    def define_topic(self, topic: str, *, partitions: int | None = None) -> TopicState:
        """Create a topic, unless it exists.

        Args:
            partitions: Number of partitions of each queue that a subscription creates from now on. If omitted, the
                number is unchanged.
        """
        return self._loop.run(self._wrapped.define_topic(topic, partitions=partitions))

    def delete_topic(self, topic: str) -> None:
        """Delete a topic with its subscriptions.

        Raises:
            NotFound: The topic does not exist. A retry after a lost response does not raise this, since the first
                attempt may have succeeded.
        """
        self._loop.run(self._wrapped.delete_topic(topic))

    def subscriptions(self, topic: str, *, consistency: Consistency = "linearizable") -> list[SubscriptionState]:
        """Return the subscriptions of a topic, sorted by queue.

        Raises:
            NotFound: The topic does not exist.
        """
        return self._loop.run(self._wrapped.subscriptions(topic, consistency=consistency))

    def subscribe(self, topic: str, queue: str, filter: Filter | None = None) -> None:
        """Subscribe a queue to a topic, or change its filter. The queue is created if it is missing.

        Args:
            filter: The values that each attribute may have. Without a filter, the queue gets all messages.

        Raises:
            NotFound: The topic does not exist.

        Example::

            client.subscribe("news", "alerts", {"language": ["de", {"prefix": "en"}]})
        """
        self._loop.run(self._wrapped.subscribe(topic, queue, filter))

    def unsubscribe(self, topic: str, queue: str) -> None:
        """Remove a queue's subscription to a topic.

        Raises:
            NotFound: The subscription does not exist. A retry after a lost response does not raise this, since the
                first attempt may have succeeded.
        """
        self._loop.run(self._wrapped.unsubscribe(topic, queue))

    def define_schedule(self, schedule: str, given: Schedule | Mapping[str, Any]) -> ScheduleState:
        """Create or replace a schedule, and return its state. A schedule paused with `pause_schedule` stays paused,
        unless a mapping has `"paused": False`.

        Args:
            given: A `Schedule`, or a mapping with the API's field names.

        Raises:
            NotFound: The schedule names a topic that does not exist.

        Example::

            nightly = Schedule(cron="30 2 * * *", queue="reports", message=NewMessage(body=1))
            client.define_schedule("nightly", nightly)
        """
        return self._loop.run(self._wrapped.define_schedule(schedule, given))

    def schedule(self, schedule: str, *, consistency: Consistency = "linearizable") -> ScheduleState:
        """Return the state of a schedule.

        Raises:
            NotFound: The schedule does not exist.
        """
        return self._loop.run(self._wrapped.schedule(schedule, consistency=consistency))

    def schedule_runs(self, schedule: str) -> ScheduleRuns:
        """Return the jobs of a schedule's last 10 runs, the newest first, with their states and errors.

        Without the archive, these are only the jobs that are still in a queue, including dead letters.

        Raises:
            NotFound: The schedule does not exist.
        """
        return self._loop.run(self._wrapped.schedule_runs(schedule))

    def schedules(self, *, prefix: str = "", consistency: Consistency = "linearizable") -> list[ScheduleState]:
        """Return all schedules whose names begin with `prefix`, sorted by name."""
        return self._loop.run(self._wrapped.schedules(prefix=prefix, consistency=consistency))

    def pause_schedule(self, schedule: str) -> ScheduleState:
        """Pause a schedule until `resume_schedule`, even if a program defines it again.

        Returns its state.

        Raises:
            NotFound: The schedule does not exist.
        """
        return self._loop.run(self._wrapped.pause_schedule(schedule))

    def resume_schedule(self, schedule: str) -> ScheduleState:
        """Resume a paused schedule from now on. Returns its state.

        Raises:
            NotFound: The schedule does not exist.
        """
        return self._loop.run(self._wrapped.resume_schedule(schedule))

    def run_schedule(self, schedule: str, **request: Unpack[RequestOptions]) -> ScheduleRun:
        """Enqueue or publish a schedule's message now.

        This does not affect its regular ticks, and also works while it is paused.

        Raises:
            NotFound: The schedule does not exist.
        """
        return self._loop.run(self._wrapped.run_schedule(schedule, **request))

    def delete_schedule(self, schedule: str) -> None:
        """Delete a schedule. Messages that it has already enqueued are not affected.

        Raises:
            NotFound: The schedule does not exist. A retry after a lost response does not raise this, since the
                first attempt may have succeeded.
        """
        self._loop.run(self._wrapped.delete_schedule(schedule))

    def cluster(self, *, of_leader: bool = False) -> Cluster:
        """Return the members and the leader of the cluster, as one node sees them.

        Args:
            of_leader: Query the leader if there is one. Only the leader knows the log index of each node.
        """
        return self._loop.run(self._wrapped.cluster(of_leader=of_leader))

    def add_node(self, node: str, peer_address: str, *, replaces: str | None = None, standby: bool = False) -> int:
        """Add a node as a learner, and return the log index of the change. Once the node has caught up, it becomes a
        voter, and the node `replaces` is removed. If both have the same name, the node starts again with an empty data
        folder.

        With `standby`, the node stores the whole log, and does not vote unless you promote it. A node that replaces a
        standby is always a standby.

        Args:
            peer_address: The host and port at which the other nodes reach the new node.

        Raises:
            OutcomeUnknown: The response was lost. Check `cluster` before you retry.
        """
        return self._loop.run(self._wrapped.add_node(node, peer_address, replaces=replaces, standby=standby))

    def promote_nodes(self, *nodes: str) -> int:
        """Turn standbys into voters, and return the log index of the change.

        Args:
            *nodes: The names of the standbys. Nodes that already vote are skipped.

        Raises:
            Refused: A standby has not caught up, or the cluster has no leader.
        """
        return self._loop.run(self._wrapped.promote_nodes(*nodes))

    def demote_nodes(self, *nodes: str) -> int:
        """Turn voters into standbys, and return the log index of the change. A leader transfers leadership first.

        Args:
            *nodes: The names of the voters. Nodes that are already standbys are skipped.

        Raises:
            Refused: Too few of the remaining voters respond.
        """
        return self._loop.run(self._wrapped.demote_nodes(*nodes))

    def remove_node(self, node: str) -> int | None:
        """Remove a node, and return the log index of the change.

        A leader transfers leadership first. Returns None if a response was lost and the first attempt may have
        removed the node.

        Raises:
            NotFound: The node is not a member.
        """
        return self._loop.run(self._wrapped.remove_node(node))

    def void_entry(self, index: int, *, without: Sequence[str] = ()) -> int:
        """End the halt at the log entry `index` by skipping it and all commands after it. Read `Halt.risk` first.

        The nodes `without` are removed from the cluster. Returns the index of the first entry that is applied again.
        """
        return self._loop.run(self._wrapped.void_entry(index, without=evaluated(without)))

    def transfer(self, node: str | None = None) -> str:
        """Transfer leadership to `node`, or to the follower with the longest log. Returns the new leader."""
        return self._loop.run(self._wrapped.transfer(node))

    def start_verification(self) -> int:
        """Start a verification of the data of all nodes, and return its log index.

        It has ended when the `verification` of `cluster()` has at least this index.
        """
        return self._loop.run(self._wrapped.start_verification())

    def accept_clocks(self) -> float:
        """Let cluster time follow clocks that have jumped ahead by more than a week. Return how many seconds it moved.

        This cannot be undone. Every delay, retention period and token that ends within the difference ends at once.
        """
        return self._loop.run(self._wrapped.accept_clocks())

    def quarantines(self) -> list[Quarantine]:
        """Return the queues, topics, batches and schedules that a defect of raftq has stopped, the oldest first."""
        return self._loop.run(self._wrapped.quarantines())

    def lift_quarantine(self, name: str, *, kind: str = "queue") -> Quarantine:
        """Lift a quarantine, so that the quarantined object runs again. This needs a cluster token.

        Messages in the `holding_queue` of the result stay there until they are moved.

        Args:
            name: The name of the quarantined object.
            kind: "queue", "topic", "batch", "schedule" or "task".

        Raises:
            NotFound: There is no such quarantine.
        """
        return self._loop.run(self._wrapped.lift_quarantine(name, kind=kind))

    def backup(self, target: str | Path | BinaryIO, *, silent_seconds: float = 600.0) -> BackedUp:
        """Save a backup of everything that one node has applied, from the first of the client's `urls` that can
        make one. A node that has a leader is preferred.

        Args:
            target: A path either gets the complete backup or stays unchanged. After an error, a file object may
                contain a partial backup. If the new backup may not continue the history of the file at the path, that
                file is kept with the suffix `.kept-N`, and a warning is logged.
            silent_seconds: How long the node may send nothing. The whole backup can take any time.

        Raises:
            OSError: The target cannot be written.
        """
        return self._loop.run(self._wrapped.backup(target, silent_seconds=silent_seconds))

    def create_token(
        self, name: str, grants: Sequence[Grant], *, namespace: str = "default", expires_seconds: float | None = None
    ) -> MadeToken:
        """Create a token that allows what any of the grants allows. Only this response contains the token's secret,
        so save it.

        Args:
            name: A name for the token, which the audit log shows.
            grants: The permissions of the token.
            namespace: Namespace of the grants; `*`: all namespaces.
            expires_seconds: Lifetime of the token. By default, the token is valid until it is revoked.

        Raises:
            OutcomeUnknown: The response was lost. Revoke the token if `tokens` lists it, and create another one.

        Example::

            created = client.create_token("shop", [Grant(scope="produce", names="orders.*")])
            print(created.token)
        """
        return self._loop.run(
            self._wrapped.create_token(name, grants, namespace=namespace, expires_seconds=expires_seconds)
        )

    def tokens(self) -> list[Token]:
        """Return all tokens, including expired ones, sorted by id."""
        return self._loop.run(self._wrapped.tokens())

    def token(self, token_id: str) -> Token:
        """Return the metadata of the token with this `token_id`, without its secret.

        Raises:
            NotFound: The token does not exist.
        """
        return self._loop.run(self._wrapped.token(token_id))

    def revoke_token(self, token_id: str) -> None:
        """Revoke the token with this `token_id`. Nodes refuse it from then on, and close its streams.

        Raises:
            NotFound: The token does not exist. A retry after a lost response does not raise this, since the first
                attempt may have succeeded.
        """
        self._loop.run(self._wrapped.revoke_token(token_id))

    def replay_archived(
        self,
        queue: str,
        *,
        since: datetime | timedelta | None = None,
        until: datetime | timedelta | None = None,
        outcomes: Sequence[ArchiveOutcome] = (),
        worker: str | None = None,
        text: str | None = None,
        message_id: str | None = None,
        messages_per_second: float | None = None,
        repeated: Literal["skip", "send"] | None = None,
        again: bool = False,
        partial: bool = False,
        dry_run: bool = False,
        counted: ReplayProgress | None = None,
        as_of: str | None = None,
        on_progress: Callable[[ReplayProgress], object] | None = None,
    ) -> ReplayProgress:
        """Enqueue archived messages again, as new messages. It needs the scopes `admin`, `read` and `produce`.

        A call with the same selection continues an interrupted replay, and does nothing after a finished one.

        Args:
            since, until: When the messages left the queue. Give a time before now as a timedelta: a datetime that
                is computed anew for each call is another selection.
            outcomes: Only messages that left the queue in one of these ways. The default is only "acked".
            worker, text, message_id: Select messages as in `archived`.
            messages_per_second: Maximum rate of the replay.
            repeated: What to do with jobs that a replay, an undo or a restore has already returned, and with dead jobs
                whose dead letter exists or was redriven: "skip" enqueues only the rest, and "send" enqueues all.
            again: Run a finished replay once more. If newer messages match the selection, it takes only these.
                Also start again if the queue was purged or deleted after messages of an unfinished replay had run.
                It implies `repeated="send"`.
            partial: Continue even if the archive has a gap.
            dry_run: Only count the messages, as `left`. Pass the result as `counted` to replay exactly these.
            counted: The result of a dry run.
            as_of: The `as_of` of an earlier dry run. A new replay then excludes messages that left the queue later.
            on_progress: A callback that is called after each step. It must not block.

        Raises:
            Refused: The replay would repeat jobs, and `repeated` is not given. Nothing was enqueued, and the
                exception's `fields` have the `reason` "repeated".
            OutcomeUnknown: An error occurred after some messages were enqueued. Repeat the call to continue.

        Example::

            client.replay_archived("mails", since=timedelta(hours=1))
        """
        return self._loop.run(
            self._wrapped.replay_archived(
                queue,
                since=since,
                until=until,
                outcomes=outcomes,
                worker=worker,
                text=text,
                message_id=message_id,
                messages_per_second=messages_per_second,
                repeated=repeated,
                again=again,
                partial=partial,
                dry_run=dry_run,
                counted=counted,
                as_of=as_of,
                on_progress=on_progress,
            )
        )

    def undelete_queue(
        self,
        queue: str,
        *,
        at: datetime | None = None,
        purge_id: int | None = None,
        with_parts: bool = False,
        to: str | None = None,
        messages_per_second: float | None = None,
        again: bool = False,
        partial: bool = False,
        dry_run: bool = False,
        on_progress: Callable[[UndoProgress], object] | None = None,
    ) -> UndoProgress:
        """Undo the last purge or deletion of a queue. It needs `admin`, `read`, and the rights of each enqueue.

        If the call is interrupted, repeat it to continue.

        Args:
            at, purge_id: Choose another purge, by its minute or second, or by its id from `archived_purges`.
            with_parts: Also enqueue parts of batches, chains that lead to one, and steps whose failure message was
                sent, outside their batches.
            to: Restore into this queue instead. It gets the old settings where it has none.
            partial: Continue even if the archive has a gap, or if the queue cannot get an old setting back.
            messages_per_second, again, dry_run, on_progress: As for `replay_archived`.
        """
        return self._loop.run(
            self._wrapped.undelete_queue(
                queue,
                at=at,
                purge_id=purge_id,
                with_parts=with_parts,
                to=to,
                messages_per_second=messages_per_second,
                again=again,
                partial=partial,
                dry_run=dry_run,
                on_progress=on_progress,
            )
        )

    def begin_restore(
        self,
        queue: str,
        restore_id: str,
        *,
        again: bool = False,
        stage: Literal["begin", "repeat", "end"] | None = None,
        source_cluster: str = "",
        source_folders: Sequence[str] = (),
        created: bool | None = None,
        find: Sequence[Mapping[str, Any]] = (),
    ) -> dict[str, Any]:
        """Begin or continue a restore, as `raftq restore --queue` does. It needs the scopes `admin` and `produce`.

        Returns the response of `POST /v1/queues/{queue}/restores`.

        Args:
            restore_id: The start of the request ids with which the restore calls `enqueue_copies`.
            again: Go on although messages of an earlier run may have run before the queue was purged or deleted.
            stage: `begin` or `repeat` precedes the first copy, and `end` follows the last.
            source_cluster: With `stage`: the id of the backup's cluster.
            source_folders: With `stage`: the uuids of the data folders of that cluster's members.
            created: With `stage`: whether this run has created the queue.
            find: Only look up these copies, by `identity` and `priority`.
        """
        return self._loop.run(
            self._wrapped.begin_restore(
                queue,
                restore_id,
                again=again,
                stage=stage,
                source_cluster=source_cluster,
                source_folders=evaluated(source_folders),
                created=created,
                find=find,
            )
        )

    def enqueue_copies(
        self,
        queue: str,
        messages: Sequence[Mapping[str, Any]],
        *,
        source: str | None = None,
        repair: Literal["restore", "stranded"] | None = None,
        **request: Unpack[RequestOptions],
    ) -> list[dict[str, Any]]:
        """Enqueue messages from a backup, as `raftq restore --queue` does. It needs the scopes `admin` and `produce`.

        Returns the `outcome` and the new `id` of each message.

        Args:
            messages: The stored messages, with the fields of `POST /v1/queues/{queue}/copies`.
            source: The queue that stored them. If a message waits, a later copy of that queue's signals may wake it.
            repair: The kind of restore. It needs `source`.
        """
        return self._loop.run(self._wrapped.enqueue_copies(queue, messages, source=source, repair=repair, **request))

    def archived(
        self,
        queue: str,
        *,
        since: datetime | None = None,
        until: datetime | None = None,
        outcomes: Sequence[ArchiveOutcome] = (),
        worker: str | None = None,
        text: str | None = None,
        message_id: str | None = None,
        order: Literal["newest", "oldest"] = "newest",
        limit: int = 100,
        cursor: str | None = None,
        until_index: int | None = None,
        consistency: Consistency = "linearizable",
    ) -> ArchivePage:
        """Return a page of the messages that have left a queue. It needs the scopes `admin` and `read`.

        A page may be empty although more pages follow: pass `ArchivePage.cursor` until it is None.

        Args:
            since, until: When the messages left the queue.
            outcomes: Only messages that left the queue in one of these ways, such as "acked" or "dead".
            worker: Only messages of this worker.
            text: Only messages with this text in their body, attributes, group key or failure reasons.
            message_id: Only the message with this id.
            order: Whether the newest or the oldest messages come first.
            limit: Maximum number of messages on the page.
            cursor: The `cursor` of the previous page. Omit it for the first page.
            until_index: Exclude messages that left the queue after this log index.
        """
        return self._loop.run(
            self._wrapped.archived(
                queue,
                since=since,
                until=until,
                outcomes=outcomes,
                worker=worker,
                text=text,
                message_id=message_id,
                order=order,
                limit=limit,
                cursor=cursor,
                until_index=until_index,
                consistency=consistency,
            )
        )

    def archived_purges(self, queue: str, *, limit: int = 50) -> ArchivedPurges:
        """Return the latest purges and deletions of a queue, at most `limit`. It needs the scopes `admin` and
        `read`.
        """
        return self._loop.run(self._wrapped.archived_purges(queue, limit=limit))

    def archive_overview(self) -> ArchiveOverview:
        """Return the size of the archive, how far back it is complete, and which queues take most of it."""
        return self._loop.run(self._wrapped.archive_overview())

    def archive_settings(self, queue: str) -> ArchiveSettings:
        """Return what the archive keeps of a queue.

        Raises:
            NotFound: The queue does not exist.
        """
        return self._loop.run(self._wrapped.archive_settings(queue))

    def set_archive_mode(self, queue: str, mode: ArchiveMode) -> ArchiveSettings:
        """Choose what the archive keeps of a queue from now on. `define_queue` never resets it.

        Args:
            mode: "on" keeps everything, "no-bodies" keeps everything except the bodies, and "off" keeps nothing.

        Raises:
            NotFound: The queue does not exist.
        """
        return self._loop.run(self._wrapped.set_archive_mode(queue, mode))

    def forget_archive(self, queue: str) -> ArchiveForgotten:
        """Erase everything that is archived of a queue, on every node. The queue need not exist any more.

        This returns when no new backup can contain a message that has left the queue, which can take minutes with a
        large backlog.
        """
        return self._loop.run(self._wrapped.forget_archive(queue))


class SyncQueue(SyncObject[Queue]):
    """A handle of one queue, which `client.queue(name)` returns. Creating the handle sends no request, and the
    queue need not exist.

    Its operations share the parameters and the exceptions of the client's operations.

    Raises:
        ValueError: The name is invalid.
    """

    @property
    def name(self) -> str:
        return self._wrapped.name

    def enqueue(
        self,
        body: Any,
        *,
        attributes: Mapping[str, Attribute] | None = None,
        group: str | None = None,
        priority: int = 0,
        delay_seconds: float | None = None,
        eta: datetime | None = None,
        dedup_id: str | None = None,
        dedup_until: DedupUntil | None = None,
        replace_key: str | None = None,
        expires_seconds: float | None = None,
        wait_for: str | None = None,
        batch: BatchName | None = None,
        then: Then = (),
    ) -> EnqueuedMessage:
        """Enqueue one message. When this returns, a majority of the nodes has it on disk.

        You can call this concurrently: calls that arrive while a request is in flight share the next request, and
        messages are stored in call order. The current trace context is added to the attributes.

        Args:
            body: Bytes, or any value that JSON can hold.
            attributes: Named strings, numbers and booleans that travel with the body. Filters can match them.
            group: The group key, for queues with `strict_order`, `max_leased_per_group` or `fair`.
            priority: From 0 to 9. Messages with a higher priority are delivered first.
            delay_seconds: How long the message is delayed. The default is the queue's default delay.
            eta: Instead of a delay, the time at which the message becomes ready: a datetime with a time zone. A
                time in the past means at once.
            dedup_id: An idempotency key. The queue drops a later message with the same id as a duplicate.
            dedup_until: `done` or `leased`: until this message reaches that state, further messages with the same
                `dedup_id` are dropped as duplicates. By default, the queue's dedup window applies.
            replace_key: The message replaces the queue's earlier message with the same key.
            expires_seconds: If the message is still ready after this time, it is dead-lettered or discarded.
            wait_for: The name of a signal that ends the delay early. `delay_seconds` or `eta` is the timeout.
            batch: The batch that the message is a part of.
            then: Follow-up messages that the cluster sends when this message has succeeded, or as their `when`
                says.

        Raises:
            TypeError: The body is neither bytes nor a JSON value.
            Busy: The queue stayed full until the timeout.

        Example::

            queue.enqueue({"order": 7}, dedup_id="order-7", delay_seconds=60)
        """
        message = NewMessage(
            body=body,
            attributes=addressed(attributes, recipient_of(attributes)) if attributes is not None else {},
            group=group,
            priority=priority,
            delay_seconds=delay_seconds,
            eta=eta,
            dedup_id=dedup_id,
            dedup_until=dedup_until,
            replace_key=replace_key,
            expires_seconds=expires_seconds,
            wait_for=wait_for,
            batch=batch,
            then=then,
        )
        return self._loop.enqueue(self._wrapped, message)

    def enqueue_many(
        self,
        messages: Sequence[NewMessage],
        *,
        atomic: bool = True,
        request_id: RequestId = FRESH,
        request_seconds: float | None = None,
    ) -> Enqueued:
        """Enqueue all `messages` atomically, in this order. By default, nodes accept up to 1,000 per request.

        Args:
            atomic: If False, any number of messages is sent, in as many requests as they need. If a request fails,
                the earlier ones stay stored, and the error lists their messages in its attribute `enqueued`.
            request_id: Your own idempotency key, which makes it safe to repeat the call after OutcomeUnknown, or
                from another program.
            request_seconds: How long the node remembers the response for that key. The default is the node's
                default.

        Example::

            queue.enqueue_many([NewMessage(body=number) for number in range(100)])
        """
        return self._loop.run(
            self._wrapped.enqueue_many(messages, atomic=atomic, request_id=request_id, request_seconds=request_seconds)
        )

    def consume(
        self,
        *,
        prefetch: int | None = None,
        lease_seconds: float = 30.0,
        groups: Sequence[str] | None = None,
        wait_for_queue: bool = False,
    ) -> SyncConsumer:
        """Iterate over messages as they arrive. Many tasks may share one iterator.

        Args:
            prefetch: Number of messages to lease before a task asks for them. By default, it is as many as the
                tasks start within a tenth of a second, so that short jobs are fast and long jobs stay in the queue
                for other workers. In a loop that takes the next message right after an ack, the ack leases it.
            lease_seconds: How long other consumers wait for a message if this program dies. The work itself may
                take longer.
            groups: Lease only messages with one of these group keys. The queue needs `max_leased_per_group`.
            wait_for_queue: Treat a queue that does not exist as empty, instead of raising NotFound.

        Example::

            for delivery in queue.consume():
                with delivery:
                    print(delivery.body)
        """
        return SyncConsumer(
            self._wrapped.consume(
                prefetch=prefetch, lease_seconds=lease_seconds, groups=evaluated(groups), wait_for_queue=wait_for_queue
            ),
            SingleProcessLoop(self._loop),
        )

    def stats(self, *, consistency: Consistency = "linearizable") -> Stats:
        """Return the queue's statistics: `ready`, `leased`, `delayed`, `bytes`, `oldest_ready_seconds`, `totals`
        and `rates`.

        Raises:
            NotFound: The queue does not exist.
        """
        return self._loop.run(self._wrapped.stats(consistency=consistency))

    def peek(
        self,
        *,
        state: str = "ready",
        limit: int = 100,
        cursor: str | None = None,
        group: str | None = None,
        consistency: Consistency = "linearizable",
    ) -> Page:
        """Return a page of ready, delayed or leased messages without leasing them. For the next page, pass
        `Page.cursor`.

        Args:
            state: "ready", "delayed" or "leased".
            limit: Maximum number of messages on the page.
            cursor: The `cursor` of the previous page. Omit it for the first page.
            group: Only messages with exactly this group key. A page may then be empty although more pages follow:
                continue until the cursor is None.

        Raises:
            NotFound: The queue does not exist.
        """
        return self._loop.run(
            self._wrapped.peek(state=state, limit=limit, cursor=cursor, group=group, consistency=consistency)
        )

    def define(
        self, settings: QueueSettings | None = None, *, if_missing: bool = False, **given: Unpack[QueueChanges]
    ) -> QueueState:
        """Create the queue, or replace all of its settings. Omitted settings get their defaults. Existing messages
        are not affected. At the start of a program, call `define(if_missing=True)` and then `change`, which keeps the
        settings that others have made. Returns all settings.

        Args:
            settings: A `QueueSettings`.
            if_missing: Leave an existing queue unchanged, and return its settings. Logs a warning if they differ from
                the given ones, as they do if an enqueue has created the queue.
            **given: The settings as keyword arguments, instead of `settings`.

        Raises:
            TypeError: Both `settings` and keyword arguments are given.

        Example::

            queue.define(dead_letter_queue="mails.dead", max_failures=5)
        """
        return self._loop.run(self._wrapped.define(settings, if_missing=if_missing, **given))

    def settings(self, *, consistency: Consistency = "linearizable") -> QueueState:
        """Return the settings of the queue.

        Raises:
            NotFound: The queue does not exist.
        """
        return self._loop.run(self._wrapped.settings(consistency=consistency))

    def change(self, **changes: Unpack[QueueChanges]) -> QueueState:
        """Change some settings of the queue, and return all settings.

        Args:
            **changes: Fields of `QueueSettings`. None restores a default.

        Raises:
            NotFound: The queue does not exist.
        """
        return self._loop.run(self._wrapped.change(**changes))

    def delete(self) -> None:
        """Delete the queue with its messages.

        Raises:
            NotFound: The queue does not exist. A retry after a lost response does not raise this, since the first
                attempt may have succeeded.
        """
        self._loop.run(self._wrapped.delete())

    def pause(self, *, seconds: float | None = None, group: str | None = None) -> QueueState:
        """Pause the queue: no messages can be leased until `resume`, or for `seconds`.

        Args:
            group: Pause only the group with this key.

        Raises:
            NotFound: The queue does not exist.
            Refused: `group` is given, and the queue has no `max_leased_per_group`.
        """
        return self._loop.run(self._wrapped.pause(seconds=seconds, group=group))

    def resume(
        self, *, group: str | None = None, skip_failed: bool = False, failed_message: str | None = None
    ) -> QueueState:
        """Resume a paused queue, so that messages can be leased again.

        Args:
            group: Resume only the group with this key. Without it, paused groups stay paused.
            skip_failed: Let a `group` that has stopped at a failure continue without its failed messages. Their dead
                letters stay. The request is not repeated after a lost response, since the next message may have failed.
            failed_message: With `skip_failed`, skip only the message with this id. The request is refused unless the
                group is stopped at it. A pause of the group stays.

        Raises:
            NotFound: The queue does not exist.
        """
        return self._loop.run(self._wrapped.resume(group=group, skip_failed=skip_failed, failed_message=failed_message))

    def purge(self) -> int:
        """Delete all messages, including leased and delayed ones, and return their number.

        Raises:
            NotFound: The queue does not exist.
        """
        return self._loop.run(self._wrapped.purge())

    def redrive(
        self,
        *,
        to: str | None = None,
        filter: Filter | None = None,
        messages_per_second: int | None = None,
        max_redrives: int | None = None,
        limit: int | None = None,
    ) -> Redrive:
        """Start moving dead letters back to their source queues. The cluster continues in the background: see
        `redrive_state`.

        Args:
            to: Move all messages to this queue instead.
            filter: Move only messages whose attributes match, as in a subscription.
            messages_per_second: Maximum rate of the redrive.
            max_redrives: Skip messages that were already redriven this many times.
            limit: Maximum number of messages to move.

        Example::

            client.queue("mails.dead").redrive(messages_per_second=100)
        """
        return self._loop.run(
            self._wrapped.redrive(
                to=to, filter=filter, messages_per_second=messages_per_second, max_redrives=max_redrives, limit=limit
            )
        )

    def redrive_state(self) -> Redrive:
        """Return the state of the last redrive.

        Raises:
            NotFound: There was no redrive.
        """
        return self._loop.run(self._wrapped.redrive_state())

    def cancel_redrive(self) -> Redrive:
        """Cancel the running redrive.

        Messages that were already moved are not moved back.

        Raises:
            NotFound: There was no redrive.
        """
        return self._loop.run(self._wrapped.cancel_redrive())


class SyncBatch(SyncObject[Batch]):
    """A batch: a set of jobs that complete together. `Client.batch` returns this handle.

    `with client.batch(...) as batch:` creates the batch, and closes it at the end of the block. If the block
    raises, the batch stays open: continue it with the same call, or let it fail after its `open_seconds`.
    """

    @property
    def name(self) -> str:
        return self._wrapped.name

    def create(self) -> BatchState:
        """Create the batch, or continue an existing batch that was created with the same arguments.

        Raises:
            Refused: A different batch has this name.
        """
        return self._loop.run(self._wrapped.create())

    def close(self) -> BatchState:
        """Close the batch, so that it completes as soon as all of its parts have completed.

        Until then, more parts can be added.
        """
        return self._loop.run(self._wrapped.close())

    def cancel(self) -> BatchState:
        """Cancel the batch: refuse further parts, remove the waiting parts, and tell the workers of the running parts
        to stop. Only follow-up messages with `when="failed"` or `when="always"` are sent afterwards.

        Return the batch's state. The batch is done as soon as its running parts have ended. A batch that was done
        before stays as it is, and its `is_cancelled` is false. If the call is interrupted, repeat it.

        Raises:
            NotFound: The batch does not exist.
            Refused: The token has neither `cancel` nor `admin` on the batch.
        """
        return self._loop.run(self._wrapped.cancel())

    def wait(self, wait_seconds: float | None = None) -> BatchState:
        """Wait until the batch has completed or `wait_seconds` have passed (None: no limit), and return its state.

        Raises:
            NotFound: The batch does not exist.
        """
        return self._loop.run(self._wrapped.wait(wait_seconds))

    def watch(self, *, poll_seconds: float = 1.0) -> Iterator[BatchState]:
        """Yield the batch's state now, and again whenever it has changed, until the batch is done or has failed.

        The end is seen at once, and other changes within `poll_seconds`.

        Args:
            poll_seconds: How often to poll for changes other than the end. At least 0.05.

        Raises:
            NotFound: The batch does not exist.

        Example::

            for state in client.batch("import-7").watch():
                print(state.acked, "of", state.parts)
        """
        return self._loop.iterate(self._wrapped.watch(poll_seconds=poll_seconds))

    def pending(self) -> PendingParts:
        """Return up to 10 parts that the batch is waiting for, with their queues and workers.

        Raises:
            NotFound: The batch does not exist.
        """
        return self._loop.run(self._wrapped.pending())

    def results(self) -> list[Any]:
        """Return the result of each part, in the order of the parts, with None for a part without a result.

        Raises:
            Refused: The batch is not done yet, was not closed in time, or its `result_seconds` have passed.
        """
        return self._loop.run(self._wrapped.results())

    def __enter__(self) -> SyncBatch:
        self._loop.run(self._wrapped.__aenter__())
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._loop.run(self._wrapped.__aexit__(kind, error, trace))


class SyncConsumer(SyncObject[Consumer]):
    """An iterator over the messages of one queue, as they arrive. The `consume` method of a queue returns it, and
    describes its options.

    Prefetched messages that the tasks are too slow to take are released. The leases of the others are extended
    too. Nothing is prefetched from a queue with a rate limit or `max_leased`, so that no worker uses up the limit
    with messages that it cannot start.

    Unhandled messages are released when the iteration ends: when this object is garbage collected, as after
    `break`, or when it or the client is closed. `with` waits for the release.

    The iteration continues across leader changes and broken connections. If a node refuses a request, the iteration
    ends and raises the error: `NotFound`, `Unauthorized` or `Forbidden`.
    """

    def __iter__(self) -> SyncConsumer:
        return self

    def __next__(self) -> SyncDelivery:
        try:
            return SyncDelivery(self._loop.run(self._wrapped.__anext__(), self._wrapped._take_back), self._loop)
        except StopAsyncIteration:
            raise StopIteration from None

    def next_of_many(self, count: int) -> SyncDelivery:
        """Called by a worker that collects a list. Like `anext`, but a lease request asks for `count` messages."""
        return SyncDelivery(self._loop.run(self._wrapped.next_of_many(count)), self._loop)

    @property
    def max_leased(self) -> int | None:
        """The queue's `max_leased`, as of the last lease response. Only the worker reads this."""
        return self._wrapped.max_leased

    def close(self) -> None:
        """End the iteration and release the prefetched messages.

        Deliveries that tasks already have stay leased until they are settled.
        """
        self._loop.run(self._wrapped.close())

    def __enter__(self) -> SyncConsumer:
        self._loop.run(self._wrapped.__aenter__())
        return self

    def __exit__(self, *_: object) -> None:
        self._loop.run(self._wrapped.__aexit__(*_))


class SyncDelivery(SyncObject[Delivery]):
    """A leased message, with methods to settle it.

    `with delivery:` acks the message at the end of the block. If the block raises, the message is nacked with the
    error as the reason, and the error propagates. If the task is cancelled, the message is released. Nothing is done if
    the block has settled the message itself. `PauseQueue` propagates too, after a release that pauses the queue.

    The lease is extended automatically while this object exists. If the lease is lost anyway, the block is cancelled
    and raises LeaseLost, since another program may have the message. (A thread cannot be cancelled: its block raises
    LeaseLost at the end.)

    If the message is cancelled, the block is cancelled too, and keeps the lease until it has ended. A thread goes on,
    and its message is acked, unless it has seen `lost`, `cancelled` or LeaseLost.
    """

    @property
    def queue(self) -> str:
        return self._wrapped.queue

    @property
    def id(self) -> str:
        return self._wrapped.id

    @property
    def body(self) -> Any:
        return self._wrapped.body

    @property
    def attributes(self) -> dict[str, Attribute]:
        return self._wrapped.attributes

    @property
    def group(self) -> str | None:
        return self._wrapped.group

    @property
    def priority(self) -> int:
        return self._wrapped.priority

    @property
    def deliveries(self) -> int:
        return self._wrapped.deliveries

    @property
    def failures(self) -> int:
        return self._wrapped.failures

    @property
    def enqueued_at_ms(self) -> int:
        return self._wrapped.enqueued_at_ms

    @property
    def expires_at_ms(self) -> int | None:
        return self._wrapped.expires_at_ms

    @property
    def dead_letter(self) -> DeadLetter | None:
        return self._wrapped.dead_letter

    @property
    def nack_reason(self) -> str | None:
        return self._wrapped.nack_reason

    @property
    def progress(self) -> Any:
        return self._wrapped.progress

    @property
    def fence(self) -> int:
        return self._wrapped.fence

    @property
    def batch(self) -> str | None:
        return self._wrapped.batch

    @property
    def needs_result(self) -> bool:
        return self._wrapped.needs_result

    @property
    def signal(self) -> Any:
        return self._wrapped.signal

    @property
    def timed_out(self) -> bool:
        return self._wrapped.timed_out

    @property
    def is_last_attempt(self) -> bool:
        return self._wrapped.is_last_attempt

    @property
    def receipt(self) -> str:
        """Proof of this lease. With it, any client can settle the message."""
        return self._wrapped.receipt

    @property
    def parts(self) -> Parts | None:
        """The outcome counts of the batch, or of the single message, that this message follows.

        None if it is not a follow-up message.
        """
        return self._wrapped.parts

    @property
    def failed(self) -> FailedJob | None:
        """For an error callback: the queue, id and reason of the job that has failed its chain, or has cancelled a
        batch with `dead="cancel"`.

        None for all other messages, and if the job's queue was purged or deleted.
        """
        return self._wrapped.failed

    def results(self) -> list[Any]:
        """Return the result of each part of the batch that this message follows, in the order of the parts.

        Raises:
            ValueError: The message follows no batch.
            Refused: The batch's `result_seconds` have passed.
        """
        return self._loop.run(self._wrapped.results())

    @property
    def lost(self) -> bool:
        """Whether the job should stop: the message was cancelled, or its lease has expired or may have expired, so that
        another program may have the message.
        """
        return self._wrapped.lost

    @property
    def cancelled(self) -> bool:
        """Whether the message is known to be cancelled, so that no other attempt will follow.

        A job that has seen this or `lost` as True is no longer acked, since it may have skipped work.
        """
        return self._wrapped.cancelled

    @property
    def settling(self) -> bool:
        """Whether `ack`, `nack`, `release` or `reject` was called."""
        return self._wrapped.settling

    def ack(self, *, result: Any = None) -> None:
        """Ack the message: its work is done.

        Args:
            result: The job's result, a JSON value of up to 64 KiB. A queue with `result_seconds` stores it.

        Raises:
            LeaseLost: The lease has expired, so another program may have the message. Or the job has learned that the
                message was cancelled.
            Unavailable: No node accepted the request in time.
            OutcomeUnknown: The response was lost.
        """
        self._loop.run(self._wrapped.ack(result=result))

    def nack(
        self, *, delay_seconds: float | None = None, reason: str | None = None, traceback: str | None = None
    ) -> None:
        """Return the message to the queue and count a failure. Raises the same errors as `ack`.

        Args:
            delay_seconds: Time until the message is ready again. The default is the queue's `backoff`.
            reason: Why the work failed. The first 1,024 bytes are stored with the message until its next failure.
                In a worker, the default is the exception that is being handled.
            traceback: Where the work failed. If this nack dead-letters the message, the last 1,024 bytes are stored.
        """
        self._loop.run(self._wrapped.nack(delay_seconds=delay_seconds, reason=reason, traceback=traceback))

    def release(
        self,
        *,
        delay_seconds: float | None = None,
        pause_seconds: PauseLength | None = None,
        pause_group: bool = False,
        reason: str | None = None,
    ) -> None:
        """Return the message to the queue without counting a failure. Raises the same errors as `ack`.

        Args:
            delay_seconds: Time until the message is ready again.
            pause_seconds: Also pause the queue for this time, as `PauseQueue` does.
            pause_group: With `pause_seconds`, pause only the message's group.
            reason: Why the work failed, if it did. No retry is used, but statistics and `raftq why` show the failure.
        """
        self._loop.run(
            self._wrapped.release(
                delay_seconds=delay_seconds, pause_seconds=pause_seconds, pause_group=pause_group, reason=reason
            )
        )

    def reject(self, *, reason: str | None = None, traceback: str | None = None) -> None:
        """Dead-letter the message at once. It goes to the `dead_letter_queue`, or else to `QUEUE.dead`. Raises the
        same errors as `ack`.

        Args:
            reason: Why the message is rejected. The first 1,024 bytes are stored with the dead letter. In a worker,
                the default is the exception that is being handled.
            traceback: Where the work failed. The last 1,024 bytes are stored with the dead letter.
        """
        self._loop.run(self._wrapped.reject(reason=reason, traceback=traceback))

    def extend(self) -> None:
        """Extend the lease now. The client does this periodically, so call it only to confirm the lease before an
        important step. Raises the same errors as `ack`.
        """
        self._loop.run(self._wrapped.extend())

    def report(self, progress: Any) -> None:
        """Report the job's progress, and extend the lease. Raises the same errors as `ack`.

        Args:
            progress: A JSON value, which shares 16 KiB with the job's checkpoints. The client's `job` method shows it,
                and the next attempt gets it as `progress`.

        Raises:
            LeaseLost: The message was cancelled, or the lease has expired.

        Example::

            delivery.report({"rows": 500})
        """
        self._loop.run(self._wrapped.report(progress))

    def heartbeat(self) -> None:
        """Show that the job makes progress, which restarts its `progress_timeout_seconds`.

        The call sends nothing, and waits for nothing. So it needs no `await`, and suits inner loops and any thread.
        """
        self._wrapped.heartbeat()

    def transact(self, operations: Sequence[Operation], *, result: Any = None) -> Transacted:
        """Ack the message and apply further operations in one atomic transaction. Raises the same errors as `ack`.

        Args:
            operations: The operations, such as `Enqueue`, or messages from `handler.message(body)`.
            result: As for `ack`.

        Raises:
            Refused: An operation is not possible. The message then stays unsettled.
            LeaseLost: The message is known to be cancelled, so it must start no more work.

        Example::

            delivery.transact([Enqueue("invoices", [NewMessage(body=1)])])
        """
        return self._loop.run(self._wrapped.transact(operations, result=result))

    def __enter__(self) -> SyncDelivery:
        self._loop.run(self._wrapped.__aenter__())
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._loop.run(self._wrapped.__aexit__(kind, error, trace))


class SyncStream(SyncObject[Stream]):
    """One WebSocket connection to a node.

    Its operations raise Refused, Unavailable or OutcomeUnknown, like the client's.
    """

    def enqueue(
        self, queue: str, message: NewMessage, *, request_id: str | None = None, auto_create: bool = True
    ) -> EnqueuedMessage:
        """Enqueue one message. You can call this concurrently: messages are stored in call order.

        Args:
            message: The message.
            auto_create: Create the queue if it does not exist.
        """
        return self._loop.run(self._wrapped.enqueue(queue, message, request_id=request_id, auto_create=auto_create))

    def lease(
        self,
        queue: str,
        *,
        max: int = 1,
        lease_seconds: float | None = None,
        wait_seconds: float = 0.0,
        groups: Sequence[str] | None = None,
    ) -> list[LeasedMessage]:
        """Lease up to `max` messages. If none is ready, wait up to `wait_seconds` for the first.

        Args:
            lease_seconds: Duration of the leases. The default is the queue's `lease_seconds`.
            groups: Lease only messages with one of these group keys. The queue needs `max_leased_per_group`.
        """
        return self._loop.run(
            self._wrapped.lease(
                queue, max=max, lease_seconds=lease_seconds, wait_seconds=wait_seconds, groups=evaluated(groups)
            )
        )

    def subscribe(self, queue: str, *, credit: int, lease_seconds: float | None = None) -> SyncSubscription:
        """Subscribe to a queue, so that the node pushes messages as they become ready.

        Args:
            credit: Maximum number of pushed messages that are not yet settled.
            lease_seconds: Duration of the leases. The default is the queue's `lease_seconds`.
        """
        return SyncSubscription(
            self._loop.run(self._wrapped.subscribe(queue, credit=credit, lease_seconds=lease_seconds)), self._loop
        )

    def close(self) -> None:
        """Close the connection."""
        self._loop.run(self._wrapped.close())

    def ack(
        self,
        queue: str,
        receipts: Sequence[str],
        *,
        results: Sequence[Any] | None = None,
        **request: Unpack[RequestOptions],
    ) -> list[Settled]:
        """Ack messages: their work is done. Returns one result for each receipt.

        Args:
            receipts: The receipts of the leases.
            results: The job results, one JSON value per receipt. Queues with `result_seconds` store them.
        """
        return self._loop.run(self._wrapped.ack(queue, evaluated(receipts), results=results, **request))

    def nack(
        self,
        queue: str,
        receipts: Sequence[str],
        *,
        delay_seconds: float | None = None,
        reason: str | None = None,
        traceback: str | None = None,
        **request: Unpack[RequestOptions],
    ) -> list[Settled]:
        """Return messages to the queue and count a failure.

        Args:
            receipts: The receipts of the leases.
            delay_seconds: Time until the messages are ready again. The default is the queue's `backoff`.
            reason: Why the work failed. It is stored with each message until its next failure.
            traceback: Where the work failed. It is stored with the messages that this nack dead-letters.
        """
        return self._loop.run(
            self._wrapped.nack(
                queue, evaluated(receipts), delay_seconds=delay_seconds, reason=reason, traceback=traceback, **request
            )
        )

    def release(
        self,
        queue: str,
        receipts: Sequence[str],
        *,
        delay_seconds: float | None = None,
        pause_seconds: PauseLength | None = None,
        pause_group: str | None = None,
        reason: str | None = None,
        **request: Unpack[RequestOptions],
    ) -> list[Settled]:
        """Return messages to the queue without counting a failure. They become ready after `delay_seconds`.

        Args:
            receipts: The receipts of the leases.
            pause_seconds: Also pause the queue for this time, as `PauseQueue` does.
            pause_group: With `pause_seconds`, pause only the group with this key.
            reason: Why the work failed, if it did. No retry is used, but statistics and `raftq why` show the failure.
        """
        return self._loop.run(
            self._wrapped.release(
                queue,
                evaluated(receipts),
                delay_seconds=delay_seconds,
                pause_seconds=pause_seconds,
                pause_group=pause_group,
                reason=reason,
                **request,
            )
        )

    def reject(
        self,
        queue: str,
        receipts: Sequence[str],
        *,
        reason: str | None = None,
        traceback: str | None = None,
        **request: Unpack[RequestOptions],
    ) -> list[Settled]:
        """Dead-letter messages at once. They go to the `dead_letter_queue`, or else to `QUEUE.dead`.

        Args:
            receipts: The receipts of the leases.
            reason: Why the messages are rejected. It is stored with the dead letters.
            traceback: Where the work failed. It is stored with the dead letters too.
        """
        return self._loop.run(
            self._wrapped.reject(queue, evaluated(receipts), reason=reason, traceback=traceback, **request)
        )

    def extend(
        self,
        queue: str,
        receipts: Sequence[str],
        *,
        lease_seconds: float | None = None,
        progress: Any = None,
        **request: Unpack[RequestOptions],
    ) -> list[Settled]:
        """Extend leases, so that they expire `lease_seconds` from now.

        Args:
            receipts: The receipts of the leases.
            progress: A progress report, any JSON value. The `job` method shows it.
        """
        return self._loop.run(
            self._wrapped.extend(queue, evaluated(receipts), lease_seconds=lease_seconds, progress=progress, **request)
        )


class SyncSubscription(SyncObject[Subscription]):
    """Messages of one queue that a node pushes: `for message in subscription`.

    Each message uses one credit until it is settled on the same stream. The iteration stops after `end`. It raises the
    error with which the node ended the subscription, and Unavailable if the stream closes.
    """

    def __iter__(self) -> Iterator[LeasedMessage]:
        return self

    def __next__(self) -> LeasedMessage:
        try:
            return self._loop.run(self._wrapped.__anext__(), self._wrapped._take_back)
        except StopAsyncIteration:
            raise StopIteration from None

    def add_credit(self, credit: int) -> None:
        """Allow the node to push `credit` more unsettled messages."""
        self._loop.run(self._wrapped.add_credit(credit))

    def end(self) -> None:
        """Stop the node from pushing more messages.

        Messages that were already pushed stay leased, and the iteration returns them before it stops.
        """
        self._loop.run(self._wrapped.end())
