"""`raftq worker`: its errors at the start, and how it ends."""

import asyncio
import logging
import os
import signal
import socket
import subprocess
import sys
import textwrap
from pathlib import Path

import msgspec
import pytest

from raftq.cli.workers.loading import load_worker
from raftq.cli.workers.log_setup import setup_logging
from raftq.client.client import AsyncClient
from raftq.node.exit_codes import Exit, Fatal
from raftq.node.local.cluster_file import ClusterFile, LocalClusterState, LocalNode
from tests.cli.conftest import Raftq
from tests.client.fake_nodes import Node, client_of

pytestmark = pytest.mark.slow

PROGRAM = """
import asyncio, time
from raftq import Delivery, Worker

worker = Worker()

@worker.handler("jobs", prefetch=4, concurrency=1)
async def work(delivery: Delivery) -> None:
    print("begun", delivery.body, flush=True)
    while True:
        with open("go") as file:
            if file.read():
                return
        await asyncio.sleep(0.01)

@worker.handler("threads")
def hang(delivery: Delivery) -> None:
    print("begun", delivery.body, flush=True)
    time.sleep(1000)

@worker.handler("executor")
async def convert(delivery: Delivery) -> None:
    await asyncio.to_thread(hang, delivery)

@worker.handler("broken")
async def broken(delivery: Delivery) -> None:
    raise LookupError("no such thing")
"""


@pytest.fixture
def program(raftq: Raftq) -> Path:
    (raftq.folder / "tasks.py").write_text(PROGRAM)
    (raftq.folder / "go").touch()
    return raftq.folder


async def enqueue(client: AsyncClient, queue: str, count: int) -> None:
    for number in range(count):
        await client.queue(queue).enqueue(number)


async def begun(process: asyncio.subprocess.Process) -> None:
    assert process.stdout is not None
    assert await process.stdout.readline() == b"begun 0\n"


async def ended(process: asyncio.subprocess.Process) -> tuple[int | None, str]:
    _, error = await process.communicate()
    return process.returncode, error.decode()


async def test_after_one_signal_running_handlers_finish(raftq: Raftq, program: Path, node: Node) -> None:
    async with client_of(node) as client:
        await enqueue(client, "jobs", 5)
        process = await raftq.start("worker", "tasks:worker")
        await begun(process)
        process.send_signal(signal.SIGTERM)
        while (await client.stats("jobs"))["ready"] < 4:  # until prefetched messages are released
            await asyncio.sleep(0.01)
        (program / "go").write_text("go")
        code, _ = await ended(process)
        stats = await client.stats("jobs")
    assert (code, stats["totals"]["acked"], stats["ready"], stats["leased"]) == (0, 1, 4, 0)


@pytest.mark.parametrize("queue", ["jobs", "threads", "executor"])
async def test_after_two_signals_messages_are_released(raftq: Raftq, program: Path, node: Node, queue: str) -> None:
    async with client_of(node) as client:
        await enqueue(client, queue, 1)
        process = await raftq.start("worker", "tasks:worker", "--concurrency=1")
        await begun(process)
        process.send_signal(signal.SIGTERM)
        process.send_signal(signal.SIGINT)
        code, _ = await ended(process)
        [again] = await client.lease(queue)
    assert (code, again.failures) == (0, 0)


async def test_it_exits_with_its_error_although_a_job_runs_in_an_executor(
    raftq: Raftq, program: Path, node: Node
) -> None:
    (program / "tasks.py").write_text(PROGRAM + "worker.on_stop(lambda: 1 / 0)")
    async with client_of(node) as client:
        await enqueue(client, "executor", 1)
        process = await raftq.start("worker", "tasks:worker", "--grace=0")
        await begun(process)
        process.send_signal(signal.SIGTERM)
        code, log = await ended(process)
    assert (code, "the worker has failed: division by zero" in log) == (Exit.UNEXPECTED, True)


