"""`make test-changed` finds the tests of a changed file."""

from __future__ import annotations

import pytest

from tests.changed import own_tests, related


@pytest.mark.parametrize(
    ("file", "tests"),
    [
        ("queues/DESIGN.md", {"tests/docs"}),
        ("api/sqs/query_protocol.py", {"tests/api/sqs"}),
        ("client/deleted.py", {"tests/client"}),
        (
            "src/raftq/common/units.py",
            {"tests/common", "tests/release/test_node_compose_file.py", "tests/release/test_worker_services.py"},
        ),
        ("pyproject.toml", {"tests"}),
    ],
)
def test_a_changed_file_has_these_tests(file: str, tests: set[str]) -> None:
    assert related({file}) == tests


def test_a_changed_module_runs_tests_elsewhere_that_import_it() -> None:
    found = related({"queues/commands.py"})
    assert {"tests/queues", "tests/api/routes/messages/test_leases.py"} < found
    assert "tests/queues/test_leases.py" not in found


def test_a_changed_module_runs_its_own_tests_even_if_they_are_slow() -> None:
    assert own_tests({"storage/log.py", "README.md"}) == {"tests/storage/test_log.py"}
