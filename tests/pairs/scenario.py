"""One scenario: it sends messages, lets things happen to them, and handles them, through the public interfaces."""

import asyncio
import json
import os
import re
import sys
import tempfile
import time
import uuid
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import Future
from contextlib import ExitStack, closing, contextmanager
from functools import cached_property
from http.client import HTTPConnection
from pathlib import Path
from typing import Any
from unittest import mock

from click.testing import CliRunner

from raftq import AsyncClient, Client, Grant, NewMessage, NotFound, RaftqError, Worker, outbox
from raftq.cli.backups.restore_queue import open_backup
from raftq.cli.main import run as run_command
from raftq.client.sync import SyncConsumer, SyncDelivery
from raftq.node.local.polling import wait_until
from raftq.outbox.schema import TABLE
from raftq.testing import Recorder
from tests.pairs import celery_tasks, services, sqs_consumer, take_consumer
from tests.pairs.events import EVENT, FAILURE, LATE, MEANWHILE, raise_limit
from tests.pairs.program import ACCESS, NEVER_SECONDS, PAYMENT_NOTES, PROGRAM_VARIABLE, SECRET, Program
from tests.pairs.sending import SEND, json_text
from tests.pairs.services import WAIT_SECONDS, Services
from tests.pairs.tables import GROUP, OPTION, QUEUE


@contextmanager
def opened(shared: Services, rows: dict[str, str]) -> Iterator[Scenario]:
    """Yield a scenario with names of its own, and delete what it has created afterwards."""
    name, access = f"pairs-{uuid.uuid4().hex[:8]}", ACCESS[rows["access"]]
    with ExitStack() as stack:
        root = stack.enter_context(Client(shared.url, token=shared.token, namespace=access.namespace))
        token = shared.token
        if access.token:
            ends = ["", ".fifo", ".dead", ".fifo.dead", "-spare", "-first", "-first.dead", "-after", "-batch*"]
            ends.append("-running")
            patterns = [name + end for end in ends] if access.is_narrow else ["*"]
            token = _create_token(root, name, access.token, patterns)
        folder = stack.enter_context(tempfile.TemporaryDirectory(dir=shared.folder))
        arguments = [shared.url, token, rows, name, folder, SEND[rows["send"]].body_bytes]
        os.environ[PROGRAM_VARIABLE] = json.dumps(arguments)
        scenario = Scenario(shared, root, stack, arguments)
        if rows["handler"] == "Recorder":
            stack.enter_context(Recorder())
        yield scenario


def _create_token(root: Client, name: str, namespace: str, patterns: list[str]) -> str:
    grants = [Grant(scope=scope, names=each) for scope in ("produce", "consume", "admin") for each in patterns]
    return root.create_token(name, grants, namespace=namespace).token


