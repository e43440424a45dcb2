"""The table `send`: the ways in which a message gets into its queue."""

import asyncio
import multiprocessing
import sqlite3
import warnings
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, closing, contextmanager, nullcontext
from typing import TYPE_CHECKING, Any, NamedTuple
from unittest import mock

import msgspec

from raftq import AsyncClient, Enqueue, OutcomeUnknown, Schedule, outbox
from raftq.client.connection.http.direct_connection import DirectConnection
from raftq.client.connection.http.transport import AiohttpTransport, Exchange, Lost, Response
from raftq.outbox.schema import TABLE
from raftq.testing import Recorder
from raftq.worker.declaring.schedules import DeclaredSchedules
from tests.pairs import celery_tasks, services
from tests.pairs.program import SECRET
from tests.support.direct_enqueues import expecting_direct_enqueue

if TYPE_CHECKING:
    from tests.pairs.scenario import Scenario


class Sender(NamedTuple):
    #: Sends the messages with these numbers, in order.
    send: Callable[[Scenario, list[int]], None]
    #: The sending methods that `send` calls. A row with several methods gives each a part of the messages.
    methods: tuple[str, ...]
    #: The size of the body `largest`.
    body_bytes: int = 2**20 - 64
    #: False if the sender names a queue or a topic, so that it cannot know the handler's codec.
    knows_handler: bool = True


def json_text(body: Any) -> str:
    if hasattr(body, "model_dump_json"):
        return body.model_dump_json(by_alias=True)
    return msgspec.json.encode(body).decode()


def by_handler(scenario: Scenario, numbers: list[int]) -> None:
    for n in numbers[:3]:
        scenario.job.enqueue(scenario.body(n), **scenario.options(n))
    for n in numbers[3:]:
        scenario.await_(scenario.job.aenqueue(scenario.body(n), **scenario.options(n)))


def in_bulk(scenario: Scenario, numbers: list[int]) -> None:
    messages = [scenario.message(n) for n in numbers]
    scenario.job.enqueue_many(messages[:3])
    if messages[3:]:
        scenario.await_(scenario.job.aenqueue_many(messages[3:]))


def in_chunks(scenario: Scenario, numbers: list[int]) -> None:
    def messages() -> Iterator[Any]:
        for n in numbers:
            body = scenario.body(n)
            message = scenario.job.message(body, **scenario.options(n))
            getattr(body, "__dict__", {}).clear()  # as a program does that reuses its object
            yield message

    scenario.job.enqueue_many(messages(), atomic=False)


def _in_forked_child(work: Callable[[], object]) -> None:
    child = multiprocessing.get_context("fork").Process(target=work)
    with warnings.catch_warnings(action="ignore", category=DeprecationWarning):  # of a fork with threads
        child.start()
    child.join(services.WAIT_SECONDS)
    child.kill()
    assert child.exitcode == 0


@contextmanager
def _expect_direct_connection() -> Iterator[None]:
    with mock.patch.object(DirectConnection, "finish", autospec=True, side_effect=DirectConnection.finish) as finish:
        yield
    assert finish.called, "aiohttp has sent a lone enqueue"


def _expect_fast_path(scenario: Scenario, body: Any, options: dict[str, Any]) -> AbstractContextManager[None]:
    """The calling thread sends a small plain message, and the event loop sends any other without aiohttp."""
    if Recorder.running:
        return nullcontext()
    try:
        is_small_and_plain = len(msgspec.msgpack.encode(body)) < 60_000
    except TypeError, OverflowError:
        is_small_and_plain = False
    if is_small_and_plain and "then" not in options and scenario.sender_arguments.get("codec") is None:
        return expecting_direct_enqueue(scenario.producer)
    return _expect_direct_connection()


def by_client(scenario: Scenario, numbers: list[int]) -> None:
    """A forked child sends the third message with the same client, and the parent continues after it."""
    queue = scenario.producer.queue(scenario.queue)
    scenario.producer.enqueue(scenario.queue, [scenario.new_message(n) for n in numbers[:2]])
    messages = [scenario.new_message(n) for n in numbers[2:5]]
    if messages and not Recorder.running:  # a Recorder sees only its own process
        third = messages.pop(0)
        _in_forked_child(lambda: queue.enqueue_many([third]))
    if messages:
        queue.enqueue_many(messages)
    for n in numbers[5:]:
        body, options = scenario.by_name(n)
        options.pop("encoding", None)  # only `NewMessage` has it
        with _expect_fast_path(scenario, body, options):
            queue.enqueue(body, **options)


