"""Lists and panels show a job as a call, and the Jobs page opens a job's panel beside its list."""

import json
from decimal import Decimal
from uuid import UUID

import pytest

from raftq import Client, NewMessage, Worker
from raftq.testing import Recorder
from tests.browser.steps import open_message, open_queue, press, see

pytestmark = pytest.mark.browser

MARKUP = "<img src=x onerror=alert(1)>"
CALLS = """async (bodies) => {
    const { callText } = await import("./dashboard/job_call.js");
    return bodies.map((body) => callText("f", body));
}"""
TASK = '{"user":7,"to":["a\\"b",{"c":null}]}'
DJANGO = '{"task":"f","args":[1,"a"],"kwargs":{"force":true},"more":1}'
CELERY = json.dumps({"headers": {"task": "f", "argsrepr": "(1,)", "kwargsrepr": "{'a': 2}", "id": "x"}, "body": "x"})
NOTED = '{"total":"9.90","raftq-types":{"total":"decimal"},"user":7}'
EXPECTED = {
    NOTED: 'f(total="9.90", user=7)',
    TASK: 'f(user=7, to=["a\\"b", {"c": null}])',
    DJANGO: 'f(1, "a", force=true)',
    CELERY: "f(1, **{'a': 2})",
    '{"headers":{"task":"f","argsrepr":"()","kwargsrepr":"{}"}}': "f()",
    '{"task":"other"}': 'f(task="other")',
    '{"n": 9007199254740993, "a b": 1.0, "c": "\\u00e9\\u202e"}': 'f(n=9007199254740993, "a b"=1.0, c="é\\u202e")',
    "{}": "f()",
    "null": "f()",
    "[1,2]": "f([1, 2])",
    '"raftq-codec:AAAA"': "f(…)",
    "": "f(…)",
}


def welcome(user):
    return NewMessage(body={"user": user}, attributes={"kind": "shop.welcome"})


def test_a_call_has_the_exact_arguments_or_says_that_some_are_missing(page, url):
    page.goto(url)
    assert page.evaluate(CALLS, list(EXPECTED)) == list(EXPECTED.values())

    for body in TASK, DJANGO, CELERY, NOTED:
        calls = page.evaluate(CALLS, [body[:length] for length in range(len(body))])
        assert {call for call in calls if not call.endswith("…)")} <= {EXPECTED[body]}


def test_lists_and_panels_lead_with_the_call_as_text(page, url, client):
    messages = {
        f'shop.welcome(user="{MARKUP}")': welcome(MARKUP),
        EXPECTED[DJANGO]: NewMessage(body=json.loads(DJANGO)),
        EXPECTED[CELERY]: NewMessage(body=json.loads(CELERY), attributes={"task": "f"}),
        "secret(…)": NewMessage(body=b"raftq-codec:x", attributes={"kind": "secret"}),
    }
    client.enqueue("calls", list(messages.values()))
    for view in "jobs?state=ready&queue=calls", "queues/calls":
        page.goto(f"{url}/#/{view}")
        page.reload()
        for call in messages:
            page.get_by_role("row").get_by_text(call, exact=True).click()
            page.locator(".panel").get_by_role("heading", name=call, exact=True).wait_for()
    client.delete_queue("calls")


def test_a_call_with_untyped_values_is_readable_and_an_edit_keeps_their_types(page, url, client):
    @Worker().task(name="bill", queue="bills")
    def bill(order):
        return order

    client.enqueue("bills", [bill.message({"id": UUID(int=7), "total": Decimal("9.90")})])
    open_queue(page, url, "bills")
    open_message(page)
    call = f'bill(order={{"id": "{UUID(int=7)}", "total": "9.90"}})'
    page.locator(".panel").get_by_role("heading", name=call, exact=True).wait_for()

    press(page, "Edit and send again")
    field = page.get_by_role("textbox", name="Body")
    whole = field.input_value()
    field.fill('{"order": {"total": "1.10"}}')
    press(page, "Send")
    see(page, 'Keep "raftq-types" in the body')
    field.fill(whole.replace("9.90", "1.10"))
    press(page, "Send")
    see(page, "Sent to bills")

    [edited] = client.find("bills")
    with Recorder() as recorder, Client() as recorded:
        recorded.queue("bills").enqueue(edited.body, attributes=edited.attributes)
        assert repr(recorder.messages[0].run(bill)) == repr({"id": UUID(int=7), "total": Decimal("1.10")})
    client.delete_queue("bills")


@pytest.mark.parametrize("partitions", [None, 2])
def test_a_finished_job_shows_its_attempts_and_its_result(page, url, client, partitions):
    queue = f"greetings-{partitions}"
    client.queue(queue).define(result_seconds=3600, partitions=partitions)
    client.enqueue(queue, [welcome(7)])
    client.nack(queue, [client.lease(queue)[0].receipt], delay_seconds=0)
    client.ack(queue, [client.lease(queue, wait_seconds=20)[0].receipt], results=[MARKUP])

    for view in f"jobs?state=finished&queue={queue}", f"queues/{queue}/finished":
        page.goto(f"{url}/#/{view}")
        page.reload()
        call = page.get_by_role("row").get_by_text("shop.welcome(user=7)")
        call.wait_for()
        assert page.get_by_role("columnheader", name="Signal").count() == 0

        call.click()
        assert page.get_by_label("Result", exact=True).inner_text() == f'"{MARKUP}"'
        assert "2 attempts" in page.locator(".panel").inner_text()
        assert f"#/{view}" in page.url
    client.delete_queue(queue)


def test_the_panel_keeps_the_selection_and_its_actions_update_the_list(page, url, client):
    first, second = client.enqueue("greeters", [welcome(1), welcome(2)]).messages
    panel = page.locator(".panel")
    page.goto(f"{url}/#/jobs?state=ready&queue=greeters")
    page.get_by_label(f"Select {first.id}").check()
    page.get_by_role("cell", name=first.id, exact=True).click()
    panel.get_by_role("button", name="Next").click()
    panel.get_by_role("heading", name="user=2").wait_for()
    assert page.get_by_label(f"Select {first.id}").is_checked()

    page.go_back()
    panel.wait_for(state="detached")
    page.go_forward()
    panel.wait_for()
    page.reload()
    page.get_by_label(f"Message {second.id}").get_by_role("button", name="Delete").click()
    page.get_by_role("dialog").get_by_role("textbox").fill("greeters")
    page.get_by_role("dialog").get_by_role("button", name="Delete").click()
    see(page, "1 job.")
    assert [message.id for message in client.find("greeters")] == [first.id]
    client.delete_queue("greeters")


@pytest.mark.parametrize("settings", [{}, {"result_seconds": 3600}])
def test_a_job_that_has_finished_since_it_was_listed_opens_from_the_archive(page, url, client, settings):
    client.define_queue("hasty", settings)
    [job] = client.enqueue("hasty", [welcome(7)]).messages
    client.ack("hasty", [client.lease("hasty")[0].receipt])
    page.goto(f"{url}/#/jobs?state=finished&queue=hasty")
    page.get_by_role("cell", name=job.id, exact=True).wait_for()

    page.goto(f"{url}/#/jobs?state=running&job=hasty+{job.id}")
    page.get_by_role("heading", name="shop.welcome(user=7)").wait_for()
    see(page, "No result is stored.")
    client.delete_queue("hasty")
