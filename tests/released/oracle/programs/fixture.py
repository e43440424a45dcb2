"""The fixture `raftq_server`, in a run of pytest."""

import os
from pathlib import Path
from unittest import mock

import pytest

from tests.released.oracle.program import program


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
    plugins = ["--disable-plugin-autoload", "-p", "raftq", "-p", "no:cacheprovider", "-p", "no:warnings"]
    with mock.patch.dict(os.environ):
        del os.environ["RAFTQ_URL"]
        assert pytest.main([*arguments, *plugins], plugins=[Plugin()]) == pytest.ExitCode.OK