def by_concurrent_requests(scenario: Scenario, numbers: list[int]) -> None:
    """Send each message in a request of its own, and as many at once as their order allows. The node coalesces them."""
    options = scenario.options(0)
    is_ordered = "group" in options and scenario.settings["max_leased_per_group"]
    width = 2 if is_ordered else 4 if "replace_key" in options else len(numbers)

    async def send() -> None:
        async with AsyncClient(**scenario.sender_arguments) as client:
            for start in range(0, len(numbers), width):
                messages = map(scenario.new_message, numbers[start : start + width])
                await asyncio.gather(*(client.enqueue(scenario.queue, [message]) for message in messages))

    scenario.await_(send())


class _Thaw(AiohttpTransport):
    """Holds the first write back, as a frozen node does."""

    held = None

    async def send(self, exchange: Exchange) -> Response:
        if self.held is None and exchange.method == "POST":
            self.held = exchange
            raise Lost("TimeoutError")
        return await super().send(exchange)


def by_repeated_request(scenario: Scenario, numbers: list[int]) -> None:
    async def send() -> None:
        transport = _Thaw()
        async with AsyncClient(**scenario.sender_arguments, transport=transport) as client:
            try:
                await client.enqueue(scenario.queue, [scenario.new_message(n) for n in numbers])
            except OutcomeUnknown as error:  # a refusal after the lost attempt
                raise error.__cause__ or error from None
            assert (await transport.send(transport.held)).status >= 400

    scenario.await_(send())


def by_stream(scenario: Scenario, numbers: list[int]) -> None:
    with scenario.producer.stream() as stream:
        for n in numbers:
            stream.enqueue(scenario.queue, scenario.new_message(n))


def by_command(scenario: Scenario, numbers: list[int]) -> None:
    for n in numbers:
        body, options = scenario.by_name(n)
        flags = [f"--attribute={name}={value}" for name, value in options.pop("attributes", {}).items()]
        if then := options.pop("then", None):
            flags += ["--then", scenario.after_queue, json_text(SECRET)]
            flags += ["--when", then.when] if then.when else []
        flags += [f"--{name.removesuffix('_seconds').replace('_', '-')}={value}" for name, value in options.items()]
        scenario.command("enqueue", scenario.queue, "--body-json", json_text(body), *flags)


def by_transaction(scenario: Scenario, numbers: list[int]) -> None:
    messages = [scenario.message(n) for n in numbers]
    direct = len(messages) if Recorder.running else 3
    scenario.producer.transact([Enqueue(scenario.queue, messages[:direct])])
    if messages[direct:]:
        inputs = scenario.producer.queue(scenario.first_queue)
        inputs.enqueue(0)
        with inputs.consume() as deliveries:
            next(iter(deliveries)).transact([Enqueue(scenario.queue, messages[direct:])])


def _start_chain(scenario: Scenario, number: int, step: Any) -> None:
    scenario.chains[number] = scenario.first.enqueue(number, then=step).id
    scenario.producer.change_queue(scenario.first_queue, {"result_seconds": 600})


def by_chain(scenario: Scenario, numbers: list[int]) -> None:
    for n in numbers:
        _start_chain(scenario, n, scenario.message(n))
    scenario.run_worker(scenario.sender)


def by_chain_result(scenario: Scenario, numbers: list[int]) -> None:
    for n in numbers:
        _start_chain(scenario, n, scenario.job.with_result(**scenario.options(n)))
    scenario.run_worker(scenario.sender)


def by_batch(scenario: Scenario, numbers: list[int]) -> None:
    for n in numbers:
        with scenario.producer.batch(f"{scenario.name}-batch{n}", then=scenario.message(n)) as batch:
            scenario.first.enqueue(n, batch=batch)
    scenario.run_worker(scenario.sender)


def by_topic(scenario: Scenario, numbers: list[int]) -> None:
    scenario.producer.publish(scenario.name, [scenario.new_message(n) for n in numbers])


def by_schedule(scenario: Scenario, numbers: list[int]) -> None:
    for n in numbers:
        schedule = Schedule(cron="0 0 1 1 *", paused=True, message=scenario.message(n))
        scenario.producer.define_schedule(scenario.name, schedule)
        scenario.producer.run_schedule(scenario.name)


def by_declared_schedule(scenario: Scenario, numbers: list[int]) -> None:
    """Each message comes from a new release of the worker, which has changed the body."""

    async def start(declared: DeclaredSchedules) -> None:
        async with AsyncClient(**scenario.handler_arguments) as client:
            await declared.define(client, [scenario.queue])

    for n in numbers:
        declared = DeclaredSchedules(scenario.worker._client)
        body, job = (
            ({"body": scenario.body(n)}, scenario.job.task) if scenario.is_task else (scenario.body(n), scenario.job)
        )
        declared.decorator(scenario.name, {"cron": "0 0 1 1 *"}, body, None, scenario.options(n).get("group"))(job)
        asyncio.run(start(declared))
        scenario.receiver.run_schedule(scenario.name)


