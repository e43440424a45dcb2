"""The programs in the documents of the releases from 0.2.0 to 0.6.0 still print what they printed.

The files in `programs/` are named after page and heading. They never change.
"""

from __future__ import annotations

import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from fnmatch import fnmatchcase
from pathlib import Path

import pytest

from raftq import Client
from raftq.node.local.polling import wait_until
from raftq.testing import Server

pytestmark = pytest.mark.slow

PROGRAMS = Path(__file__).parent / "programs"
#: Program -> patterns of its lines. Ids and the texts of errors may change.
PRINTED = {
    "client_start": ["*-5-1", "1"],
    "client_producing": ["1000", "False", "True"],
    "client_settings": ["5", "1"],
    "client_consuming": [f"done with {number}" for number in range(20)],
    "client_retries": ["2"],
    "client_repeated_requests": ["2"],
    "client_results": ["https://example.org/ada.csv"],
    "client_errors": ["There is no queue nothing-here*", "422 messages?0?.priority *", "nothing was published: *"],
    "client_stream": ["100"],
    "guide_producing_and_consuming": ["sending to ada"],
    "guide_a_worker": ["sending to ada"],
    "guide_retries_and_dead_letters": [
        "attempt 1",
        "attempt 2",
        "attempt 3",
        "cat.png given up: rejected: ValueError: not an image",
    ],
    "guide_exactly_once_effects": ["known already: False", "known already: True", "orders: 0 invoices: 1"],
    "guide_ordering": ["?('ada', 'open'), ('bob', 'open')?", "?('ada', 'pay')?"],
    "guide_scheduling": ["water the plants", "report"],
    "guide_scheduling_eta": ["water the plants", "report"],
    "guide_without_a_worker": ["sending to ada"],
    "guide_with_your_database": ["charging order 1"],
    "guide_ordering_fair": [
        "?('acme', 0), ('bob', 'hello'), ('acme', 1)?",
        "?('ada', 'open'), ('bob', 'open')?",
        "?('ada', 'pay')?",
    ],
    "guide_when_all_parts_are_done": ["Faust has 7 words on 2 pages"],
    "guide_bodies_that_only_you_can_read": ["{'dear': 'diary'}", "b'raftq-codec:'"],
    "client_enqueue_messages_for_a_handler": ["label for eve", "label for ada", "label for bob"],
    "guide_survive_the_outage_of_a_dependency": ["synced: 10", "dead: 0"],
    "guide_workflows_with_chains_and_error_callbacks": ["shipped with receipt 7", "sorry about order 8"],
    "checkpoints": ["charging order 7", "the mail server is down", "sent the receipt for charge-1"],
    "bulk_handlers": ["rows: 1999", "dead: ?13?"],
    "workflows_start_a_batch_from_a_database_transaction": ["paid 2 salaries for may"],
    "workers_share_a_database_pool_or_http_client": ["200", "closed"],
    "workers_middleware": ["starting a job of backups", "backing up photos", "finished a job of backups"],
    "sns": ['{"order": {"total": 1200}}'],
    "sqs": ["hello"],
}


@contextmanager
def start(program: str, server: Server, folder: Path) -> Iterator[subprocess.Popen[str]]:
    """Kill the program at the end of the block: after a failed assertion, `Popen` would wait forever for a worker."""
    text = (PROGRAMS / f"{program}.py").read_text().replace("http://127.0.0.1:7701", server.url)
    with subprocess.Popen([sys.executable, "-P", "-c", text], cwd=folder, stdout=subprocess.PIPE, text=True) as process:
        try:
            yield process
        finally:
            process.kill()


@pytest.mark.parametrize("program", PRINTED)
def test_a_program_of_the_documents_prints_what_it_printed(program: str, raftq_server: Server, tmp_path: Path) -> None:
    with start(program, raftq_server, tmp_path) as process:
        printed, _ = process.communicate()
    assert process.returncode == 0
    lines = printed.splitlines()
    if program == "client_consuming":  # ten tasks at once
        lines.sort(key=lambda line: int(line.split()[-1]))
    patterns = PRINTED[program]
    assert [fnmatchcase(*pair) for pair in zip(lines, patterns, strict=True)] == [True] * len(patterns), printed


def test_the_worker_of_the_documents_works_until_it_is_stopped(raftq_server: Server, tmp_path: Path) -> None:
    with Client(raftq_server.url) as client, start("client_a_worker", raftq_server, tmp_path) as process:
        assert process.stdout is not None
        # The two handlers print from different threads, so their words could mix if they ran at the same time.
        client.queue("reports").enqueue(1)
        assert process.stdout.readline() == "report 1\n"
        for address in ("ada@example.org", "ada"):
            client.queue("mails").enqueue({"to": address})
        assert process.stdout.readline() == "sent to ada@example.org\n"
        rejected = lambda: client.queue("mails").stats()["totals"]["dead_lettered"] == 1  # noqa: E731
        wait_until(rejected, 60, "the mail without an address to be rejected")
        process.send_signal(signal.SIGTERM)
        assert process.wait(60) == 0


@pytest.mark.parametrize(
    ("program", "passed"),
    [("guide_testing_1", 2), ("guide_testing_2", 1), ("guide_testing_3", 1), ("guide_testing_4", 2)],
)
def test_the_tests_of_the_documents_pass(program: str, passed: int, tmp_path: Path) -> None:
    (tmp_path / "test_program.py").write_text((PROGRAMS / f"{program}.py").read_text())
    command = [sys.executable, "-P", "-m", "pytest", "-q", "-p", "no:schemathesis", f"--rootdir={tmp_path}", tmp_path]
    ended = subprocess.run(command, capture_output=True, text=True, check=False)
    assert f"{passed} passed" in ended.stdout, ended.stdout
