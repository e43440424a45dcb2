"""Handlers in processes: `Worker(processes=...)`. Each process imports the program from a file."""

# ruff: noqa: F811 - imported fixtures

import asyncio
import logging
import os
import signal
import sys
from contextlib import nullcontext
from pathlib import Path

import pytest

from raftq.client.client import AsyncClient
from raftq.client.consuming.delivery import Delivery
from raftq.worker.calls import shared_timer
from raftq.worker.jobs import supervisor
from raftq.worker.worker import Worker
from tests.client.fake_nodes import Node
from tests.support.waiting import until
from tests.worker.helpers import QUEUE, at_work, enqueued
from tests.worker.processes.pool_helpers import Load, load, reasons  # noqa: F401 - fixtures

pytestmark = pytest.mark.slow


async def test_a_transaction_in_a_process_uses_the_codec_of_each_handler(client: AsyncClient, load: Load) -> None:
    program = load("""
class Reversed:
    def __init__(self):
        self.encode = self.decode = lambda data: data[::-1]  # cannot be pickled

@Worker(codec=Reversed()).handler("secrets")
def keep(body: str) -> None: ...

@worker.handler("jobs", process=True)
def work(body: str, delivery: SyncDelivery) -> None:
    delivery.transact([keep.message(body), others.message(body)])
""")
    await enqueued(client, "abc")
    await program.worker.run(signals=False, until_empty=True)
    stored = [message.body for queue in ("secrets", "others") for message in (await client.peek(queue)).messages]
    assert stored == [b'raftq-codec:"cba"', "abc"]


async def test_a_checkpoint_survives_the_crash_of_its_process(
    node: Node, client: AsyncClient, load: Load, tmp_path: Path
) -> None:
    program = load("""
import asyncio
from raftq import acheckpoint, checkpoint

def note(text: str) -> int:
    with open("calls", "a") as file:
        file.write(text + " ")
    return os.getpid()

@worker.handler("jobs", process=True, backoff_seconds=0)
def work(body: str) -> None:
    pids = {checkpoint("first", note, "first"), asyncio.run(acheckpoint("second", note, "second"))}
    if pids == {os.getpid()}:
        os._exit(1)
    note("end")
""")
    await enqueued(client, "abc")
    await program.worker.run(signals=False, until_empty=True)
    assert (tmp_path / "calls").read_text() == "first second end "


async def test_a_test_may_keep_handlers_in_its_own_process(client: AsyncClient, load: Load) -> None:
    program = load("""
done = []

@worker.handler("jobs", process=True)
def work(body: str) -> None:
    done.append(body)
""")
    await enqueued(client, "mocked")
    await program.worker.run(signals=False, until_empty=True, processes=False)
    assert program.done == ["mocked"]


async def test_a_job_that_crashes_its_process_fails_alone_and_the_process_is_replaced(
    client: AsyncClient, load: Load
) -> None:
    program = load("""
@worker.handler("jobs", retries=0, dead_letter_queue="dead")
def work(body: str) -> None:
    match body:
        case "leaves": wait_for("others-run"); os._exit(3)
        case "is killed": os.kill(os.getpid(), 9)
        case "runs": Path("others-run").touch(); wait_for("go")
""")
    program.worker.processes = 2
    await enqueued(client, "leaves", "runs", "is killed", "comes later")
    async with at_work(program.worker):
        await until(lambda: program.worker.counts.ended[QUEUE, "acked"])
        assert program.worker.counts.ended[QUEUE, "rejected"] == 2
        await asyncio.to_thread(Path("go").touch)
        await until(lambda: program.worker.counts.ended[QUEUE, "acked"] == 2)
    assert await reasons(client) == {
        "leaves": "rejected: JobCrashed: the process of the handler ended with exit code 3",
        "is killed": "rejected: JobCrashed: the process of the handler was killed by SIGKILL, perhaps because memory "
        "ran out",
    }


async def test_short_jobs_get_their_own_outcomes_between_jobs_that_need_a_thread(
    client: AsyncClient, load: Load
) -> None:
    program = load("""
@worker.handler("jobs", retries=0, dead_letter_queue="dead")
def work(body: str) -> None:
    match body:
        case "logs": logging.getLogger("app").warning("a record")
        case "raises": raise ValueError("no")
        case "leaves a child":
            if not os.fork():  # the child holds the pipe open
                time.sleep(1000)
            os._exit(3)
        case _: assert body == "short" or len(body) == 250_000
""")
    bodies = [body for other in ("logs", "raises", "x" * 250_000, "leaves a child") for body in ("short", other)]
    await enqueued(client, *bodies, "short")
    await program.worker.run(signals=False, until_empty=True)
    assert program.worker.counts.ended == {(QUEUE, "acked"): 7, (QUEUE, "rejected"): 2}
    assert await reasons(client) == {
        "raises": "rejected: ValueError: no",
        "leaves a child": "rejected: JobCrashed: the process of the handler ended with exit code 3",
    }