def _aws_fields(scenario: Scenario, number: int, body_field: str) -> dict[str, Any]:
    body, options = scenario.by_name(number)
    fields: dict[str, Any] = {body_field: body if isinstance(body, str) else json_text(body)}
    if attributes := options.get("attributes"):
        fields["MessageAttributes"] = {k: {"DataType": "String", "StringValue": v} for k, v in attributes.items()}
    names = {"group": "MessageGroupId", "delay_seconds": "DelaySeconds", "dedup_id": "MessageDeduplicationId"}
    return fields | {field: options[name] for name, field in names.items() if name in options}


def by_sqs(scenario: Scenario, numbers: list[int]) -> None:
    def repeat_invocation_id(context: dict[str, Any], **_: Any) -> None:
        """As forked processes of some SDKs do."""
        context["retries"] = {"invocation-id": f"{scenario.name} {numbers[0]}"}

    url, events = scenario.sqs_url, scenario.sqs.meta.events
    events.register("before-call.sqs.SendMessage", repeat_invocation_id)
    for n in numbers[:4]:
        scenario.sqs.send_message(QueueUrl=url, **_aws_fields(scenario, n, "MessageBody"))
    events.unregister("before-call.sqs.SendMessage", repeat_invocation_id)
    if entries := [{"Id": str(n), **_aws_fields(scenario, n, "MessageBody")} for n in numbers[4:]]:
        assert not scenario.sqs.send_message_batch(QueueUrl=url, Entries=entries).get("Failed")


def by_sns(scenario: Scenario, numbers: list[int]) -> None:
    sns, topic = scenario.aws_client("sns"), scenario.queue
    fifo = {"FifoTopic": "true", "ContentBasedDeduplication": "true"} if topic.endswith(".fifo") else {}
    arn = sns.create_topic(Name=topic, Attributes=fifo)["TopicArn"]
    if not scenario.sent:
        raw = {"RawMessageDelivery": "true"}
        sns.subscribe(TopicArn=arn, Protocol="sqs", Endpoint=arn.replace(":sns:", ":sqs:"), Attributes=raw)
    for n in numbers[:4]:
        sns.publish(TopicArn=arn, **_aws_fields(scenario, n, "Message"))
    if entries := [{"Id": str(n), **_aws_fields(scenario, n, "Message")} for n in numbers[4:]]:
        assert not sns.publish_batch(TopicArn=arn, PublishBatchRequestEntries=entries).get("Failed")


def _store_in_outbox(scenario: Scenario, connection: Any, numbers: list[int]) -> None:
    for n in numbers:
        if scenario.is_task:
            outbox.enqueue(connection, scenario.message(n))
        else:
            outbox.enqueue(connection, scenario.job, scenario.body(n), **scenario.options(n))


def _count_rows(connection: Any, rows: str = TABLE) -> int:
    with closing(connection.cursor()) as cursor:
        cursor.execute(f"SELECT count(*) FROM {rows}")  # noqa: S608 - the name is a constant
        return cursor.fetchone()[0]


def by_sqlite_outbox(scenario: Scenario, numbers: list[int]) -> None:
    file = scenario.folder / "outbox.sqlite3"
    with closing(sqlite3.connect(file, timeout=services.WAIT_SECONDS)) as connection:
        if not scenario.sent:
            connection.executescript(";".join(outbox.statements("sqlite")))
        with connection:
            _store_in_outbox(scenario, connection, numbers)
        scenario.relay(f"sqlite:///{file}", lambda: _count_rows(connection))


def by_postgres_outbox(scenario: Scenario, numbers: list[int]) -> None:
    import psycopg

    url = services.postgres_database(scenario.services)
    with psycopg.connect(url, autocommit=True) as connection:
        if not scenario.sent:  # a failed scenario may have left rows
            connection.execute(f"DELETE FROM {TABLE}")  # noqa: S608 - the name is a constant
        with connection.transaction():
            _store_in_outbox(scenario, connection, numbers)
        scenario.relay(url, lambda: _count_rows(connection))


def _as_project_worker(scenario: Scenario) -> AbstractContextManager[Any]:
    return mock.patch.multiple("raftq.django.project", has_worker=lambda: True, named_worker=lambda: scenario.worker)


