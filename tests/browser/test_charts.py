"""People read the charts of the dashboard. The node's answers are made up where a test needs the figures of hours."""

import re
import time
from collections.abc import Callable
from typing import Any

import pytest

from raftq.client.models import NewMessage
from raftq.client.sync import Client
from raftq.node.local.polling import wait_until
from tests.browser.steps import open_queue, press

pytestmark = pytest.mark.browser

SPEED = "Messages a second"
ROWS = {"1h": (5, 720), "24h": (300, 288)}


def told(page: Any, figure: Callable[[int], int | None], marks: tuple[tuple[int, dict[str, Any]], ...] = ()) -> None:
    """Let the node answer with these figures for each number of seconds ago, and with marks as old as they say."""

    def answer(route: Any) -> None:
        step, count = ROWS[route.request.url.partition("range=")[2]]
        now_ms = int(time.time() * 1000)
        values = [figure((count - 1 - at) * step) for at in range(count)]
        counted = [None if value is None else value * step for value in values]
        route.fulfill(
            json={
                **dict.fromkeys(("ready", "leased", "delayed"), values),
                **dict.fromkeys(("enqueued", "acked", "failed", "dead_lettered"), counted),
                "until_ms": now_ms,
                "step_seconds": step,
                "marks": [{"at_ms": now_ms - ago * 1000, **mark} for ago, mark in marks],
            }
        )

    page.route("**/v1/history?*", answer)
    # Another number of queues than the page has: so it shows only what the node says.
    page.route("**/v1/stats?*", lambda route: route.fulfill(json={"queues": -1}))


def plot(page: Any, title: str = SPEED) -> Any:
    return page.get_by_role("slider", name=title)


def numbers(page: Any) -> list[str]:
    """Return the numbers of the vertical axis, from 0 on."""
    texts = plot(page).locator(".grid text").all_text_contents()
    return [text for text in texts if ":" not in text]


def drawn(page: Any) -> None:
    """Wait until the chart has its last figure, 3, and an axis."""
    page.get_by_text("enqueued 3").first.wait_for()
    plot(page).locator(".grid").get_by_text("0", exact=True).wait_for()


def test_a_chart_draws_its_line_from_the_first_seconds(page: Any, url: str, client: Client) -> None:
    client.enqueue("drawn", [NewMessage(body=1)])
    page.route("**/v1/history?*", lambda route: route.fulfill(status=503, json={}))
    page.goto(url)
    for title, line in ((SPEED, "enqueued"), ("Waiting", "ready")):
        plot(page, title).locator(f"path.line.line-{line}[d*='L']").wait_for(state="attached")


def test_axes_have_round_numbers_and_begin_at_the_first_figure(page: Any, url: str) -> None:
    told(page, lambda ago: 47 if ago <= 20 * 60 else None)
    page.goto(url)
    plot(page).locator(".grid text", has_text="60").wait_for()
    assert numbers(page) == ["0", "20", "40", "60"]
    times = [text for text in plot(page).locator(".grid text").all_text_contents() if ":" in text]
    minutes = [int(text[-2:]) for text in times]
    assert len(times) in (4, 5)
    assert all(minute % 5 == 0 for minute in minutes)


def test_a_range_of_a_day_is_chosen_and_stays(page: Any, url: str) -> None:
    told(page, lambda ago: 600 if ago > 12 * 3600 else 3)
    page.goto(url)
    drawn(page)
    assert numbers(page) == ["0", "1", "2", "3"]
    press(page, "24 h")
    plot(page).locator(".grid text", has_text="600").wait_for()
    page.reload()
    plot(page).locator(".grid text", has_text="600").wait_for()
    assert page.get_by_role("button", name="24 h").get_attribute("aria-pressed") == "true"
    press(page, "5 min")
    plot(page).locator(".grid text", has_text="600").wait_for(state="detached")


def test_the_values_of_a_moment_are_shown_by_pointer_and_by_keyboard(page: Any, url: str) -> None:
    told(page, lambda ago: 7 if ago > 1800 else 3)
    page.goto(url)
    drawn(page)
    # Relative to the chart, which moves when sections above it load.
    plot(page).hover(position={"x": plot(page).bounding_box()["width"] / 4, "y": 50})
    for text in ("enqueued 7", "ready 7"):
        page.get_by_text(text, exact=True).wait_for()
    page.mouse.move(0, 0)
    page.get_by_text("enqueued 3", exact=True).wait_for()
    plot(page).focus()
    page.keyboard.press("Home")
    page.get_by_text("enqueued 7", exact=True).wait_for()
    assert re.fullmatch(r"\d\d:\d\d(:\d\d)?, enqueued 7, acked 7, failed 7", plot(page).get_attribute("aria-valuetext"))
    page.keyboard.press("End")
    page.get_by_text("enqueued 3", exact=True).wait_for()
    page.keyboard.press("Home")
    page.keyboard.press("Escape")
    page.get_by_text("enqueued 3", exact=True).wait_for()


def test_a_touch_shows_the_values_of_a_moment(browser: Any, url: str) -> None:
    context = browser.new_context(viewport={"width": 375, "height": 800}, has_touch=True, is_mobile=True)
    page = context.new_page()
    told(page, lambda ago: 7 if ago > 1800 else 3)
    page.goto(url)
    drawn(page)
    # Relative to the chart, which moves when sections above it load.
    plot(page).tap(position={"x": plot(page).bounding_box()["width"] / 4, "y": 50})
    page.get_by_text("enqueued 7", exact=True).wait_for()
    context.close()


