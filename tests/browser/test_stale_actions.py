"""An action changes only what its dialog has promised, even if a response is lost or the page is out of date."""

from typing import Any

import pytest

from raftq import NewMessage
from raftq.client.sync import Client
from tests.browser.steps import choose, open_queue, press, see

pytestmark = pytest.mark.browser


def submit_and_lose_response(page: Any, method: str) -> None:
    def lose(route: Any) -> None:
        if route.request.method != method or "/archive" in route.request.url:
            route.continue_()
            return
        route.fetch()
        route.abort()

    page.route("**/v1/queues/**", lose)
    page.locator("dialog [type=submit]").click()
    page.locator("dialog").get_by_text("does not respond").wait_for()
    page.unroute_all(behavior="wait")


def submit(page: Any) -> None:
    page.locator("dialog [type=submit]").click()
    page.locator("dialog").wait_for(state="detached")


def ready_bodies(client: Client, queue: str) -> list[Any]:
    """Return the bodies of the ready messages, and delete the queue."""
    bodies = [message.body for message in client.peek(queue).messages]
    client.delete_queue(queue)
    return bodies


@pytest.mark.parametrize(("second", "expected"), [(1, [1]), (2, [1, 2])])
def test_a_retried_enqueue_is_stored_again_only_if_it_was_changed(
    page: Any, url: str, client: Client, second: int, expected: list[int]
) -> None:
    client.define_queue("resent", {})
    open_queue(page, url, "resent")
    press(page, "Enqueue a message")
    page.locator("#field-body").fill("1")
    submit_and_lose_response(page, "POST")
    page.locator("#field-body").fill(str(second))
    submit(page)
    assert ready_bodies(client, "resent") == expected


@pytest.mark.parametrize(("action", "method"), [("Purge", "POST"), ("Delete", "DELETE")])
def test_a_retried_deletion_keeps_newer_messages(page: Any, url: str, client: Client, action: str, method: str) -> None:
    client.enqueue("refilled", [NewMessage(body="old")])
    open_queue(page, url, "refilled")
    choose(page, action)
    page.locator("#field-typed-name").fill("refilled")
    submit_and_lose_response(page, method)
    client.enqueue("refilled", [NewMessage(body="new")])
    submit(page)
    assert ready_bodies(client, "refilled") == ["new"]


def test_a_purge_does_not_follow_the_user_into_another_namespace(page: Any, url: str, client: Client) -> None:
    client.define_queue("namesake", {})
    open_queue(page, url, "namesake")
    script = """async () => {
      const { purgeQueue } = await import(new URL("queue_actions.js", document.querySelector("[type=module]").src));
      const send = window.fetch;
      const navigated = new Promise((resolve) => window.addEventListener("hashchange", resolve));
      window.fetch = (...request) => navigated.then(() => send(...request));
      purgeQueue("namesake").then(() => { window.isClosed = true; });
      location.hash = "#other/queues";
      while (!window.isClosed && !document.querySelector("dialog")) await new Promise(requestAnimationFrame);
    }"""
    page.evaluate(script)
    client.delete_queue("namesake")
    assert page.locator("dialog").count() == 0


def test_retry_keeps_the_delay_of_a_job_that_was_released_after_it_was_listed(
    page: Any, url: str, client: Client
) -> None:
    for body in ("failed", "released"):
        client.enqueue("postponed", [NewMessage(body=body)])
        [message] = client.lease("postponed")
        client.nack("postponed", [message.receipt], delay_seconds=3600, reason="down")
    page.goto(f"{url}/#/queues/postponed?state=delayed")
    press(page, "Retry all found")
    see(page, "Retry 2 messages?")
    client.make_ready("postponed", [message.id])
    client.release("postponed", [client.lease("postponed")[0].receipt], delay_seconds=3600)
    submit(page)
    assert ready_bodies(client, "postponed") == ["failed"]