async def test_a_hook_gets_a_thread_although_cancelled_jobs_fill_the_default_executor(raftq: Raftq, node: Node) -> None:
    (raftq.folder / "tasks.py").write_text("""
import asyncio, time
from concurrent.futures import ThreadPoolExecutor
from raftq import Worker

worker = Worker()

@worker.handler("jobs")
async def work(body: int) -> None:
    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(1))
    await asyncio.to_thread(lambda: (print("begun", body, flush=True), time.sleep(1000)))

@worker.on_stop
async def flush() -> None:
    await asyncio.to_thread(print, "flushed")
""")
    async with client_of(node) as client:
        await enqueue(client, "jobs", 1)
        process = await raftq.start("worker", "tasks:worker", "--grace=0")
        await begun(process)
        process.send_signal(signal.SIGTERM)
        assert await process.stdout.readline() == b"flushed\n"
        assert (await ended(process))[0] == 0


UPLOADS = """
import asyncio, atexit, threading, time
from concurrent.futures import ThreadPoolExecutor
from raftq import Worker

worker, stopped = Worker(retries=0, dead_letter_queue="dead"), threading.Event()
executor = ThreadPoolExecutor(1)
atexit.register(print, "atexit")
worker.on_stop(stopped.set)

def upload(number):
    stopped.wait()
    time.sleep(0.4)  # together longer than the wait for cancelled jobs
    print("uploaded", number)

@worker.handler("jobs", timeout_seconds=0.15)
async def work(_body: int) -> None:
    begun = threading.Event()
    call = asyncio.get_running_loop().run_in_executor({executor}, lambda: (begun.set(), {leftover}))
    begun.wait()
    for number in range(3):
        executor.submit(upload, number)
    await call
"""


@pytest.mark.parametrize(
    ("executor", "leftover"),
    [("None", "stopped.wait()"), ("None", "time.sleep(1000)"), ("executor", "stopped.wait(), time.sleep(1)")],
    ids=["has finished", "hangs", "is ahead of the work"],
)
async def test_executor_work_finishes_although_an_earlier_job_has_left_a_call(
    raftq: Raftq, node: Node, executor: str, leftover: str
) -> None:
    (raftq.folder / "tasks.py").write_text(UPLOADS.format(executor=executor, leftover=leftover))
    async with client_of(node) as client:
        await enqueue(client, "jobs", 1)
        done = await raftq.process("worker", "tasks:worker", "--until-empty")
    assert (done.code, done.out) == (0, "uploaded 0\nuploaded 1\nuploaded 2\natexit\n")


@pytest.mark.parametrize(
    "work",
    [
        "await asyncio.wrap_future(ProcessPoolExecutor(1, get_context('fork')).submit(hang, 0))",
        "threading.Thread(target=hang, args=(0,)).start()",
    ],
    ids=["process pool", "thread"],
)
async def test_the_processes_and_threads_of_a_cancelled_job_end_with_the_worker(
    raftq: Raftq, node: Node, work: str
) -> None:
    (raftq.folder / "tasks.py").write_text(f"""
import asyncio, threading, time
from concurrent.futures import ProcessPoolExecutor
from multiprocessing import get_context
from raftq import Worker

worker = Worker()

def hang(body):
    print("begun", body, flush=True)
    time.sleep(100)
    print("finished", flush=True)

@worker.handler("jobs")
async def convert(_body: int) -> None:
    {work}
    await asyncio.Event().wait()
""")
    async with client_of(node) as client:
        await enqueue(client, "jobs", 1)
        process = await raftq.start("worker", "tasks:worker", "--grace=0")
        await begun(process)
        process.send_signal(signal.SIGTERM)
        out, _ = await process.communicate()  # a child process would hold the pipe open
    assert (process.returncode, out) == (0, b"")


async def test_the_process_pool_of_an_abandoned_thread_ends_with_the_worker(raftq: Raftq, node: Node) -> None:
    (raftq.folder / "tasks.py").write_text("""
import multiprocessing, time
from raftq import Worker

worker = Worker()

def hang():
    print("begun 0", flush=True)
    time.sleep(100)
    print("finished", flush=True)

@worker.handler("jobs", timeout_seconds=1, backoff_seconds=900)
def convert(_body: int) -> None:
    with multiprocessing.get_context("fork").Pool(1) as pool:
        pool.apply(hang)
""")
    async with client_of(node) as client:
        await enqueue(client, "jobs", 1)
        process = await raftq.start("worker", "tasks:worker")
        await begun(process)
        process.send_signal(signal.SIGTERM)
        out, _ = await process.communicate()  # a child process would hold the pipe open
    assert (process.returncode, out) == (0, b"")


