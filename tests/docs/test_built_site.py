"""`make test SUITE=site`: the search of the built site finds the usual terms, and its API reference is complete."""

from __future__ import annotations

import json
import os
import subprocess
from pathlib import Path

import pytest

import raftq

SITE = os.environ.get("SITE", "")
pytestmark = pytest.mark.skipif(not SITE, reason="needs the built site: make test SUITE=site")

#: What a reader searches for -> the pages that must be among the first three results.
TERMS = {
    "DLQ": {"docs/retries"},
    "idempotency": {"docs/idempotency"},
    "idempotent": {"docs/idempotency"},
    "high availability": {"README", "docs/architecture"},
    "disaster recovery": {"docs/disaster-recovery"},
    "rolling upgrade": {"docs/operations"},
    "backpressure": {"docs/operations"},
    "health check": {"docs/monitoring", "docs/worker-monitoring"},
    "cron": {"docs/schedules"},
    "middleware": {"docs/workers"},
    "concurrency": {"docs/workers"},
    "visibility timeout": {"docs/client"},
    "at-least-once": {"docs/semantics"},
    "periodic": {"docs/schedules"},
    "poison message": {"docs/retries"},
    "fan-out": {"docs/topics"},
    "pub/sub": {"docs/topics"},
    "transactional outbox": {"docs/outbox"},
    "liveness": {"docs/monitoring"},
    "readiness": {"docs/monitoring"},
    "tracing": {"docs/worker-monitoring"},
    "workflow": {"docs/workflows"},
    "sharding": {"docs/growth"},
    "autoscaling": {"docs/monitoring"},
    "multi-tenant": {"docs/growth"},
    "tutorial": {"docs/tutorial"},
    "AsyncClient": {"docs/python-api"},
    "enqueue_many": {"docs/python-api"},
}
#: Search query -> the page that must be the first result.
FIRST_RESULTS = {
    "install": "docs/install",
    "pytest": "docs/testing",
    "async enqueue": "docs/workers",
    "handler timeout": "docs/workers",
    "max message size": "docs/limits",
    "enqueue after database commit": "docs/outbox",
    "lost quorum": "docs/disaster-recovery",
    "prometheus metrics": "docs/monitoring",
    "rotate token": "docs/security",
    "hardware requirements": "docs/machines",
    "restart node maintenance": "docs/operations",
    "clock skew": "docs/operations",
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


def test_the_reference_shows_every_exported_name_with_its_members() -> None:
    page = Path(SITE, "docs", "python-api.html").read_text(encoding="utf-8")
    names = [*raftq.__all__, "AsyncClient.define_schedule", "QueueSettings.max_failures", "outbox.enqueue"]
    assert [name for name in names if f'id="raftq.{name}"' not in page] == []
    assert "HandlerFunction.aenqueue" in page
    assert "Args:" not in page