def submit_and_see(page: Any, problem: str) -> None:
    page.locator("dialog [type=submit]").click()
    page.locator("dialog [role=alert]").get_by_text(problem).wait_for()


def test_a_subscription_is_replaced_only_on_request(page: Any, url: str, client: Client) -> None:
    client.define_topic("sales")
    page.goto(f"{url}/#/topics/sales")
    press(page, "Subscribe a queue")
    client.subscribe("sales", "ledger", {"kind": ["paid"]})
    page.locator("#field-queue").fill("ledger")
    page.locator("#field-filter").fill('{"kind": ["refunded"]}')
    submit_and_see(page, 'already gets {"kind":["paid"]}')
    client.publish("sales", [NewMessage(body=1, attributes={"kind": "paid"})])
    page.get_by_label("Replace an existing subscription").check()
    submit(page)
    client.publish("sales", [NewMessage(body=2, attributes={"kind": "refunded"})])
    client.delete_topic("sales")
    assert ready_bodies(client, "ledger") == [1, 2]


def test_a_new_schedule_does_not_replace_one_that_the_page_has_not_listed(page: Any, url: str, client: Client) -> None:
    client.define_schedule("unlisted", {"cron": "0 0 29 2 *", "queue": "leap", "message": {"body": 1}})
    page.route("**/v1/schedules?*", lambda route: route.fulfill(json={"schedules": [], "cursor": None}))
    page.goto(f"{url}/#/schedules")
    press(page, "New schedule")
    for name, value in {"name": "unlisted", "cron": "0 0 29 2 *", "queue": "other", "body": "2"}.items():
        page.locator(f"#field-{name}").fill(value)
    submit_and_see(page, "There is a schedule unlisted already")
    assert page.request.get(f"{url}/v1/schedules/unlisted").json()["queue"] == "leap"
    client.delete_schedule("unlisted")


def test_a_retried_redrive_leaves_the_jobs_that_have_failed_again(page: Any, url: str, client: Client) -> None:
    client.define_queue("relapse", {"dead_letter_queue": "relapse.dead"})
    client.enqueue("relapse", [NewMessage(body="job")])
    client.reject("relapse", [client.lease("relapse")[0].receipt])

    def wait_for_redrive() -> None:
        while page.request.get(f"{url}/v1/queues/relapse.dead/redrive").json()["state"] == "running":
            page.wait_for_timeout(20)

    open_queue(page, url, "relapse.dead")
    press(page, "Redrive all")
    submit_and_lose_response(page, "POST")
    wait_for_redrive()
    client.reject("relapse", [client.lease("relapse")[0].receipt])
    submit(page)
    wait_for_redrive()
    assert (ready_bodies(client, "relapse"), ready_bodies(client, "relapse.dead")) == ([], ["job"])


def test_a_signal_that_was_changed_for_its_retry_is_not_called_delivered(page: Any, url: str, client: Client) -> None:
    client.enqueue("verdicts", [NewMessage(body=7, wait_for="approved", delay_seconds=7500)])
    page.goto(f"{url}/#/jobs?state=waiting&queue=verdicts")
    press(page, "Send the signal")
    page.locator("#field-value").fill("true")
    submit_and_lose_response(page, "POST")
    page.locator("#field-value").fill("false")
    page.locator("dialog [type=submit]").click()
    assert "this one was ignored" in page.locator(".notice").inner_text()
    client.delete_queue("verdicts")


@pytest.mark.parametrize("status", [200, 504])
def test_the_page_of_a_proxy_is_neither_a_success_nor_a_refusal(
    page: Any, url: str, client: Client, status: int
) -> None:
    client.define_queue("proxied", {})
    open_queue(page, url, "proxied")
    press(page, "Pause")
    page.route("**/pause", lambda route: route.fulfill(status=status, content_type="text/html", body="<p>Sign in"))
    submit_and_see(page, "may have had an effect")
    client.delete_queue("proxied")
