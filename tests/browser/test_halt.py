"""What the overview says while the cluster has halted."""

from typing import Any

import pytest

pytestmark = pytest.mark.browser

RENDER = """async (cause) => {
    const { live } = await import("./dashboard/live_state.js");
    const { causeList } = await import("./dashboard/cause_list.js");
    const { statusHeadline } = await import("./dashboard/status_headline.js");
    const nodes = [true, true, false].map((reachable) => ({ voter: true, reachable }));
    const queues = new Map([["jobs", { name: "jobs", ready: 0, leased: 0, totals: {}, samples: [] }]]);
    const real = { ...live };
    Object.assign(live, { nodes, queues, leader: "n1", complete: true });
    const list = causeList();
    list.update([cause]);
    const elements = [...statusHeadline([cause]), list.element];
    Object.assign(live, real);
    return elements.map((element) => element.textContent).join(" ");
}"""


def test_the_overview_names_the_next_command_and_does_not_say_that_everything_works(page: Any, url: str) -> None:
    page.goto(url)
    cause = {"type": "halted", "level": "stuck", "text": "", "help": "Run `raftq cluster void`.", "since_ms": None}
    text = page.evaluate(RENDER, cause | {"headline": "The cluster has halted"})
    assert "2 of 3 nodes run" in text
    assert "the cluster works" not in text
    assert f"Run raftq cluster void --url {url}." in text
