"""`make test-changed` finds the tests of a changed file."""

from pathlib import Path

import pytest

from tests.changed import own_tests, related

pytestmark = pytest.mark.sweep


@pytest.mark.parametrize(
    ("file", "tests"),
    [
        ("src/raftq/queues/DESIGN.md", {"tests/docs"}),
        ("api/sqs/query_protocol.py", {"tests/api/sqs"}),
        ("src/raftq/client/deleted.py", {"tests/client"}),
        (
            "src/raftq/common/units.py",
            {
                "tests/browser/test_units.py",
                "tests/common",
                "tests/release/test_node_compose_file.py",
                "tests/release/test_worker_services.py",
            },
        ),
        ("pyproject.toml", {"tests"}),
    ],
)
def test_a_changed_file_has_these_tests(file: str, tests: set[str]) -> None:
    assert related({file}) == tests


def test_a_changed_module_runs_tests_elsewhere_that_import_it() -> None:
    found = related({"src/raftq/queues/commands.py"})
    assert {"tests/queues", "tests/api/routes/messages/test_leases.py"} < found
    assert "tests/queues/test_leases.py" not in found


@pytest.mark.parametrize(
    "file",
    [
        "api/repairs/decisions.py",
        "src/raftq/cli/backups/restore_target.py",
        "src/raftq/queues/features/copy_records.py",
    ],
)
def test_a_change_to_repairs_runs_their_tests_in_every_folder(file: str) -> None:
    found = related({file})
    for test in "api/repairs/test_decisions.py", "cli/test_second_runs.py", "queues/features/test_copies.py":
        path = Path("tests", test)
        assert found & {each.as_posix() for each in (path, *path.parents)}, test


def test_a_changed_module_runs_its_own_tests_even_if_they_are_slow() -> None:
    assert own_tests({"storage/log.py", "README.md"}) == {"tests/storage/test_log.py"}
