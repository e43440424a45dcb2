"""The list of long files names real files, and leaves each subject a quick test."""

from __future__ import annotations

from pathlib import Path

from tests.long_files import SWEEPS, TOOLS, is_long

HERE = Path(__file__).parent


def test_each_listed_file_exists():
    assert [name for name in (*TOOLS, *SWEEPS, *SWEEPS.values()) if not (HERE / name).exists()] == []


def test_the_subject_of_each_sweep_keeps_a_quick_file(monkeypatch):
    monkeypatch.delenv("LONG_FILES", raising=False)
    assert all(map(is_long, SWEEPS))
    assert list(filter(is_long, SWEEPS.values())) == []


def test_other_suites_can_ask_for_the_long_files(monkeypatch):
    monkeypatch.setenv("LONG_FILES", "quick")
    assert not any(map(is_long, SWEEPS))
