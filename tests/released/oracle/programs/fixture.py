"""The fixture `raftq_server`, in a run of pytest."""

import os
import tomllib
from pathlib import Path
from unittest import mock

import pytest

import raftq
from tests.released.oracle.program import program


def plugin_module():
    """The installed entry point is today's, so ask the checkout that runs."""
    project = Path(raftq.__file__).parents[2] / "pyproject.toml"
    return tomllib.loads(project.read_text(encoding="utf-8"))["project"]["entry-points"]["pytest11"]["raftq"]


@program
def raftq_server(run):
    class Plugin:
        @pytest.fixture
        def seen(self):
            return run.seen

    arguments = [
        str(Path(__file__).with_name("fixture_tests.py")),
        "-q",
        "--config-file",
        os.devnull,
        "--noconftest",
        "--assert=plain",
        "--import-mode=importlib",
    ]
    plugins = ["--disable-plugin-autoload", "-p", plugin_module(), "-p", "no:cacheprovider", "-p", "no:warnings"]
    with mock.patch.dict(os.environ):
        del os.environ["RAFTQ_URL"]
        assert pytest.main([*arguments, *plugins], plugins=[Plugin()]) == pytest.ExitCode.OK
