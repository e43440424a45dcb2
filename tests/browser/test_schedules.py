"""A schedule can name a task, shows its message, and can be edited."""

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from threading import Event, Thread
from typing import Any

import pytest

from raftq import Worker
from raftq.client.client import AsyncClient
from raftq.node.local.polling import wait_until
from tests.browser.steps import fill, press, see, submit, submit_in_vain
from tests.browser.visit_helpers import Visit

pytestmark = pytest.mark.browser

NEVER = "0 0 29 2 *"


@contextmanager
def running_worker(visit: Visit) -> Iterator[list[str]]:
    """Run a worker with two tasks and a schedule, and return the subjects of the reports that it has written."""
    subjects: list[str] = []
    is_done = Event()

    async def run() -> None:
        async with AsyncClient(**visit.connection) as client:
            worker = Worker(client, task_queue="shop")

            @worker.schedule("shop-declared", cron=NEVER, body={"subject": "stock"})
            @worker.task(name="report")
            async def report(subject: str) -> None:
                subjects.append(subject)

            @worker.task(name="tidy")
            async def tidy() -> None: ...

            running = asyncio.create_task(worker.run(signals=False))
            await asyncio.to_thread(is_done.wait)
            worker.stop()
            await running

    thread = Thread(target=lambda: asyncio.run(run()))
    thread.start()
    try:
        wait_until(lambda: visit.client.schedules() and reported_tasks(visit), 60, "the worker")
        yield subjects
    finally:
        is_done.set()
        thread.join()


def reported_tasks(visit: Visit) -> list[str]:
    exists = "shop" in [queue["name"] for queue in visit.client.queues()]
    return visit.client.read("/v1/queues/shop/handlers", dict[str, Any])["tasks"] if exists else []


def row_of(visit: Visit, name: str) -> Any:
    return visit.page.locator(f'tr[data-key="{name}"]')


def edit(visit: Visit, name: str) -> None:
    row_of(visit, name).get_by_role("button", name="Edit").click()


def test_a_new_schedule_runs_the_task_that_it_names(visit: Visit) -> None:
    page = visit.page
    with running_worker(visit) as subjects:
        visit.open("schedules")
        press(page, "New schedule")
        fill(page, {"Name": "shop-sales", "Cron": NEVER, "Queue": "shop", "Body": '{"subject": "sales"}'})
        page.locator("#tasks option").first.wait_for(state="attached")
        assert [option.get_attribute("value") for option in page.locator("#tasks option").all()] == ["report", "tidy"]

        submit_in_vain(page, "A job without a task fails in shop. Its tasks are report, tidy.")
        fill(page, {"Task": "raport"})
        submit_in_vain(page, "No worker of shop has reported the task raport.")
        fill(page, {"Task": "report", "Attributes": '{"team": "sales"}'})
        submit(page)
        assert visit.client.schedule("shop-sales")["message"]["attributes"] == {"team": "sales", "kind": "report"}

        row_of(visit, "shop-sales").get_by_text('report(subject="sales")').wait_for()
        row_of(visit, "shop-sales").get_by_role("button", name="Run now").click()
        submit(page)
        see(page, "Enqueued ")
        wait_until(lambda: subjects == ["sales"], 60, "the report")

        visit.open("queues/shop")
        press(page, "Enqueue a message")
        fill(page, {"Body": '{"subject": "once"}'})
        submit_in_vain(page, "A job without a task fails in shop.")
        fill(page, {"Task": "report"})
        submit(page)
        wait_until(lambda: subjects == ["sales", "once"], 60, "the second report")


def test_a_schedule_says_who_will_reset_it(visit: Visit) -> None:
    page = visit.page
    message = {"body": 1, "attributes": {"raftq_file": "billing"}}
    with running_worker(visit) as subjects:
        visit.client.define_schedule("shop-file", {"cron": NEVER, "queue": "shop-bills", "message": message})
        visit.open("schedules")
        row_of(visit, "shop-file").get_by_text("from the file billing").wait_for()
        edit(visit, "shop-file")
        see(page, "The next “raftq apply” restores it")
        fill(page, {"Body": "2"})
        submit(page)
        saved = visit.client.schedule("shop-file")["message"]
        assert (saved["body"], saved["attributes"]) == (2, message["attributes"])

        edit(visit, "shop-declared")
        see(page, "The next worker that starts restores it")
        fill(page, {"Queue": "shop-other"})
        submit_in_vain(page, "A worker that declares this schedule for shop will refuse to start.")
        fill(page, {"Queue": "shop", "Body": '{"subject": "edited"}'})
        submit(page)
        visit.client.run_schedule("shop-declared")
        wait_until(lambda: subjects == ["edited"], 60, "the report")


@pytest.mark.parametrize("body", [{"id": 1234567890123456789, "price": 1.0}, b"\xff\x00", "two\r\nlines"], ids=type)
def test_an_edit_keeps_all_that_the_user_has_not_changed(visit: Visit, body: Any) -> None:
    client = visit.client
    options = {"group": "ada", "priority": 3, "delay_seconds": 5, "dedup_until": "done"}
    message = {"body": body, "attributes": {"kind": "mail", "user": 1234567890123456789}, **options}
    times = {"interval_seconds": 86_400.5, "missed": "skip", "repeat": 9, "paused": True}
    before = client.define_schedule("shop", {"queue": "shop", "message": message, **times})

    visit.open("schedules")
    edit(visit, "shop")
    fill(visit.page, {"Priority": "4"})
    submit(visit.page)
    assert client.schedule("shop") == {**before, "message": {**before["message"], "priority": 4}}


def test_an_edit_overwrites_no_newer_change_and_revives_no_schedule(visit: Visit) -> None:
    page = visit.page
    client = visit.client
    client.define_topic("shop-news")
    client.define_schedule("shop", {"cron": NEVER, "topic": "shop-news", "message": {"body": "first"}})
    visit.open("schedules")
    row_of(visit, "shop").get_by_text('"first"').first.wait_for()
    edit(visit, "shop")
    fill(page, {"Interval": "1h"})
    submit_in_vain(page, "Fill in either Cron or Interval.")

    fill(page, {"Cron": ""})
    client.define_schedule("shop", {"cron": NEVER, "topic": "shop-news", "message": {"body": "second"}})
    submit_in_vain(page, "shop has changed meanwhile")
    client.delete_schedule("shop")
    submit_in_vain(page, "no schedule")
    assert client.schedules() == []


def test_another_number_of_ticks_needs_consent_and_an_untouched_group_stays_exact(visit: Visit) -> None:
    message = {"body": 1, "group": "a\nb"}
    visit.client.define_schedule("shop", {"queue": "shop", "cron": NEVER, "repeat": 5, "message": message})
    visit.open("schedules")
    edit(visit, "shop")
    fill(visit.page, {"Ticks until the schedule ends": "6"})
    submit_in_vain(visit.page, "It ticks 6 more times")

    visit.page.locator(".risks").get_by_role("checkbox").check()
    submit(visit.page)
    saved = visit.client.schedule("shop")
    assert (saved["repeat"], saved["message"]["group"]) == (6, "a\nb")