async def test_a_job_may_return_what_it_has_enqueued_or_settled(client: AsyncClient, load: Load) -> None:
    program = load("""
@other.handler("later")
async def later(body: str) -> None: ...

@worker.handler("jobs", retries=0, dead_letter_queue="dead")
def work(delivery: Delivery):
    return later.enqueue(delivery.body) if delivery.body == "enqueues" else delivery.ack()
""")
    await enqueued(client, "enqueues", "settles")
    await program.worker.run(signals=False, until_empty=True)
    assert await reasons(client) == {}
    assert [message.body for message in (await client.peek("later")).messages] == ["enqueues"]


async def test_errors_keep_their_name_and_their_lines(
    client: AsyncClient, load: Load, caplog: pytest.LogCaptureFixture
) -> None:
    program = load("""
@worker.handler("jobs", retries=0, dead_letter_queue="dead")
def work(body: str) -> None:
    match body:
        case "odd": raise Odd("not", " picklable")
        case "never": raise Rejected("no such user")
        case "exit": sys.exit(4)
        case "lazy": return (one for one in body)
        case "async": return connect_the_loop()
        case "forgets": connect_the_loop()
""")
    await enqueued(client, "odd", "never", "exit", "lazy", "async", "forgets", 3)
    await program.worker.run(signals=False, until_empty=True)
    found = await reasons(client)
    assert found.pop("forgets").startswith("rejected: RuntimeError: coroutine 'connect_the_loop' was never awaited")
    assert found == {
        "odd": "rejected: Odd: not picklable",
        "never": "rejected: no such user",
        "exit": "rejected: SystemExit: 4",
        "lazy": "rejected: work returned a generator, whose work was not done: iterate over it there",
        "async": "rejected: TypeError: work returned a coroutine: async functions do not run in a process",
        3: "rejected: the body does not fit the handler: Expected `str`, got `int`",
    }
    [odd] = [record for record in caplog.records if "Odd" in record.getMessage()]
    assert 'raise Odd("not", " picklable")' in logging.Formatter().format(odd)