def test_no_process_of_a_pool_survives_although_the_pool_is_about_to_replace_them() -> None:
    program = """
import multiprocessing.pool, os, threading
from raftq.cli.workers import process_exit

has_checked_its_state = threading.Event()
reap = multiprocessing.pool.Pool._join_exited_workers

def reap_after_the_kill(processes):
    has_checked_its_state.set()
    processes[0].join()
    return reap(processes)

multiprocessing.pool.Pool._join_exited_workers = staticmethod(reap_after_the_kill)
multiprocessing.pool.Pool._wait_for_updates = staticmethod(lambda *_: None)  # it would wait until the replacement dies
process_exit.JOIN_SECONDS = 100
pool = multiprocessing.get_context("fork").Pool(1)
has_checked_its_state.wait()

process_exit._kill(multiprocessing.active_children())
pool._worker_handler.join(30)
[replacement] = pool._pool
replacement.join(30)
has_survived = replacement.is_alive()
replacement.kill()
os._exit(has_survived or pool._worker_handler.is_alive())
"""
    subprocess.run([sys.executable, "-c", program], check=True)


def test_all_thread_pools_share_one_deadline_at_the_exit() -> None:
    program = """
import multiprocessing.pool, os, threading
from raftq.cli.workers import process_exit

pools = [multiprocessing.pool.ThreadPool(1) for _ in range(10)]
waits = []
join = threading.Thread.join
threading.Thread.join = lambda thread, seconds: (waits.append(seconds), join(thread, seconds))

process_exit._kill([])
os._exit(len(waits) != 10 or sum(seconds > 0 for seconds in waits) > 2)
"""
    subprocess.run([sys.executable, "-c", program], check=True)


async def test_it_ends_although_tasks_of_a_handler_ignore_their_cancellation(
    raftq: Raftq, program: Path, node: Node
) -> None:
    deaf = """
from raftq.worker.threads import thread_pool

thread_pool.CLEAN_UP_SECONDS = 0.1

async def ignore():
    while True:
        try:
            await asyncio.sleep(0.01)
        except:
            pass

@worker.handler("deaf")
async def gather(delivery: Delivery) -> None:
    print("begun", delivery.body, flush=True)
    await asyncio.gather(ignore(), ignore())
"""
    (program / "tasks.py").write_text(PROGRAM + deaf)
    async with client_of(node) as client:
        await enqueue(client, "deaf", 1)
        process = await raftq.start("worker", "tasks:worker", "--grace", "0")
        await begun(process)
        process.send_signal(signal.SIGTERM)
        code, said = await ended(process)
        [again] = await client.lease("deaf")
    assert (code, again.failures) == (0, 0)
    assert "abandoned ignore, which keeps running" in said


async def test_without_a_url_it_works_for_the_cluster_of_this_folder(raftq: Raftq, program: Path, node: Node) -> None:
    del raftq.environment["RAFTQ_URL"]
    (program / "data").mkdir()
    local = LocalNode(id="n1", api_url=node.url, peer_address="", pid=None, data="", log="")
    ClusterFile(program / "data").create(LocalClusterState(cluster_id="c", nodes=[local]))
    (program / "go").write_text("go")
    async with client_of(node) as client:
        await enqueue(client, "jobs", 1)
        ended = await raftq.process("worker", "tasks:worker", "--until-empty")
        assert (await client.stats("jobs"))["totals"]["acked"] == 1
    assert (ended.code, ended.out) == (0, "begun 0\n")
    assert f"working on jobs, threads, executor, broken, at {node.url}" in ended.error