def _by_strict_django_calls(scenario: Scenario, numbers: list[int]) -> None:
    """Only the first calls have a transaction, and no later call may overtake their rows."""
    from django.db import connection, transaction

    url = scenario.django_url
    with _as_project_worker(scenario):
        with transaction.atomic():
            by_handler(scenario, numbers[:2])
        by_handler(scenario, numbers[2:])
    scenario.relay(url, lambda: _count_rows(connection))


def by_django_outbox(scenario: Scenario, numbers: list[int]) -> None:
    from django.db import connection, transaction

    if "strict_order" in scenario.declared:
        _by_strict_django_calls(scenario, numbers)
        return

    url = scenario.django_url
    option = scenario.rows["option"]
    at_once = 0 if option == "batch part" else 1  # a refused scenario must send nothing
    has_refused_group = "group" in scenario.options(0) and not scenario.is_task
    needs_explicit_outbox = option == "replace key" or has_refused_group
    explicit = len(numbers) if needs_explicit_outbox else 3
    with transaction.atomic():
        with mock.patch.object(scenario.worker._client, "uses_outbox", False):
            by_handler(scenario, numbers[:at_once])
        _store_in_outbox(scenario, connection, numbers[at_once:explicit])
        with _as_project_worker(scenario):
            by_handler(scenario, numbers[explicit:])
    if not Recorder.running:
        scenario.run_task_worker(scenario.first_queue)  # its relay has the sender's namespace, and no codec
    scenario.relay(url, lambda: _count_rows(connection))


def by_django_task(scenario: Scenario, numbers: list[int]) -> None:
    assert scenario.django_url
    from tests.pairs import django_tasks

    task = django_tasks.async_job if scenario.rows["handler"] == "async" else django_tasks.job
    for n in numbers:
        options = scenario.options(n)
        chosen = task.using(queue_name=scenario.queue, priority=options.get("priority"), run_after=options.get("eta"))
        chosen.enqueue(scenario.body(n))


def by_django_transaction(scenario: Scenario, numbers: list[int]) -> None:
    from django.db import connection, transaction

    url = scenario.django_url
    with transaction.atomic():
        by_django_task(scenario, numbers)
    scenario.relay(url, lambda: _count_rows(connection, "raftq_outboxtask WHERE coalesce(message_id, '') = ''"))


SEND = {
    "enqueue": Sender(by_handler, ("HandlerFunction.enqueue", "HandlerFunction.aenqueue")),
    "bulk": Sender(in_bulk, ("HandlerFunction.enqueue_many", "HandlerFunction.aenqueue_many")),
    "chunks": Sender(in_chunks, ("HandlerFunction.enqueue_many",)),
    "client": Sender(by_client, ("AsyncClient.enqueue", "Queue.enqueue", "Queue.enqueue_many"), knows_handler=False),
    "concurrent requests": Sender(by_concurrent_requests, ("AsyncClient.enqueue",), knows_handler=False),
    "late attempt": Sender(by_repeated_request, ("AsyncClient.enqueue",), knows_handler=False),
    "stream": Sender(by_stream, ("Stream.enqueue",), knows_handler=False),
    "command": Sender(by_command, ("raftq enqueue",), knows_handler=False),
    "transaction": Sender(by_transaction, ("AsyncClient.transact", "Delivery.transact")),
    "chain step": Sender(by_chain, ("HandlerFunction.message",), 7000),
    "chain result": Sender(by_chain_result, ("HandlerFunction.with_result",), 45_000),
    "batch follow-up": Sender(by_batch, ("AsyncClient.batch",), 7000),
    "topic": Sender(by_topic, ("AsyncClient.publish",), knows_handler=False),
    "schedule": Sender(by_schedule, ("AsyncClient.define_schedule",), 45_000),
    "declared schedule": Sender(by_declared_schedule, ("AsyncClient.define_schedule",), 45_000),
    "SQS": Sender(by_sqs, ("SQS send_message", "SQS send_message_batch"), 2**20, knows_handler=False),
    "SNS": Sender(by_sns, ("SNS publish", "SNS publish_batch"), 2**18, knows_handler=False),
    "SQLite outbox": Sender(by_sqlite_outbox, ("outbox.enqueue",)),
    "PostgreSQL outbox": Sender(by_postgres_outbox, ("outbox.enqueue",)),
    "Django outbox": Sender(by_django_outbox, ("outbox.enqueue",)),
    "Celery task": Sender(celery_tasks.send, (), 2**20 - 4000),
    "Django task": Sender(by_django_task, ("RaftqBackend.enqueue",), 2**20 - 1000),
    "Django task in a transaction": Sender(by_django_transaction, ("RaftqBackend.enqueue",), 2**20 - 1000),
}