async def test_a_handler_in_a_process_uses_its_delivery_its_hooks_and_the_log(
    node: Node, client: AsyncClient, load: Load, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delitem(sys.modules, "opentelemetry.trace", raising=False)
    program = load("""
@worker.handler("jobs")
def work(body: str, delivery: Delivery) -> None:
    assert pool == [os.getpid()]
    assert delivery.progress == ({"percent": 50} if delivery.failures else None)
    delivery.report({"percent": 50})
    if body == "twice" and not delivery.failures:
        delivery.nack(delay_seconds=0)
        delivery.ack()
    others.enqueue(body)
    logging.getLogger("app").warning("paid %s", body, extra={"order": {"number": 3}})

@worker.handler("blocks")
def block(delivery: SyncDelivery) -> None:
    with delivery:
        assert not delivery.settling
    assert delivery.settling
""")
    trace = {"traceparent": "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01"}
    await client.queue(QUEUE).enqueue("once", attributes=trace)
    await client.queue(QUEUE).enqueue("twice")
    await client.queue("blocks").enqueue(1)
    await program.worker.run(signals=False, until_empty=True)
    assert {other.body: other.attributes for other in (await client.peek("others")).messages} == {
        "once": trace,
        "twice": {},
    }
    [paid] = [record for record in caplog.records if record.getMessage() == "paid once"]
    assert (paid.order, paid.process != os.getpid()) == ({"number": 3}, True)  # type: ignore[attr-defined]
    assert "too late to ack it, it was settled before" in caplog.text
    for process in (paid.process, os.getpid()):
        assert [f"{word} {process}" in caplog.messages for word in ("connected", "disconnected")] == [True, True]
    assert program.worker.counts.ended == {(QUEUE, "acked"): 2, (QUEUE, "settled"): 1, ("blocks", "settled"): 1}


async def test_a_handler_of_the_program_gets_a_record_of_a_process_once(
    client: AsyncClient, load: Load, caplog: pytest.LogCaptureFixture, tmp_path: Path
) -> None:
    program = load("""
shop = logging.getLogger("shop")
shop.handlers = [logging.FileHandler("shop.log")]

@worker.handler("jobs")
def work(body: str) -> None:
    logging.getLogger("shop.orders").warning("paid %s", body)
""")
    await client.queue(QUEUE).enqueue("once")
    await program.worker.run(signals=False, until_empty=True)
    program.shop.handlers.pop().close()
    assert (tmp_path / "shop.log").read_text() == "paid once\n"
    assert caplog.messages.count("paid once") == 1


async def test_a_job_that_takes_too_long_fails_where_it_hangs(
    client: AsyncClient, load: Load, caplog: pytest.LogCaptureFixture
) -> None:
    program = load("""
@worker.handler("jobs", timeout_seconds=0.3, retries=0, dead_letter_queue="dead")
def work(seconds: int, delivery: SyncDelivery) -> None:
    try:
        time.sleep(seconds)
    finally:
        delivery.extend()  # it can still clean up
        logging.warning("cleaned up")
""")
    await enqueued(client, 1000)
    await program.worker.run(signals=False, until_empty=True)
    assert await reasons(client) == {1000: "rejected: TimeoutError: it took longer than timeout_seconds=0.3"}
    assert "cleaned up" in caplog.messages
    assert "time.sleep(seconds)" in caplog.text
    assert len([line for line in caplog.messages if line.startswith("connected")]) == 2, "the worker and one process"


async def test_a_job_that_ignores_its_end_is_killed(
    client: AsyncClient, load: Load, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(supervisor, "CLEAN_UP_SECONDS", 0.1)
    program = load("""
@worker.handler("jobs", timeout_seconds=0.3, retries=0, dead_letter_queue="dead")
def work(body: int) -> None:
    while True:
        with suppress(TimeoutError):
            time.sleep(1000)
""")
    await enqueued(client, 1)
    await program.worker.run(signals=False, until_empty=True)
    assert await reasons(client) == {1: "rejected: TimeoutError: it took longer than timeout_seconds=0.3"}


async def test_a_cancelled_job_is_one_warning_and_no_crash(
    node: Node, client: AsyncClient, load: Load, caplog: pytest.LogCaptureFixture
) -> None:
    program = load("""
@worker.handler("jobs")
def work(delivery: SyncDelivery) -> None:
    Path("begun").touch()
    wait_for("cancelled")
    delivery.extend()
    time.sleep(1000)
""")
    job = await client.queue(QUEUE).enqueue(1)
    async with at_work(program.worker):
        await until(Path("begun").exists)
        await client.cancel_message(QUEUE, job.id)
        await asyncio.to_thread(Path("cancelled").touch)
        await until(lambda: program.worker.counts.ended[QUEUE, "lost"])
    warnings = [record.getMessage() for record in caplog.records if record.levelno >= logging.WARNING]
    assert [text for text in warnings if "connected" not in text] == [f"message {job.id} of jobs: it was cancelled"]


@pytest.mark.parametrize("short_wait_seconds", [0.0, 1000.0], ids=["a thread waits", "the event loop waits"])
async def test_after_a_second_stop_a_job_ends_with_all_that_it_has_started(
    client: AsyncClient, load: Load, monkeypatch: pytest.MonkeyPatch, short_wait_seconds: float
) -> None:
    monkeypatch.setattr(shared_timer, "SHORT_WAIT_SECONDS", short_wait_seconds)
    program = load("""
@worker.handler("jobs")
def work(body: int) -> None:
    os.mkfifo("held")
    subprocess.run("touch begun; read -r _ < held", shell=True)
""")
    await enqueued(client, 1)
    async with at_work(program.worker):
        await until(Path("begun").exists)
        program.worker.stop()
        program.worker.stop()
    with pytest.raises(OSError, match="No such device"):  # nothing reads from it
        os.open("held", os.O_WRONLY | os.O_NONBLOCK)
    stats = await client.stats(QUEUE)
    assert (stats["ready"], stats["totals"]["released"], stats["totals"]["nacked"]) == (1, 1, 0)


async def test_processes_end_with_a_worker_that_is_killed(client: AsyncClient, load: Load) -> None:
    load("""
@worker.handler("jobs")
def work(body: int) -> None:
    print("begun", flush=True)
    sum(range(1 << 60))  # lets no other thread run

if __name__ == "__main__":
    import asyncio
    asyncio.run(worker.run())
""")
    await enqueued(client, 1)
    worker = await asyncio.create_subprocess_exec(sys.executable, "raftq_program.py", stdout=asyncio.subprocess.PIPE)
    assert worker.stdout is not None
    assert await worker.stdout.readline() == b"begun\n"
    worker.send_signal(signal.SIGKILL)
    async with asyncio.timeout(90):
        assert await worker.stdout.read() == b""  # the end comes when all have closed it
        assert await worker.wait() == -signal.SIGKILL


async def test_what_a_handler_returns_in_a_process_is_its_result(
    node: Node, client: AsyncClient, load: Load, caplog: pytest.LogCaptureFixture
) -> None:
    program = load("""
from dataclasses import dataclass

@dataclass
class Size:
    width: int

class Leaving:
    def __reduce__(self):
        sys.exit(3)

@worker.handler("jobs", result_seconds=60)
def measure(text: str) -> Size:
    return {"": sys.stdout, "exits": Leaving()}.get(text) or Size(len(text))
""")
    kept, lost, also_lost = [await client.queue(QUEUE).enqueue(text) for text in ("four", "", "exits")]
    await program.worker.run(signals=False, until_empty=True)
    assert await asyncio.to_thread(program.measure.result, kept.id) == program.Size(4)
    for job in (lost, also_lost):
        assert f"message {job.id} of jobs, delivery 1 is done, but its result cannot be kept: " in caplog.text
    assert "cannot contain UnpicklableValue" in caplog.text


async def test_processes_without_a_handler_for_them_are_logged(
    client: AsyncClient, caplog: pytest.LogCaptureFixture
) -> None:
    worker = Worker(client, processes=2)

    @worker.handler(QUEUE)
    async def work(_: Delivery) -> None: ...

    await client.define_queue(QUEUE)
    await worker.run(signals=False, until_empty=True)
    assert caplog.messages == ["processes=2 has no effect: async jobs run in the event loop"]


async def test_a_worker_that_another_process_cannot_find_is_refused(client: AsyncClient) -> None:
    worker = Worker(client, processes=1)
    worker.handler(QUEUE)(lambda _: None)
    with pytest.raises(ValueError, match="only if the worker is a global variable of a module"):
        await worker.run(signals=False)


async def test_a_handler_that_another_process_does_not_have_is_refused(load: Load) -> None:
    program = load("")
    program.worker.handler("late")(lambda _: None)
    with pytest.raises(ValueError, match="finds no handler for late: register handlers at the top level of a module"):
        await program.worker.run(signals=False)


async def test_an_error_of_a_hook_in_a_process_ends_the_worker(load: Load) -> None:
    program = load("""
import multiprocessing

@worker.handler("jobs")
def work(body: int) -> None: ...

@worker.on_start
def fail() -> None:
    if multiprocessing.parent_process():
        raise LookupError("no database")
""")
    with pytest.raises(LookupError, match="no database"):
        await program.worker.run(signals=False)


async def test_a_program_that_starts_its_worker_when_it_is_imported_is_refused(load: Load) -> None:
    """Each process would start another worker."""
    load("""
import asyncio

@worker.handler("jobs")
def work(body: int) -> None: ...

if "asked" in sys.argv:
    asyncio.run(worker.run())
""")
    pipe = asyncio.subprocess.PIPE
    worker = await asyncio.create_subprocess_exec(sys.executable, "raftq_program.py", "asked", stderr=pipe)
    _, said = await worker.communicate()
    assert worker.returncode == 1
    assert b'write `if __name__ == "__main__":` above `asyncio.run(worker.run())`' in said


def test_an_async_function_in_a_process_is_refused() -> None:
    with pytest.raises(TypeError, match="work is async, so it cannot run in a process: write `def`"):

        @Worker().handler(QUEUE, process=True)
        async def work(_: Delivery) -> None: ...


async def test_parts_return_results_which_the_handler_of_what_follows_reads(
    node: Node, client: AsyncClient, load: Load
) -> None:
    program = load("""
@worker.handler("parts")
def work(number: int) -> int: return number * number

@worker.handler("sums")
def add(body: int, delivery: SyncDelivery) -> None:
    Path("sum").write_text(f"{sum(delivery.results())} {delivery.parts}")
""")
    async with client.batch("import", then=program.add.message(0)) as batch:
        for number in range(4):
            await client.queue("parts").enqueue(number, batch=batch)
    await program.worker.run(until_empty=True)
    assert await asyncio.to_thread(Path("sum").read_text) == "14 Parts(batch='import', acked=4, cancelled=0, lost=0)"


async def test_jobs_in_a_process_share_no_context_variables_and_no_flask_context(
    client: AsyncClient, load: Load
) -> None:
    program = load("""
import flask, structlog

flask.Flask("shop").app_context().push()

@worker.handler("jobs")
def work(user: str) -> None:
    with open("seen", "a") as seen:
        print(list(flask.g), structlog.contextvars.get_contextvars(), file=seen)
    flask.g.user = user
    structlog.contextvars.bind_contextvars(user=user)
""")
    await enqueued(client, "ada", "bob")
    await program.worker.run(signals=False, until_empty=True)
    assert await asyncio.to_thread(Path("seen").read_text) == "[] {}\n" * 2


async def test_programs_that_a_job_starts_are_detached_from_the_terminal(client: AsyncClient, load: Load) -> None:
    program = load("""
@worker.handler("jobs")
def work() -> None:
    has_no_input = os.path.samestat(os.fstat(0), os.stat(os.devnull))
    Path("seen").write_text(f"{os.getsid(0) == os.getpid()} {has_no_input}")
""")
    await enqueued(client, None)
    await program.worker.run(signals=False, until_empty=True)
    assert await asyncio.to_thread(Path("seen").read_text) == "True True"


LIFESPANS = """
import asyncio, sqlite3

def note(text: str) -> None:
    with open(f"events-{os.getpid()}", "a") as file:
        print(text, file=file)

@worker.lifespan
def database():
    connection = sqlite3.connect(":memory:")
    yield connection
    connection.close()
    note("database closed")

@worker.lifespan
async def process_id():
    await worker.client.cluster()
    if Path("broken").exists() and "loop" not in pool:
        raise ConnectionError("no route")
    yield os.getpid()
    await asyncio.sleep(0)
    note("process_id closed")

@worker.handler("jobs")
def work(body: str) -> None:
    note(f"job {database.value.execute('select 1').fetchone()} {process_id.value == os.getpid()}")
"""


@pytest.mark.parametrize("is_broken", [False, True])
async def test_each_process_opens_and_closes_its_own_lifespans(
    load: Load, client: AsyncClient, tmp_path: Path, capfd: pytest.CaptureFixture[str], is_broken: bool
) -> None:
    worker, closed = load(LIFESPANS).worker, ["process_id closed", "database closed"]
    await client.queue("jobs").enqueue("a")
    if is_broken:
        (tmp_path / "broken").touch()
    with pytest.raises(ConnectionError, match="no route") if is_broken else nullcontext():
        await worker.run(signals=False, until_empty=True)
    events = lifespan_events(tmp_path)
    assert events.pop(f"events-{os.getpid()}") == closed
    assert list(events.values()) == [["database closed"] if is_broken else ["job (1,) True", *closed]]
    assert "Traceback" not in capfd.readouterr().err


def lifespan_events(folder: Path) -> dict[str, list[str]]:
    return {file.name: file.read_text().splitlines() for file in folder.glob("events-*")}


FAILING_LIFESPAN = """
import asyncio

@worker.lifespan
async def token():
    async def refresh() -> None:
        await expired.wait()
        raise ConnectionError("no token")

    expired, loop = asyncio.Event(), asyncio.get_running_loop()
    async with asyncio.TaskGroup() as group:
        task = group.create_task(refresh())
        yield lambda: loop.call_soon_threadsafe(expired.set)
        task.cancel()

@worker.handler("jobs", retries=0, dead_letter_queue="dead")
def work(body: str) -> None:
    Path(f"events-{os.getpid()}").write_text(body)
    if body == "first":
        token.value()
        wait_for("never")
"""


async def test_a_process_whose_open_lifespan_fails_fails_its_job_and_is_replaced(
    load: Load, client: AsyncClient, tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    worker = load(FAILING_LIFESPAN).worker
    await enqueued(client, "first", "second")
    await worker.run(signals=False, until_empty=True)
    assert sorted(lifespan_events(tmp_path).values()) == [["first"], ["second"]]
    assert await reasons(client) == {"first": "rejected: JobCrashed: the process of the handler ended with exit code 1"}
    assert "ConnectionError: no token" in capfd.readouterr().err
