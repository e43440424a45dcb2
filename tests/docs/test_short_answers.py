"""The guides' answers to common questions hold under failures, races and odd dates."""

import asyncio
import sqlite3
import sys
import threading
from collections import Counter
from contextlib import closing, suppress
from datetime import UTC, date, datetime, timedelta
from http.client import IncompleteRead
from types import SimpleNamespace
from unittest.mock import Mock
from urllib.error import HTTPError, URLError
from zoneinfo import ZoneInfo

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftq import Client, Rejected, current_delivery
from tests.docs.programs import programs_of
from tests.support.waiting import until
from tests.worker.helpers import at_work

HEAD = """\
from datetime import datetime
from raftq import Worker, current_delivery
worker = Worker()
"""


def blocks(page, heading):
    return [each.text for each in programs_of(f"docs/writing-jobs/{page}") if each.heading == heading]


def load(source, **replaced_names):
    names = {"__name__": "tasks"}
    exec(compile(HEAD + source, "<example>", "exec", dont_inherit=True), names)  # noqa: S102 - the manual's code
    names.update(replaced_names)
    return SimpleNamespace(**names)


def work(worker):
    asyncio.run(worker.run(until_empty=True))


@pytest.fixture
def client(raftq_server):
    with Client() as client:
        yield client


@pytest.mark.parametrize(
    ("error", "is_retried"),
    [
        *[(status, True) for status in (408, 429, 500, 503)],
        *[(status, False) for status in (400, 403, 404)],
        (URLError("no such host"), True),
        (IncompleteRead(b"half"), True),
        (ValueError("unknown url type"), False),
    ],
)
def test_only_temporary_errors_are_retried(error, is_retried):
    [source] = blocks("retries.md", "Retry only some exceptions")
    is_temporary = load(source).is_temporary
    if isinstance(error, int):
        with HTTPError("/logo.png", error, "", None, None) as response:
            assert is_temporary(response) is is_retried
    else:
        assert is_temporary(error) is is_retried


@pytest.mark.extended
async def test_new_jobs_run_while_retries_fill_their_own_slots(client):
    calls = Counter()
    is_up = threading.Event()

    def urlopen(url, timeout):
        calls[url] += 1
        if url != "healthy" and calls[url] == 2:
            assert is_up.wait(90)
        if url != "healthy" and calls[url] <= 2:
            raise TimeoutError
        return Mock()

    recipes = programs_of("examples/recipes.md")
    [source] = [each.text for each in recipes if each.heading == "Keep retries from delaying new jobs"]
    tasks = load(source, urlopen=urlopen)
    urls = [f"down-{number}" for number in range(8)]
    async with at_work(tasks.worker):
        await tasks.ping.aenqueue_many(tasks.ping.message(url) for url in urls)
        await until(lambda: list(calls.values()).count(2) == 5)
        await tasks.ping.aenqueue("healthy")
        await until(lambda: calls["healthy"])
        is_up.set()
        await until(lambda: calls.total() == 25)

    assert calls == {"healthy": 1, **dict.fromkeys(urls, 3)}
    totals = await asyncio.to_thread(lambda: [client.stats(queue)["totals"] for queue in ("pings", "pings-again")])
    assert [each["acked"] for each in totals] == [9, 8]


[WAGES] = blocks("schedules.md", "Run a job every second Friday")


def attributes_of_tick(day, zone="America/New_York"):
    tick = datetime(day.year, day.month, day.day, 9, tzinfo=ZoneInfo(zone))
    return {"tick_at_ms": int(tick.timestamp() * 1000)}


@pytest.mark.sweep
@given(first_week=st.integers(-100, 2000), zone=st.sampled_from(["America/New_York", "Pacific/Auckland", "UTC"]))
def test_wages_are_paid_every_14_days_in_any_year_and_zone(first_week, zone):
    paid = []
    delivery = SimpleNamespace(enqueued_at_ms=0)
    source = WAGES.replace("America/New_York", zone)
    tasks = load(source, current_delivery=lambda: delivery, print=lambda _, day: paid.append(day))

    fridays = {week: tasks.PAYDAY + timedelta(weeks=week) for week in range(first_week, first_week + 54)}
    for friday in fridays.values():
        delivery.attributes = attributes_of_tick(friday, zone)
        tasks.pay_wages()
    assert paid == [friday for week, friday in fridays.items() if week % 2 == 0]


