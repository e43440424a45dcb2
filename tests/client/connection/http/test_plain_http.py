"""The parser of responses to lone enqueues. A proxy may respond in any form, and the network may split it anywhere."""

from itertools import pairwise

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftq.client.connection.http import plain_http
from raftq.client.connection.http.plain_http import ResponseParser

OK = b"HTTP/1.1 200 OK\r\ncontent-type: a/b\r\nContent-Length: 2\r\n\r\nok"
CHUNKS = b"1\r\no\r\n1;x\r\nk\r\n0\r\nA: b\r\n\r\n"
CHUNKED = b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\nContent-Type: a/b\r\n\r\n" + CHUNKS
#: Each of these shows where it ends.
DELIMITED = [
    OK,
    CHUNKED,
    b"HTTP/1.1 100 Continue\r\n\r\n" + OK,
    b"HTTP/1.1 103 Early Hints\r\nContent-Type: c/d\r\n\r\n" + CHUNKED,
    OK.replace(b"OK", b"OK\r\nUpgrade: h2\r\nConnection: Upgrade"),
    OK.replace(b"OK", b"OK\r\nEmpty:"),
]


def parsed(*parts):
    parser = ResponseParser()
    for part in parts:
        parser.feed(part)
    return parser


@pytest.mark.sweep
@given(st.lists(st.sampled_from(DELIMITED), min_size=1, max_size=3), st.data())
def test_responses_are_the_same_wherever_they_are_split(responses, data):
    stream = b"".join(responses)
    cuts = sorted(data.draw(st.sets(st.integers(0, len(stream)))) | {0, len(stream)})

    parser = parsed(*(stream[start:end] for start, end in pairwise(cuts)))

    seen = [(each.status, each.headers["Content-Type"], each.body, each.is_reusable) for each in parser.responses]
    assert seen == [(200, "a/b", b"ok", True)] * len(responses)
    parser.responses.clear()
    assert parser.is_idle


@pytest.mark.parametrize("response", DELIMITED)
def test_a_response_that_is_cut_anywhere_is_never_complete(response):
    for length in range(len(response)):
        parser = parsed(response[:length])
        parser.feed_eof()
        assert parser.responses == [], length


def test_a_body_without_a_length_ends_with_the_stream():
    parser = parsed(b"HTTP/1.1 200 OK\r\n\r\no", b"k")
    assert parser.responses == []

    parser.feed_eof()
    assert [(each.body, each.is_reusable) for each in parser.responses] == [(b"ok", False)]


@pytest.mark.parametrize("response", [OK.replace(b"OK", b"OK\r\nConnection: close"), OK.replace(b"1.1", b"1.0")])
def test_a_connection_that_the_server_ends_is_not_reusable(response):
    assert [each.is_reusable for each in parsed(response).responses] == [False]


@pytest.mark.parametrize(
    "response",
    [
        b"nonsense\r\n\r\n",
        b"HTTP/1.1 200 OK\r\nContent-Length: x\r\n\r\n",
        OK.replace(b"OK", b"OK\r\nContent-Encoding: gzip"),
        b"HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: h2c\r\n\r\n",
        b"HTTP/1.1 200 OK\r\nEndless: " + b"x" * 70_000,
    ],
    ids=["not HTTP", "bad length", "compressed", "upgrade", "endless head"],
)
def test_nothing_counts_as_a_response_after_an_unreadable_one(response):
    parser = parsed(response, OK)
    assert (parser.is_invalid, parser.responses) == (True, [])


@pytest.mark.parametrize("surplus", [OK, OK[:1], b"nonsense"])
def test_bytes_after_a_response_leave_it_intact_and_the_parser_not_idle(surplus):
    parser = parsed(OK + surplus)
    assert parser.responses.pop(0).body == b"ok"
    assert not parser.is_idle


@pytest.mark.parametrize("error", [KeyboardInterrupt, TimeoutError, ValueError])
def test_the_exception_of_a_signal_handler_in_a_callback_is_raised_as_it_is(monkeypatch, error):
    def interrupt(fields):
        raise error

    monkeypatch.setattr(plain_http, "_cached_headers", interrupt)
    parser = ResponseParser()
    with pytest.raises(error):
        parser.feed(OK)
    assert not parser.is_idle