async def test_it_serves_only_the_queues_that_are_given(raftq: Raftq, program: Path, node: Node) -> None:
    ended = await raftq.process("worker", "tasks:worker", "--until-empty", "--queue", "broken", "--queue", "jobs")
    assert (ended.code, "working on jobs, broken, at" in ended.error) == (0, True)
    ended = await raftq.process("worker", "tasks:worker", "--queue", "job")
    assert ended.code == Exit.USAGE
    assert "no task or handler for job: the worker serves jobs, threads, executor, broken" in ended.error


async def test_it_works_in_the_namespace_that_is_given(raftq: Raftq, program: Path, node: Node) -> None:
    (program / "go").write_text("go")
    assert (await raftq("enqueue", "jobs", "a", "--namespace", "billing")).code == 0
    ended = await raftq.process("worker", "tasks:worker", "--until-empty", "--namespace", "billing")
    assert (ended.code, ended.out) == (0, "begun a\n")


async def test_a_namespace_that_the_programs_own_client_does_not_have_is_refused(raftq: Raftq, program: Path) -> None:
    own = PROGRAM.replace("Worker()", 'Worker(AsyncClient(namespace="own"))')
    (program / "tasks.py").write_text(own.replace("import Delivery", "import AsyncClient, Delivery"))
    assert (await raftq.process("worker", "tasks:worker", "--until-empty", "--namespace", "own")).code == 0
    ended = await raftq.process("worker", "tasks:worker", "--until-empty", "--namespace", "billing")
    assert ended.code == Exit.USAGE
    assert "set the namespace there" in ended.error


async def test_the_program_in_its_help_works(raftq: Raftq, node: Node) -> None:
    said = (await raftq("worker", "--help")).out
    program = said.partition("Example of a tasks.py:\n")[2].partition("\n\n")[0]
    (raftq.folder / "tasks.py").write_text(textwrap.dedent(program))
    async with client_of(node) as client:
        await client.queue("raftq.tasks").enqueue({"name": "ada"}, attributes={"kind": "tasks.greet"})
    ended = await raftq.process("worker", "tasks:worker", "--until-empty")
    assert (ended.code, ended.out) == (0, "hello, ada\n")
    assert (await raftq("messages", "peek", "raftq.tasks.dead")).error == "no message of raftq.tasks.dead is ready\n"


IN_PROCESSES = """
import os, sys
from raftq import Worker

worker = Worker()

@worker.handler("jobs")
def work(name: str) -> None:
    sys.stdout.write(f"jobs {os.getppid()}\\n")

@worker.handler("loop")
async def work_in_the_loop(name: str) -> None:
    sys.stdout.write(f"loop {os.getppid()}\\n")
"""


async def test_handlers_that_are_not_async_run_in_processes(raftq: Raftq, node: Node) -> None:
    (raftq.folder / "tasks.py").write_text(IN_PROCESSES)
    async with client_of(node) as client:
        await client.queue("jobs").enqueue("a")
        await client.queue("loop").enqueue("b")
    ended = await raftq.process("worker", "tasks:worker", "--until-empty", "--processes=1")
    parents = dict(line.split() for line in ended.out.splitlines())
    assert (ended.code, parents["loop"]) == (0, str(os.getpid()))
    assert parents["jobs"] != parents["loop"]


EXITS = """
import asyncio, sys
from raftq import Worker

worker = Worker()

async def leave() -> None:
    sys.exit(3)

@worker.handler("jobs", lease_seconds=10)
async def work(number: int) -> None:
    await asyncio.gather(leave())
"""


async def test_a_program_that_ends_itself_is_logged_and_its_message_fails(raftq: Raftq, node: Node) -> None:
    (raftq.folder / "tasks.py").write_text(EXITS)
    async with client_of(node) as client:
        await enqueue(client, "jobs", 1)
        ended = await raftq.process("worker", "tasks:worker")
        node.replica.later(11)
        [again] = await client.lease("jobs")
    assert (ended.code, again.failures) == (3, 1)
    assert "a task of the program called sys.exit(3)" in ended.error


async def test_a_handler_that_is_refused_is_named_with_its_line(raftq: Raftq) -> None:
    program = PROGRAM + '\n@worker.handler("mails")\ndef send(to: str, text: str) -> None: ...\n'
    (raftq.folder / "tasks.py").write_text(program)
    ended = await raftq.process("worker", "tasks:worker")
    line = program[: program.index('@worker.handler("mails")')].count("\n") + 1
    assert ended.code == Exit.USAGE
    assert "send(to, text) cannot be a handler: nothing fills 'text'" in ended.error
    assert ended.error.endswith(f"tasks.py:{line})\n")