@pytest.mark.extended
def test_the_schedule_of_wages_ticks_on_the_weekday_of_the_payday_and_a_late_job_pays(client, capsys):
    tasks = load(WAGES)
    for day in date(2020, 12, 25), date(2021, 1, 1), date(2021, 1, 8):  # 2020 has 53 weeks
        tasks.pay_wages.using(attributes=attributes_of_tick(day)).enqueue()
    work(tasks.worker)
    assert capsys.readouterr().out == "paying the wages of 2021-01-01\n"

    [schedule] = client.schedules()
    tick = datetime.fromtimestamp(schedule["next_at_ms"] / 1000, UTC).astimezone(ZoneInfo(tasks.ZONE))
    assert (tick.weekday(), tick.hour) == (tasks.PAYDAY.weekday(), 9)


@pytest.fixture
def previews(client):
    """The module, whose `pages` lists the job of each rendered page. Jobs wait in their first page for `may_go_on`."""
    [source] = blocks("idempotency.md", "Let a new job stop the running one")
    pages = []
    may_go_on = threading.Event()

    def render_page(*_):
        pages.append(current_delivery())
        assert may_go_on.wait(90)

    module = load(source, print=render_page, pages=pages, may_go_on=may_go_on)
    yield module
    may_go_on.set()


@pytest.mark.extended
async def test_a_new_job_stops_the_running_one_and_starts_after_it(previews):
    async with at_work(previews.worker):
        await asyncio.to_thread(previews.render_again, "report")
        await until(lambda: previews.pages)
        await asyncio.gather(*(asyncio.to_thread(previews.render_again, "report") for _ in range(5)))
        await until(lambda: previews.pages[0].cancelled)
        assert len(previews.pages) == 1

        previews.may_go_on.set()
        await until(lambda: len(previews.pages) >= 101)
    assert list(Counter(delivery.id for delivery in previews.pages).values()) == [1, 100]


@pytest.mark.extended
@pytest.mark.parametrize("step", ["job_by_key", "using"])
def test_a_caller_that_is_overtaken_leaves_one_job(previews, client, monkeypatch, step):
    """Another caller runs from start to end after the lookup, or just before the enqueue."""
    previews.render_again("report")
    original = getattr(previews.render, step)

    def overtaken(**options):
        monkeypatch.setattr(previews.render, step, original)
        result = original(**options)
        previews.render_again("report")
        return result

    monkeypatch.setattr(previews.render, step, overtaken)
    previews.render_again("report")
    assert [job.state for job in client.find("previews")] == ["ready"]


@pytest.mark.extended
async def test_digests_are_sent_while_passcodes_fill_their_slots(client):
    is_digest_sent = threading.Event()
    sent = []

    def send(kind, _):
        if kind == "digest for":
            sent.append(kind)
            is_digest_sent.set()
        else:
            assert is_digest_sent.wait(90)
            sent.append(kind)

    [source] = blocks("groups.md", "Keep low priorities from starving")
    tasks = load(source, print=send)
    await tasks.send_passcode.aenqueue_many(tasks.send_passcode.message("ada") for _ in range(30))
    await tasks.send_digest.aenqueue("bob")
    await tasks.worker.run(signals=False, until_empty=True)
    assert sent == ["digest for", *["passcode for"] * 30]


@pytest.mark.extended
def test_two_groups_share_a_rate_limit_in_turns(client):
    source = blocks("groups.md", "Priority")[0]
    sent = []
    tasks = load(source, print=sent.append)
    client.queue(tasks.send.queue).define(fair=True, rate_limit=1, rate_seconds=0.1)
    for group in ["urgent"] * 4 + ["bulk"] * 2:
        tasks.send.using(group=group).enqueue(group)
    work(tasks.worker)
    assert sent == ["urgent", "bulk", "urgent", "bulk", "urgent", "urgent"]


