"""`make test SUITE=site`: the search of the built site finds the usual terms, and its API reference is complete."""

import json
import os
import re
import subprocess
from pathlib import Path

import pytest

import raftq

SITE = os.environ.get("SITE", "")
pytestmark = [pytest.mark.site, pytest.mark.skipif(not SITE, reason="needs the built site: make test SUITE=site")]

#: What a reader searches for -> the pages that must be among the first three results.
TERMS = {
    "DLQ": {"docs/writing-jobs/dead-letters"},
    "idempotency": {"docs/writing-jobs/idempotency"},
    "idempotent": {"docs/writing-jobs/idempotency"},
    "high availability": {"README", "docs/internals/architecture"},
    "disaster recovery": {"docs/operating/disaster-recovery"},
    "rolling upgrade": {"docs/operating/operations"},
    "backpressure": {"docs/operating/operations"},
    "health check": {"docs/operating/monitoring", "docs/writing-jobs/worker-monitoring"},
    "cron": {"docs/writing-jobs/schedules"},
    "middleware": {"docs/writing-jobs/middleware"},
    "snooze": {"docs/writing-jobs/retries"},
    "throttle": {"docs/writing-jobs/queues"},
    "prefork": {"docs/writing-jobs/processes"},
    "concurrency": {"docs/writing-jobs/workers"},
    "visibility timeout": {"docs/writing-jobs/client"},
    "at-least-once": {"docs/reference/semantics"},
    "periodic": {"docs/writing-jobs/schedules"},
    "poison message": {"docs/writing-jobs/outages"},
    "circuit breaker": {"docs/writing-jobs/outages"},
    "fan-out": {"docs/writing-jobs/topics"},
    "pub/sub": {"docs/writing-jobs/topics"},
    "transactional outbox": {"docs/integrations/outbox"},
    "liveness": {"docs/operating/monitoring"},
    "readiness": {"docs/operating/monitoring"},
    "tracing": {"docs/writing-jobs/worker-monitoring"},
    "workflow": {"docs/writing-jobs/workflows"},
    "sharding": {"docs/operating/growth"},
    "autoscaling": {"docs/operating/monitoring"},
    "multi-tenant": {"docs/operating/growth"},
    "tutorial": {"docs/getting-started/tutorial"},
    "AsyncClient": {"docs/reference/python-api"},
    "enqueue_many": {"docs/reference/python-api"},
}
#: Search query -> the page that must be the first result.
FIRST_RESULTS = {
    "install": "docs/getting-started/install",
    "pytest": "docs/writing-jobs/testing",
    "async enqueue": "docs/writing-jobs/tasks",
    "job status for a list": "docs/writing-jobs/results",
    "cancel a job": "docs/writing-jobs/cancel",
    "handler timeout": "docs/writing-jobs/timeouts",
    "retry forever": "docs/writing-jobs/retries",
    "max message size": "docs/reference/limits",
    "enqueue after database commit": "docs/integrations/outbox",
    "lost quorum": "docs/operating/disaster-recovery",
    "prometheus metrics": "docs/operating/monitoring",
    "rotate token": "docs/operating/security",
    "hardware requirements": "docs/operating/machines",
    "restart node maintenance": "docs/operating/operations",
    "clock skew": "docs/operating/operations",
    "rate limit per user": "docs/writing-jobs/groups",
    "backup": "docs/operating/backups",
}


@pytest.fixture(scope="module")
def results() -> dict[str, list[str]]:
    """The results of Sphinx's own search script for each term."""
    command = ["node", Path(__file__).with_name("search.js"), SITE, *TERMS, *FIRST_RESULTS]
    return json.loads(subprocess.run(command, stdout=subprocess.PIPE, check=True).stdout)


@pytest.mark.parametrize("term", TERMS)
def test_the_search_finds_the_right_page_among_its_first_three_results(
    term: str, results: dict[str, list[str]]
) -> None:
    assert TERMS[term] <= set(results[term][:3]), results[term][:8]


@pytest.mark.parametrize("query", FIRST_RESULTS)
def test_the_first_result_answers_a_common_question(query: str, results: dict[str, list[str]]) -> None:
    assert results[query][:1] == [FIRST_RESULTS[query]], results[query][:8]


def test_the_search_leaves_out_the_pages_for_maintainers(results: dict[str, list[str]]) -> None:
    found = {page for pages in results.values() for page in pages}
    assert [page for page in found if page.lower().startswith(("contributing", "older")) or "DESIGN" in page] == []


def test_the_reference_shows_every_exported_name_with_its_members() -> None:
    page = Path(SITE, "docs/reference/python-api.html").read_text(encoding="utf-8")
    names = [*raftq.__all__, "AsyncClient.define_schedule", "QueueSettings.max_failures", "outbox.enqueue"]
    assert [name for name in names if f'id="raftq.{name}"' not in page] == []
    assert "HandlerFunction.aenqueue" in page
    assert "Args:" not in page


def test_each_script_that_mermaid_imports_is_part_of_the_site() -> None:
    """A missing one would show only in a browser, as the source of a diagram."""
    scripts = [Path(SITE, "_static/mermaid.esm.min.mjs")]
    for script in scripts:
        for name in re.findall(r'(?:from|import\(?)\s*"(\.[^"]+\.mjs)"', script.read_text(encoding="utf-8")):
            imported = (script.parent / name).resolve()
            assert imported.is_file(), f"{script.name} imports {name}"
            scripts += [] if imported in scripts else [imported]
    assert len(scripts) > 1
