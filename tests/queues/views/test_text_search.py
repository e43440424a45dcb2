import json

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftq.api.request.search_text import search_forms
from raftq.queues.views import text_search

pytestmark = pytest.mark.sweep


def finds(text, stored):
    return text_search.TextSearch(tuple(search_forms(text))).is_in(stored.encode())


@pytest.mark.parametrize(
    ("text", "stored"),
    [
        ("https://shop.example/7", r'{"url":"https:\/\/shop.example\/7"}'),
        ("https://shop.example/7", json.dumps(r'{"url":"https:\/\/shop.example\/7"}')),
        ("Smith & Sons", r'{"name":"Smith \u0026 Sons"}'),
        ("ada+shop@", r'{"to":"ada\u002Bshop@example.org"}'),
        ('"order":4711', '{"order" : 4711}'),
        ('"order": 4711', '{"order":4711}'),
        ('{"a":[1,2]}', json.dumps({"a": [1, 2]}, indent=4)),
        ("C:\\new", r'"C:\\new"'),
        (r"one\ntwo", r'"one\u000atwo"'),
        (r"\x1b[31m", r'"\u001b[31m"'),
        ("MÜLLER", r'"M\u00fcller"'),
        ("STRASSE", '"Straße"'),
        ("люди", '"ЛЮДИ"'),
        ("istanbul", '"İstanbul"'),
        ("café", '"cafe\u0301"'),
        ("😀", r'"\uD83D\uDE00"'),
    ],
)
def test_a_text_is_found_however_it_was_encoded(text, stored):
    assert finds(text, stored)


@pytest.mark.parametrize(
    ("text", "stored"),
    [("order 12", '"order12"'), ('"a":"b c"', '{"a":"bc"}'), ("id:1 ", '"id:12"'), ("a/b", r'"a\\b"'), ("ä", '"a"')],
)
def test_another_text_is_not_found(text, stored):
    assert not finds(text, stored)


@settings(max_examples=100)
@given(st.text(min_size=1, max_size=8), st.text(max_size=3), st.booleans(), st.booleans())
def test_any_text_is_found_in_its_json_and_in_json_within_a_string(text, before, is_ascii, is_nested):
    stored = json.dumps(before + text, ensure_ascii=is_ascii)
    assert finds(text, json.dumps(stored) if is_nested else stored)


def test_a_text_is_found_across_the_boundary_of_two_steps():
    for shift in range(1, 36, 3):
        assert finds("😀😀😀", "x" * (text_search.STEP_BYTES - shift) + json.dumps("😀😀😀").upper().replace("U", "u"))