@pytest.mark.extended
@pytest.mark.parametrize("failing", ["make_thumbnail", "transcribe", "translate"])
def test_the_final_step_runs_once_after_both_branches_despite_repetitions(client, monkeypatch, failing):
    module, program = blocks("workflows.md", "Run two branches, and then a final step")
    printed = []
    tasks = load(module, print=lambda *words: printed.append(words))
    monkeypatch.setitem(sys.modules, "tasks", tasks)
    errors = [Rejected("not yet")]
    succeeded = []

    @tasks.worker.middleware
    async def fail_once(delivery, proceed):
        step = delivery.attributes["kind"].removeprefix("tasks.")
        if step == failing and errors:
            raise errors.pop()
        await proceed()
        succeeded.append(step)

    with pytest.raises(SystemExit):  # between the two branches
        load(program.replace("    translation =", "    raise SystemExit\n    translation ="))
    work(tasks.worker)
    for _ in range(2):
        load(program)
        work(tasks.worker)
    assert printed == []

    [dead] = client.find("raftq.tasks.dead")
    client.redrive_messages("raftq.tasks.dead", [dead.id])
    work(tasks.worker)
    load(program)
    work(tasks.worker)
    assert sorted(succeeded[:-1]) == ["make_thumbnail", "transcribe", "translate"]
    assert printed == [("publishing video", 7)]


BOOKINGS = """
import asyncio
from concurrent.futures import ThreadPoolExecutor

def insert(name):
    Session.execute(text("INSERT INTO bookings VALUES (:name)"), {"name": name})

@worker.task
def undecorated():
    Session.execute(text("SELECT 1"))

@worker.task(name="old.name")
@own_session()
def count(fails: bool = False):
    Session.execute(text("SELECT count(*) FROM bookings"))
    assert not fails

@worker.task(name="other.name")
@own_session()
def book_and_count(name: str):
    insert(name)
    count()
    with suppress(AssertionError):
        count(fails=True)
    assert name != "failed"
    Session.commit()

@worker.task(name="async.name")
async def book_in_thread(name: str):
    if name == "failed":
        asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(1))
    await asyncio.to_thread(book_and_count, name)
"""


@pytest.fixture
def bookings(client, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    [source] = blocks("middleware.md", "Clean up in the job's thread")
    program = load(source.replace("Worker()", "Worker(concurrency=1, retries=0)") + BOOKINGS, suppress=suppress)
    with closing(sqlite3.connect("bookings.db")) as database:
        database.execute("CREATE TABLE bookings (name)")
        program.stored = lambda: [name for (name,) in database.execute("SELECT name FROM bookings")]
        yield program
    program.Session.remove()
    program.Session.bind.dispose()


@pytest.mark.extended
def test_the_next_job_does_not_commit_the_rows_of_a_failed_one(bookings):
    bookings.undecorated.enqueue()
    bookings.book_and_count.enqueue("failed")
    bookings.book.enqueue("good")
    work(bookings.worker)
    assert bookings.stored() == ["good"]


@pytest.mark.extended
def test_a_function_that_an_async_job_runs_in_a_thread_cleans_up_that_threads_session(bookings):
    for name in "failed", "good":
        bookings.book_in_thread.enqueue(name)
    work(bookings.worker)
    assert bookings.stored() == ["good"]


@pytest.mark.extended
def test_a_task_that_a_job_calls_directly_leaves_the_jobs_session_alone(bookings):
    bookings.book_and_count.enqueue("ada")
    work(bookings.worker)
    assert bookings.stored() == ["ada"]


@pytest.mark.extended
def test_a_task_that_a_view_calls_directly_leaves_the_views_session_alone(bookings):
    bookings.insert("ada")
    bookings.count()
    bookings.Session.commit()
    assert bookings.stored() == ["ada"]