def test_marks_say_what_happened_and_never_cover_each_other(page: Any, url: str) -> None:
    leader = {"kind": "leader", "node": "n3", "before": "n2", "by": None}
    restart = {"kind": "restart", "node": "n2", "before": None, "by": None}
    told(page, lambda ago: 5, ((1800, leader), (1780, restart), (60, restart)))
    page.goto(url)
    marks = plot(page).locator(".mark")
    marks.nth(2).wait_for(state="attached")
    assert marks.locator("text").all_text_contents() == ["leader n2 → n3", "n2 restarted"]
    titles = marks.locator("title").all_text_contents()
    assert [title.partition(" ")[2] for title in titles] == ["leader n2 → n3", "n2 restarted", "n2 restarted"]


def test_a_time_in_which_the_node_was_away_is_a_gap(page: Any, url: str) -> None:
    told(page, lambda ago: None if 600 < ago < 1200 else 5)
    page.goto(url)
    parts = "document.querySelector('path.line.line-enqueued')?.getAttribute('d').match(/M[^M]*L[^M]*/g)?.length"
    page.wait_for_function(f"() => {parts} === 2")


def test_a_queue_marks_its_pauses(page: Any, url: str, client: Client) -> None:
    client.enqueue("halted", [NewMessage(body=1)])
    open_queue(page, url, "halted")
    plot(page, "Waiting").locator("path.line.line-ready").wait_for(state="attached")
    client.pause("halted")  # another person does it
    plot(page, "Waiting").locator(".mark", has_text="paused by").wait_for(state="attached")


def test_a_mark_just_after_the_first_figure_is_shown(page, url, client):
    client.enqueue("marked", [NewMessage(body=1)])
    # The chart merges the figures of 20 seconds, and these begin with such an interval.
    now = int(time.time()) // 20 * 20
    page.clock.set_fixed_time(now)
    history = {
        **{name: [5] * 601 for name in ("ready", "leased", "delayed", "enqueued", "acked", "failed")},
        "until_ms": now * 1000,
        "step_seconds": 5,
        "marks": [{"at_ms": (now - 2999) * 1000, "kind": "restart", "node": "n2"}],
    }
    page.route("**/v1/history?*", lambda route: route.fulfill(json=history))

    page.goto(url)

    plot(page).locator(".mark", has_text="n2 restarted").wait_for(state="attached")


def open_with_stopped_clock(page, url, client, queue):
    """Open a new queue, whose history the page then never polls by itself. Return the page's time."""
    client.enqueue(queue, [NewMessage(body=1)])
    page.clock.install()
    with page.expect_response(f"**/{queue}/history?*"):
        open_queue(page, url, queue)
    plot(page, "Waiting").locator("path.line.line-ready").wait_for(state="attached")

    now = time.time()
    page.clock.set_fixed_time(now)
    return now


def test_a_history_that_the_network_lost_is_requested_again_within_seconds(page, url, client):
    now = open_with_stopped_clock(page, url, client, "cut-off")
    day = "**/cut-off/history?range=24h"
    page.route(day, lambda route: route.abort(), times=1)
    with page.expect_event("requestfailed", lambda request: request.url.endswith("range=24h")):
        press(page, "24 h")

    with page.expect_response(day) as repeated:
        page.clock.set_fixed_time(now + 10)
    assert repeated.value.ok


def test_a_pause_that_a_slow_node_had_not_reported_is_marked_within_seconds(page, url, client):
    now = open_with_stopped_clock(page, url, client, "unreported")
    history = "**/unreported/history?*"
    marks = []
    figures = page.request.get(f"{url}/v1/queues/unreported/history?range=1h").json()
    figures["until_ms"] = int(now * 1000)
    page.route(history, lambda route: route.fulfill(json=figures | {"marks": marks}))

    with page.expect_response(history):
        client.pause("unreported")
    marks.append({"at_ms": int((now + 5) * 1000), "kind": "pause", "by": "ada"})
    page.clock.set_fixed_time(now + 10)

    plot(page, "Waiting").locator(".mark", has_text="paused by ada").wait_for(state="attached")


def test_a_late_history_does_not_replace_a_newer_one(page, url, client):
    client.enqueue("overtaken", [NewMessage(body=1)])
    held = []
    page.route("**/overtaken/history?*", lambda route: held.append((route, route.fetch())), times=1)
    open_queue(page, url, "overtaken")
    plot(page, "Waiting").locator("path.line.line-ready").wait_for(state="attached")
    wait_until(lambda: page.evaluate("true") and held, 60, "the first history")  # routes run only during a call

    client.pause("overtaken")
    mark = plot(page, "Waiting").locator(".mark", has_text="paused by")
    mark.wait_for(state="attached")

    [(route, response)] = held
    with page.expect_request_finished(lambda request: request == route.request):
        route.fulfill(response=response)
    page.evaluate("fetch('healthz').then(() => new Promise(requestAnimationFrame))")

    assert mark.count() == 1


def test_a_spike_does_not_flatten_the_rest_of_the_hour(page: Any, url: str) -> None:
    told(page, lambda ago: 90_000 if 600 < ago <= 640 else 5)
    page.goto(url)
    plot(page).locator(".peak", has_text="↑ 90K").wait_for()
    assert numbers(page)[-1] in ("8", "10")


def test_the_overview_does_not_chart_dead_letters_as_ready(page: Any, url: str, client: Client) -> None:
    client.queue("charted").define(dead_letter_queue="charted.dead")
    client.queue("charted").enqueue(1)
    client.reject("charted", [message.receipt for message in client.lease("charted")])
    told(page, lambda ago: 7)

    def respond(route: Any) -> None:
        step, count = ROWS["1h"]
        ready = [4 if "/charted.dead/" in route.request.url else 0] * count
        route.fulfill(json={"ready": ready, "until_ms": int(time.time() * 1000), "step_seconds": step})

    page.route("**/v1/queues/*/history?*", respond)
    page.goto(url)
    page.get_by_text("ready 3", exact=True).wait_for()