class Scenario(Program):
    """Clients: `producer` and `receiver` are those of the two programs, and `admin` is the receiver without a codec.
    `root` has all rights, and serves the checks.
    """

    #: The connection of the row `waiting poll`.
    poll: HTTPConnection
    #: The state of the row `waiting consumer`.
    consumer: SyncConsumer
    next_delivery: Future[SyncDelivery]

    def __init__(self, shared: Services, root: Client, stack: ExitStack, arguments: list[Any]) -> None:
        super().__init__(*arguments)
        self.services, self.root, self._stack = shared, root, stack
        self.spare_queue, self.began = f"{self.name}-spare", time.time()
        #: The numbers of the messages that were sent, and the settings that the queue must have at the end.
        self.sent: list[int] = []
        self.settings: Any = {}
        #: How many messages had the delay or the expiry that they were sent with, when a worker was about to start.
        self.delayed = self.expiring = 0
        #: The number of a message that was sent as a chain's second step -> the id of the first step.
        self.chains: dict[int, str] = {}
        #: The ids that the rejected messages had in their queue.
        self.rejected_ids: list[str] = []
        #: Whether a restore has reported that the old messages have lost their dedup ids.
        self._runner = stack.enter_context(asyncio.Runner())
        for client in self.clients:
            stack.callback(lambda client=client: self.await_(client.close()))
        self.producer = stack.enter_context(Client(**self.sender_arguments))
        self.receiver = stack.enter_context(Client(**self.handler_arguments))
        self.admin = stack.enter_context(Client(**self.handler_arguments | {"codec": None}))
        self._observers = {self.access.namespace: root}
        if self.access.sender not in (None, self.access.namespace):
            elsewhere = Client(self.url, token=shared.token, namespace=self.access.sender)
            self._observers[self.access.sender] = stack.enter_context(elsewhere)
        stack.callback(self._delete_everything)

    # The course of a scenario.

    def set_up(self) -> None:
        settings = QUEUE[self.rows["queue"]] | {"dead_letter_queue": self.dead_letter_setting}
        settings.setdefault("dedup_window_seconds", NEVER_SECONDS)
        if self.rows["queue"] == "SQS FIFO":
            attributes = {"FifoQueue": "true", "ContentBasedDeduplication": "true"}
            self.sqs.create_queue(QueueName=self.queue, Attributes=attributes)
            self.settings = self.admin.change_queue(self.queue, {"dead_letter_queue": self.dead})
        else:
            self.settings = self.admin.define_queue(self.queue, settings)
        if self.rows["send"] == "topic":
            self.admin.define_topic(self.name)
            self.admin.subscribe(self.name, self.queue)
            if self.rows["codec"] == "none":
                # This filter matches nothing, but the node must match a large publish before its proposal.
                self.admin.subscribe(self.name, self.dead, {"$body": {"unused": [1]}})
        if self.rows["option"] == "batch part":
            self.batch = self.receiver.batch(
                f"{self.name}-batch", then=self.after.message(SECRET), result_seconds=7 * 86_400
            )
            self.batch.create()

    def play(self) -> None:
        self.send(list(range(LATE)))
        failure, event = FAILURE[self.rows["failure"]], EVENT[self.rows["event"]]
        meanwhile = MEANWHILE[self.rows["meanwhile"]]
        # An unrelated row chooses whether the event meets a default or a raised limit.
        if self.rows["meanwhile"] == "raised limit" and self.rows["group"] == "two":
            raise_limit(self, self.queue, 60)
        has_early_signal = self.rows["option"] == "signal" and self.rows["event"] != "none"
        if has_early_signal:
            self.receiver.signal(self.queue, "early", SECRET)
        for step in failure.first, event.first, meanwhile.first, event.second, meanwhile.second, failure.second:
            step(self, self.dead if self.rows["failure"] == "event hits dead letters" else self.queue)
        if has_early_signal:
            kept = [item.value for item in self.receiver.signals(self.queue, prefix="early")]
            assert kept == [SECRET], "the event has lost a stored signal"
        if self.rows["option"] == "batch part":
            self.batch.close()
        self.work()

    # Sending.

    def options(self, number: int) -> dict[str, Any]:
        name = {"external_id": f"row {number}"} if self.rows["kinds"] == "named task" else {}
        return OPTION[self.rows["option"]](self, number) | GROUP[self.rows["group"]](number) | name

    def message(self, number: int) -> Any:
        return self.job.message(self.body(number), **self.options(number))

    def by_name(self, number: int) -> tuple[Any, dict[str, Any]]:
        """Return the body and the options for a sender that names only the queue, as in another language."""
        body, options = self.body(number), self.options(number)
        if not self.is_task:
            return body, options
        name = {"raftq_id": options.pop("external_id")} if "external_id" in options else {}
        notes = PAYMENT_NOTES if self.is_untyped else {}
        return {"body": json.loads(json_text(body)), **notes}, options | {
            "attributes": {"kind": "job", **name, **options.get("attributes", {})}
        }

    def new_message(self, number: int) -> NewMessage:
        body, options = self.by_name(number)
        return NewMessage(body=json_text(body) if "encoding" in options else body, **options)

    def send(self, numbers: list[int]) -> None:
        SEND[self.rows["send"]].send(self, numbers)
        self.sent += numbers

    def relay(self, url: str, count_rows: Callable[[], int]) -> None:
        """Run the relay of the sender, and then the relay of the handler, which must send the rows that are left."""

        def sends_all(arguments: dict[str, Any]) -> bool:
            worker = Worker(client := AsyncClient(**arguments))
            worker.handler(self.first_queue)(lambda: None)
            outbox.relay(worker, url)
            try:
                self.run_worker(worker)
            finally:
                self.await_(client.close())
            return not count_rows()

        if not Recorder.running and not sends_all(self.sender_arguments):
            wait_until(lambda: sends_all(self.handler_arguments), services.WAIT_SECONDS, "the outbox is empty")

    # Handling.

    def work(self, mode: str = "succeed", before_start: Callable[[], None] = lambda: None) -> None:
        """Run the handlers until their queues are empty. mode: see `set_mode`."""
        self.set_mode(mode)
        if Recorder.running:
            if self.rows["queue"] == "paused":
                self.admin.resume(self.queue)
            Recorder.running.work(self.worker, follow_failures=True, seconds=NEVER_SECONDS / 2)
            waiting = len(self.sent) - len(self.calls("job"))
            self._send_signals()
            Recorder.running.work(self.worker, follow_failures=True)
            self.delayed += waiting
            return
        exists = self.exists(self.queue)
        is_paused = exists and self.rows["queue"] == "paused" and self.root.queue_settings(self.queue)["paused"]
        if exists:
            self._inspect_times()
        if is_paused:
            self.admin.resume(self.queue)
        before_start()
        if self.rows["send"].startswith("Django task"):
            self.run_task_worker(self.queue)
        elif self.rows["send"] == "Celery task":
            celery_tasks.drain(self)
        elif self.rows["handler"] == "SQS consumer" and mode != "reject":
            sqs_consumer.drain(self)
            self.run_worker(self.worker, self.after_queue)
        elif self.rows["handler"] == "plain take" and mode == "succeed":
            take_consumer.drain(self)
            self.run_worker(self.worker, self.after_queue)
        else:
            self.run_worker(self.worker)
        if is_paused:
            self.admin.pause(self.queue)

    def run_worker(self, worker: Worker, *queues: str) -> None:
        if Recorder.running:
            Recorder.running.work(worker)
            return
        loop = self._runner.get_loop()
        timer = loop.call_later(WAIT_SECONDS, worker.stop)
        processes = self.rows["handler"] == "process" and self.depth(self.queue) > 0  # they are slow to start

        async def run() -> None:
            async with self.state.around_run():
                await worker.run(until_empty=True, signals=False, queues=queues, processes=processes)

        self.await_(run())
        timer.cancel()
        assert loop.time() < timer.when(), "the worker cannot empty its queues"

    def run_task_worker(self, queue: str) -> None:
        from raftq.django.task_worker import TaskWorker
        from tests.pairs import django_project

        worker = django_project.task_worker(self) if queue == self.queue else TaskWorker()
        self.run_worker(worker, queue)

    def _send_signals(self) -> None:
        if self.rows["option"] != "signal":
            return

        for name in "s0", "s1":
            if self.rows["send"] == "Django outbox":
                self._signal_in_transactions(name)
            else:
                self.receiver.signal(self.queue, name, [name, SECRET])

    def _signal_in_transactions(self, name: str) -> None:
        from django.db import transaction

        if not Recorder.running:  # which records a signal at once
            with transaction.atomic():
                self.job.signal(name, "rolled back")
                transaction.set_rollback(True)
        with transaction.atomic():
            self.job.signal(name, [name, SECRET])

    def _inspect_times(self) -> None:
        """Count the messages that still have their delay or expiry. End the delays, instead of waiting for them."""

        def is_as_sent(time_ms: int | None) -> bool:
            return time_ms is not None and self.began - 60 < time_ms / 1000 - NEVER_SECONDS < time.time() + 60

        if self.rows["option"] in ("delay", "eta", "signal"):
            partitions = self.root.queue_settings(self.queue)["partitions"]
            for queue in [f"{self.queue}.{index}" for index in range(partitions or 0)] or [self.queue]:
                delayed = self.root.peek(queue, state="delayed").messages
                ids = [message.id for message in delayed if is_as_sent(message.due_ms)]
                self.delayed += len(ids)
                if ids and self.rows["option"] != "signal":
                    self.root.make_ready(queue, ids)
        if self.rows["option"] == "signal":
            self._send_signals()
            for name in "s0", "s1":  # later messages must wait too
                self.root.delete_signal(self.queue, name)
        if self.rows["option"] == "expiry" and self.depth(self.queue):
            self.back_up(file := self.folder / "inspected")  # no response has the expiry of a message
            with open_backup(file) as view:
                stored = view.copy(f"{self.access.namespace}/{self.queue}", time.time_ns() // 1_000_000)
                self.expiring += sum(is_as_sent(message.expires_ms) for message in stored.messages)
            file.unlink()

    # Tools for the rows.

    def await_(self, awaitable: Awaitable[Any]) -> Any:
        async def result() -> Any:
            return await awaitable

        return self._runner.run(result())

    def command(self, *words: str) -> Any:
        """Run a `raftq` command in this process, and return its JSON."""
        access = {"RAFTQ_URL": self.url, "RAFTQ_TOKEN": self.token, "RAFTQ_NAMESPACE": self.access.handler or ""}
        with mock.patch.dict(os.environ, access), CliRunner().isolation() as (out, error, _):
            code = run_command([*words, "--json"])
            sys.stdout.flush()
            assert not code, f"raftq {words[0]} exits with {code}: {error.getvalue().decode()}"
            return json.loads(out.getvalue())

    def back_up(self, file: Path) -> None:
        def is_done() -> bool:
            try:
                self.root.backup(file)
            except RaftqError as error:
                if "already making a backup" not in str(error):  # for another scenario
                    raise
                return False
            return True

        wait_until(is_done, services.WAIT_SECONDS, "the node makes a backup")

    @property
    def has_fixed_settings(self) -> bool:
        """Whether the queue has a setting that only a new or an empty queue can get."""
        return bool(self.settings["partitions"] or self.settings["max_leased_per_group"])

    def exists(self, queue: str) -> bool:
        try:
            self.root.queue_settings(queue)
        except NotFound:
            return False
        return True

    def depth(self, queue: str, client: Client | None = None) -> int:
        try:
            stats = (client or self.root).stats(queue)
        except NotFound:
            return 0
        return stats["ready"] + stats["delayed"] + stats["leased"]

    def count(self, queue: str, change: Callable[[], int]) -> None:
        """Check that `change` reports how many messages it has added to the queue."""
        before, reported = self.depth(queue), change()
        added = self.depth(queue) - before
        assert reported == added, f"{reported} messages were reported, but the queue changed by {added}"

    def contents(self) -> dict[str, int]:
        """Return the queues of both namespaces with their numbers of messages, and the schedules and batches."""
        if Recorder.running:
            return {"recorded": len(Recorder.running.messages)}
        found = {}
        for namespace, client in self._observers.items():
            for queue in client.queues(prefix=self.name):
                found[f"queue {namespace}/{queue['name']}"] = self.depth(queue["name"], client)
            for kind, listed in ("schedule", client.schedules), ("batch", client.batches):
                found |= {f"{kind} {namespace}/{each['name']}": 0 for each in listed(prefix=self.name)}
        return found

    def aws_client(self, service: str) -> Any:
        token = self.token
        if self.access.handler and not self.access.token:  # an AWS client gets its namespace from its token
            token = _create_token(self.root, self.name, self.access.handler, ["*"])
        with Client(self.url, token=token) as client:
            keys = client.read("/v1/token/aws", dict[str, str])
        return self._stack.enter_context(closing(services.aws_client(service, self.url, keys)))

    @cached_property
    def sqs(self) -> Any:
        return self.aws_client("sqs")

    @cached_property
    def sqs_url(self) -> str:
        return self.sqs.get_queue_url(QueueName=self.queue)["QueueUrl"]

    @cached_property
    def django_url(self) -> str:
        """Make the Django project the sender's, and return the URL of its database."""
        url = services.django_database(self.services)
        from django.db import connection

        from tests.pairs import django_project

        with connection.cursor() as cursor:  # a failed scenario may have left rows
            cursor.execute(f"DELETE FROM {TABLE}")  # noqa: S608 - the name is a constant
            cursor.execute("DELETE FROM raftq_outboxtask")
        self._stack.enter_context(django_project.use(self, self.access.sender))
        return url

    def _delete_everything(self) -> None:
        """Keep the shared node small, because several scenarios back it up."""
        for client in self._observers.values():
            for schedule in client.schedules(prefix=self.name):
                client.delete_schedule(schedule["name"])
            for topic in client.topics(prefix=self.name):
                client.delete_topic(topic["name"])
            for queue in {re.sub(r"\.\d$", "", each["name"]) for each in client.queues(prefix=self.name)}:
                client.delete_queue(queue)  # with its partitions
