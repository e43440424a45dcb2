"""Which queues the overview's headline counts, and which of them keep up."""

import re
from typing import Any

import pytest

pytestmark = pytest.mark.browser

RENDER = """async ([ready, ...idleNames]) => {
    const { live } = await import("./dashboard/live_state.js");
    const { statusHeadline } = await import("./dashboard/status_headline.js");
    const idle = { ready: 9, leased: 0, oldest_ready_ms: Date.now() - 50000, totals: {}, samples: [] };
    const totals = (count) => ({ enqueued: count, delivered: count, acked: count });
    const samples = [0, 2].map((count) => ({ at: performance.now() + (count - 2) * 1000, totals: totals(count) }));
    const queues = new Map(["celeryev", "celery.pidbox"].map((name) => [name, { ...idle, name }]));
    queues.set("renamed-events", { ...idle, name: "renamed-events", totals: { discarded: 1 } });
    queues.set("celery", { ...idle, name: "celery", ready, leased: 1, totals: totals(2), samples });
    for (const name of idleNames) queues.set(name, { ...idle, name });
    const real = { ...live };
    Object.assign(live, { nodes: [], queues, complete: true });
    const elements = statusHeadline([]);
    Object.assign(live, real);
    return elements.map((element) => element.textContent);
}"""


def test_celerys_own_queues_do_not_count_and_a_backlog_of_hours_does_not_keep_up(page: Any, url: str) -> None:
    page.goto(url)
    headline, sentence = page.evaluate(RENDER, [5])
    assert headline == "The only queue keeps up"
    assert "nothing is being processed" not in sentence
    assert page.evaluate(RENDER, [20_000])[0] == "No queue keeps up"


def test_the_queues_where_nothing_is_processed_are_named(page: Any, url: str) -> None:
    page.goto(url)
    assert "18 messages wait in a and b, where" in page.evaluate(RENDER, [5, *"ab"])[1]
    assert "wait in a, b, c and 2 more queues, where" in page.evaluate(RENDER, [5, *"abcde"])[1]


def test_the_longest_wait_names_its_queue(page: Any, url: str) -> None:
    page.goto(url)
    assert re.search(r"longest wait \d+ s in celery\.$", page.evaluate(RENDER, [5])[1])
