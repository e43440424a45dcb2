"""The URL in the file `.env`."""

import pytest

from raftq.cli.workers.env_file import url_in_env_file


@pytest.mark.parametrize("newline", ["\n", "\r\n", "\r"])
@pytest.mark.parametrize("encoding", ["utf-8", "cp1252", "utf-8-sig", "utf-16"])
def test_the_url_is_found_however_the_file_was_saved(tmp_path, monkeypatch, encoding, newline):
    monkeypatch.chdir(tmp_path)
    (tmp_path / ".env").write_text("RAFTQ_URL=http://n1:7701 # Zoë\nOTHER=1\n", encoding, newline=newline)
    assert url_in_env_file() == "http://n1:7701"