async def test_a_failure_is_one_line_of_json(raftq: Raftq, program: Path, node: Node) -> None:
    async with client_of(node) as client:
        await client.define_queue("broken", {"max_failures": 1, "dead_letter_queue": "dead"})
        await enqueue(client, "broken", 1)
        process = await raftq.start("worker", "tasks:worker", "--log-format=json", "--grace=0")
        while not (await client.stats("broken"))["totals"]["dead_lettered"]:
            await asyncio.sleep(0.01)
        process.send_signal(signal.SIGTERM)
        code, said = await ended(process)
    lines = [msgspec.json.decode(line) for line in said.splitlines()]
    [failure] = [line for line in lines if line["level"] == "error"]
    assert code == 0
    assert "of broken, delivery 1 failed: LookupError: no such thing (" in failure["event"]
    assert (failure["queue"], failure["delivery"]) == ("broken", 1)
    assert "LookupError" in failure["exception"]


LOGS = """
import logging
from raftq import Worker

worker = Worker()
logging.getLogger("app").warning("before", extra={"queue": None, "size": 3})

@worker.handler("threads")
def in_a_thread(number: int) -> None:
    logging.getLogger("app").info("paid %s", number, extra={"order": {4711}, "level": "gold"})

@worker.handler("loop")
async def in_the_loop(number: int) -> None:
    logging.getLogger("app").info("paid %s", number, extra={"queue": "own"})
"""


async def test_a_line_that_a_handler_logs_has_the_fields_of_its_message(raftq: Raftq, node: Node) -> None:
    (raftq.folder / "tasks.py").write_text(LOGS)
    trace_id = "0af7651916cd43dd8448eb211c80319c"
    async with client_of(node) as client:
        attributes = {"traceparent": f"00-{trace_id}-b7ad6b7169203331-01"}
        in_a_thread = await client.queue("threads").enqueue(1, attributes=attributes)
        in_the_loop = await client.queue("loop").enqueue(2)
    ended = await raftq.process("worker", "tasks:worker", "--until-empty", "--log-format=json")
    lines = [msgspec.json.decode(line) for line in ended.error.splitlines()]
    before, first, second = sorted((one for one in lines if one.pop("logger") == "app"), key=lambda one: one["event"])
    for line in (before, first, second):
        assert line.pop("time").endswith("Z")
    assert before == {"level": "warning", "event": "before", "size": 3}
    assert first == {
        "level": "info",
        "event": "paid 1",
        "order": "{4711}",
        "extra_level": "gold",
        "queue": "threads",
        "message_id": in_a_thread.id,
        "delivery": 1,
        "trace_id": trace_id,
    }
    assert second == {"level": "info", "event": "paid 2", "queue": "own", "message_id": in_the_loop.id, "delivery": 1}


