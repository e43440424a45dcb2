"""Benchmark of the dashboard with thousands of queues: page speed, and the node's CPU for open pages.

Needs Chromium.
"""

from __future__ import annotations

import shutil
import time
from pathlib import Path
from typing import Annotated, Any

from raftq.bench import cluster, system_stats
from raftq.bench.report import BenchmarkResult, print_progress
from raftq.bench.thresholds import at_most, format_number

PAINT_MS_MAX = 1000
WORK_MS_MAX = 50
CORES_MAX = 0.05
ROUNDS = 7

#: JavaScript that returns the milliseconds from the navigation until the first queue is shown.
_PAINTED = """() => new Promise((done) => {
  const look = () => (document.querySelector("tbody a") ? done(performance.now()) : requestAnimationFrame(look));
  look();
})"""
#: JavaScript that clicks a column header, and returns the milliseconds until the browser has laid out the sorted rows.
_SORT = """(label) => {
  const head = [...document.querySelectorAll("thead button")].find((one) => one.textContent === label);
  const began = performance.now();
  head.click();
  document.querySelector("tbody").getBoundingClientRect();
  return performance.now() - began;
}"""
#: JavaScript that types into the filter box, and returns the milliseconds until the browser has laid out the filtered
#: rows.
_FILTER = """(text) => new Promise((done) => {
  const input = document.querySelector("main input[type=search]");
  const body = document.querySelector("tbody");
  const began = performance.now();
  new MutationObserver((_, observer) => {
    observer.disconnect();
    body.getBoundingClientRect();
    done(performance.now() - began);
  }).observe(body, { childList: true });
  input.value = text;
  input.dispatchEvent(new Event("input"));
})"""


def run(
    folder: Path,
    *,
    queues: Annotated[int, "in the table"] = 5_000,
    pages: Annotated[int, "open at once"] = 10,
    seconds: Annotated[int, "per measurement"] = 10,
) -> BenchmarkResult:
    """Measure how fast the dashboard is with many queues, and what open pages cost a node."""
    from playwright.sync_api import sync_playwright  # only this benchmark needs it

    with cluster.running(folder) as nodes, sync_playwright() as playwright:
        node = nodes.leader()
        print_progress(f"defining {queues:,} queues")
        nodes.request_all([("POST", f"/v1/queues/tenant-{at:05}/messages", {"body": at}) for at in range(queues)])
        browser = playwright.chromium.launch(executable_path=shutil.which("chromium"), args=["--no-sandbox"])
        print_progress("timing the page")
        paint, sort, filter_ms = system_stats.medians(_time_page(browser, node.api_url) for _ in range(ROUNDS))
        before = system_stats.cores(node.pid, seconds)
        print_progress(f"opening {pages} pages")
        for _ in range(pages):
            browser.new_page().goto(node.api_url)
        time.sleep(2)
        cores = system_stats.cores(node.pid, seconds)
        browser.close()
    thresholds = [
        at_most("first queues shown", paint, PAINT_MS_MAX, "ms"),
        at_most("sort", sort, WORK_MS_MAX, "ms"),
        at_most("filter", filter_ms, WORK_MS_MAX, "ms"),
        at_most(f"CPU of the node for {pages} open pages", max(cores - before, 0.0), CORES_MAX, "cores"),
    ]
    text = (
        f"With {queues:,} queues, the dashboard shows the first rows after {format_number(paint)} ms. Sorting takes "
        f"{format_number(sort)} ms, and filtering {format_number(filter_ms)} ms. These are medians of {ROUNDS} page "
        f"loads in Chromium. The node uses {format_number(before)} cores without an open dashboard, and "
        f"{format_number(cores)} cores with {pages} open dashboards."
    )
    return BenchmarkResult([text], thresholds)


def _time_page(browser: Any, url: str) -> tuple[float, float, float]:
    """Open a page, and return three durations in milliseconds: first paint, sorting, and filtering."""
    page = browser.new_page()
    page.goto(f"{url}/#/queues")
    painted = float(page.evaluate(_PAINTED))
    page.wait_for_timeout(1000)
    timings = painted, float(page.evaluate(_SORT, "Ready")), float(page.evaluate(_FILTER, "99"))
    page.close()
    return timings
