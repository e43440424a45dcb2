"""Text files and paths as people save and write them."""

import codecs
from contextlib import suppress

import pytest
from hypothesis import assume, given
from hypothesis import strategies as st

from raftq.common import text_files

TEXT = 'name = "Zoë"\r\n'


@pytest.mark.parametrize(
    "data",
    [
        TEXT.encode(),
        TEXT.encode("utf-8-sig"),
        codecs.BOM_UTF16_LE + TEXT.encode("utf-16-le"),
        codecs.BOM_UTF16_BE + TEXT.encode("utf-16-be"),
    ],
)
def test_a_text_file_is_read_in_the_encoding_that_windows_gave_it(tmp_path, data):
    file = tmp_path / "text"
    file.write_bytes(data)
    assert text_files.read(file) == TEXT


def test_what_is_not_text_is_refused_with_the_line_and_the_remedy():
    with pytest.raises(ValueError, match="line 2 is not UTF-8: save the file as UTF-8"):
        text_files.decode("a = 1\nname = Zoë".encode("latin-1"))
    with pytest.raises(ValueError, match="save the file as UTF-8"):
        text_files.decode("a = 1".encode("utf-16-le"))  # without its mark
    with pytest.raises(ValueError, match="save the file as UTF-8"):
        text_files.decode(b"\xff\xfea")  # half a character


def test_the_line_of_an_error_is_right_after_a_byte_order_mark():
    with pytest.raises(ValueError, match="line 3 is not UTF-8"):
        text_files.decode(codecs.BOM_UTF8 + b"a\n\n\xeb = 1")


@given(st.text(st.characters(codec="utf-8", min_codepoint=1)), st.sampled_from(["utf-8", "utf-16-le", "utf-16-be"]))
def test_any_text_with_a_byte_order_mark_is_read_exactly(text, encoding):
    data = f"\ufeff{text}".encode(encoding)
    assert text_files.decode(data) == text
    assert text_files.without_mark(data) == text.encode()


@given(st.binary())
def test_bytes_without_a_byte_order_mark_are_never_changed(data):
    assume(not data.startswith((codecs.BOM_UTF8, codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)))
    assert text_files.without_mark(data) == data
    with suppress(ValueError):
        assert text_files.decode(data).encode() == data


def test_a_tilde_is_the_home_folder_unless_the_path_exists(tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.chdir(tmp_path)
    assert text_files.expand_path("~/data") == tmp_path / "data"
    assert text_files.expand_path("~no-such-user/data").as_posix() == "~no-such-user/data"
    (tmp_path / "~" / "data").mkdir(parents=True)
    assert text_files.expand_path("~/data").as_posix() == "~/data"