def test_the_text_format_names_the_time_zone(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(logging, "root", logging.RootLogger(logging.WARNING))
    setup_logging("text")
    record = logging.makeLogRecord({"name": "app", "levelname": "INFO", "msg": "paid", "created": 0.25, "msecs": 250.0})
    assert logging.root.handlers[0].format(record) == "1970-01-01 00:00:00.250 UTC INFO app: paid"


@pytest.mark.parametrize(
    ("name", "says"),
    [
        ("tasks:", "'tasks:' is not MODULE or MODULE:NAME"),
        ("json", "json has no raftq.Worker"),
        ("two", "two has several workers: write two:a or two:b"),
        ("in_library", "in_library.py:2)"),
        ("imports_typo", "/typo.py:2)"),
        ("./tasks.py:worker", "./tasks.py is a file, not a module: write tasks:worker"),
        ("nowhere:worker", "cannot import nowhere: ModuleNotFoundError"),
        ("tasks:other", "tasks:other is not a raftq.Worker: tasks has no other"),
        ("wrong:worker", "cannot import wrong: ZeroDivisionError: division by zero ("),
        ("unset:worker", "unset.py:2)"),
    ],
)
def test_a_wrong_name_is_one_line(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str, says: str) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", sys.path[:])
    monkeypatch.setattr(sys, "modules", sys.modules.copy())
    Path("tasks.py").write_text(PROGRAM)
    Path("two.py").write_text("from raftq import Worker\na = alias = Worker()\nb = Worker()")
    Path("in_library.py").write_text("import click\nclick.style('', fg='no colour')")
    Path("imports_typo.py").write_text("import typo")
    Path("typo.py").write_text("\ndef (")
    Path("wrong.py").write_text("1 / 0")
    Path("unset.py").write_text("import os\nos.environ['NO SUCH VARIABLE']")
    with pytest.raises(Fatal) as caught:
        load_worker(name)
    assert caught.value.code == Exit.USAGE
    assert says in str(caught.value)
    assert "\n" not in str(caught.value)
    assert "cli/workers/" not in str(caught.value)


async def test_processes_import_the_module_that_is_named(raftq: Raftq, node: Node) -> None:
    (raftq.folder / "setup.py").write_text("done = []")
    (raftq.folder / "handlers.py").write_text("""
import setup
from raftq import Worker

worker = Worker(processes=1)

@worker.handler("jobs")
def work(body: int) -> None:
    print("set up:", setup.done)
""")
    (raftq.folder / "tasks.py").write_text("""
import setup
setup.done.append("models")
from handlers import worker as named
""")
    async with client_of(node) as client:
        await enqueue(client, "jobs", 1)
    answer = await raftq.process("worker", "tasks:named", "--until-empty")
    assert (answer.code, answer.out) == (Exit.STOPPED, "set up: ['models']\n")


async def test_a_process_that_dies_at_the_start_is_one_line(raftq: Raftq) -> None:
    (raftq.folder / "tasks.py").write_text("""
import multiprocessing, os
from raftq import Worker

worker = Worker(processes=2)

@worker.handler("jobs")
def work(body: int) -> None: ...

@worker.on_start
def connect() -> None:
    if multiprocessing.parent_process():
        os.kill(os.getpid(), 9)
""")
    answer = await raftq.process("worker", "tasks:worker")
    assert answer.code == Exit.UNEXPECTED
    lines = [line for line in answer.error.splitlines() if "no queue is served yet" not in line]  # on a slow machine
    [_, line] = lines  # the first one names the queues
    assert line == (
        "raftq: while it started, the process of the handler was killed by SIGKILL, perhaps because memory ran out"
    )


async def test_a_health_port_that_is_taken(raftq: Raftq, program: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        answer = await raftq.process("worker", "tasks:worker", f"--health-port={taken.getsockname()[1]}")
    assert (answer.code, answer.error.count("\n")) == (Exit.PORT_TAKEN, 1)


async def test_a_token_that_is_missing(raftq: Raftq, program: Path, node: Node) -> None:
    async with client_of(node) as client:
        await enqueue(client, "jobs", 1)
    node.tokens_required = True
    answer = await raftq.process("worker", "tasks:worker")
    assert answer.code == Exit.REFUSED
    assert "token" in answer.error


async def test_flags_win_over_the_application_also_in_a_process(raftq: Raftq, node: Node) -> None:
    (raftq.folder / "shop.py").write_text("""
import logging, os
from raftq import Worker

os.environ["RAFTQ_NAMESPACE"] = "other"
logging.basicConfig(level=logging.ERROR, format="own %(message)s")
the_only_one = Worker()

@the_only_one.handler("jobs", process=True)
def work(body: int) -> None:
    logging.getLogger("shop").debug("in %s", os.environ["RAFTQ_NAMESPACE"])
""")
    async with client_of(node) as client:
        await enqueue(client, "jobs", 1)
    flags = "--namespace=default", "--log-level=DEBUG", "--log-format=json", "--processes=1"
    ended = await raftq.process("worker", "shop", "--until-empty", *flags)
    assert [msgspec.json.decode(line)["event"] for line in ended.error.splitlines()].count("in default") == 1
