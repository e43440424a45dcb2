"""The log of `raftq worker`, beside the application's own configuration."""

import json
import logging
import sys
from contextlib import closing

import pytest

from raftq.cli.workers.log_setup import LogFlags, logging_defaults
from raftq.client.connection import development
from raftq.client.lease_guard import guard

DEFAULT = ["import", "app", "working", "warning"]
ALL = ["import", "detail", "app", "job", "working", "warning"]


@pytest.fixture
def lines_with(capsys):
    def lines_with(configure, *, is_terminal=False, **flags):
        with pytest.MonkeyPatch.context() as patch:
            root = logging.RootLogger(logging.WARNING)
            patch.setattr(logging, "root", root)
            patch.setattr(logging.Logger, "manager", logging.Manager(root))
            patch.setattr(guard, "log_format", "text")
            patch.setattr(sys.stderr, "isatty", lambda: is_terminal)

            with logging_defaults(LogFlags(**flags)):
                configure()
                logging.getLogger("shop").info("import")
            logging.getLogger("shop").debug("detail")
            logging.getLogger("shop").info("app")
            logging.getLogger("raftq.worker.jobs").debug("job")
            logging.getLogger("raftq.worker").info("working")
            logging.getLogger("raftq.worker").warning("warning")
        return capsys.readouterr().err.splitlines()

    return lines_with


@pytest.mark.parametrize(
    ("configure", "options", "shown"),
    [
        (lambda: None, {}, DEFAULT),
        (lambda: None, {"is_terminal": True}, ["import", "app", "job", "working", "warning"]),
        (lambda: None, {"is_terminal": True, "level": "warning"}, ["warning"]),
        (lambda: None, {"level": "error"}, []),
        (lambda: logging.getLogger("raftq.worker.jobs").setLevel("INFO"), {"is_terminal": True}, DEFAULT),
        (lambda: logging.basicConfig(level="DEBUG"), {}, ALL),
        (lambda: logging.basicConfig(level="ERROR"), {"level": "debug"}, ALL),
        (lambda: logging.basicConfig(level="ERROR"), {}, ["warning"]),
        (lambda: logging.basicConfig(level="WARNING"), {"is_terminal": True}, ["warning"]),
        (lambda: logging.basicConfig(handlers=[logging.NullHandler()]), {}, ["warning"]),
        (lambda: logging.root.handlers[0].setLevel("ERROR"), {}, ["warning"]),
        (lambda: logging.root.addHandler(logging.NullHandler()), {}, DEFAULT),
        (lambda: logging.getLogger("raftq").setLevel("ERROR"), {}, ["import", "app"]),
    ],
)
def test_flags_beat_the_application_which_hides_warnings_only_on_purpose(lines_with, configure, options, shown):
    assert [line.split()[-1] for line in lines_with(configure, **options)] == shown


@pytest.mark.parametrize(
    ("configure", "options", "shown"),
    [
        (lambda: None, {}, DEFAULT),
        (lambda: logging.basicConfig(level="WARNING"), {}, ["working", "warning"]),
        (lambda: logging.basicConfig(level="WARNING"), {"is_terminal": True}, ["job", "working", "warning"]),
        (lambda: logging.root.handlers[0].setLevel("ERROR"), {}, ["working", "warning"]),
        (lambda: logging.basicConfig(level="WARNING"), {"level": "warning"}, ["warning"]),
        (lambda: logging.getLogger("raftq").setLevel("ERROR"), {}, ["import", "app"]),
    ],
)
def test_raftq_dev_shows_its_worker_despite_a_quiet_root_logger(lines_with, monkeypatch, configure, options, shown):
    monkeypatch.setenv(development.NODES_VARIABLE, "http://127.0.0.1:7701")
    assert [line.split()[-1] for line in lines_with(configure, **options)] == shown


def test_the_applications_format_applies_unless_the_flag_names_one(lines_with):
    def configure():
        logging.basicConfig(format="%(message)s")

    assert lines_with(configure) == DEFAULT
    assert [json.loads(line)["event"] for line in lines_with(configure, format="json")] == DEFAULT


def test_the_applications_file_gets_the_log_and_stderr_only_the_warnings(lines_with, tmp_path):
    with closing(logging.FileHandler(tmp_path / "log")) as file:
        [line] = lines_with(lambda: logging.basicConfig(level="DEBUG", format="%(message)s", handlers=[file]))

    assert line.endswith("raftq.worker: warning")
    assert (tmp_path / "log").read_text().split() == ALL
