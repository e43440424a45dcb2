import pytest

from raftq.common.urls import node_url, node_urls

A, B = "http://10.0.0.1:7701", "http://10.0.0.2:7701"


@pytest.mark.parametrize(
    "text",
    [
        A,
        f"{A}/",
        f" {A}",
        f"{A}\r",
        f"{A}\n",
        f'"{A}"',
        f"'{A}/' ",
        "10.0.0.1:7701",
        f"{A}/v1/queues?x=1",
        "HTTP" + A[4:],
    ],
)
def test_a_url_is_read_as_people_write_it(text):
    assert node_url(text) == A


def test_the_path_of_a_proxy_is_kept_and_that_of_the_api_is_not():
    for text in ("https://a/queue", "https://a/queue/", "a/queue/?x=1#/queues/jobs", "a/queue/v1", "a/queue/v1/x/v1"):
        assert node_url(text, secure=True) == "https://a/queue"
    assert node_url(f"{A}/v1") == node_url(f"{A}/a b") == A
    assert node_url("a/v12/b") == "http://a/v12/b"


def test_a_host_may_be_a_name_or_an_ipv6_address_and_needs_no_port():
    assert node_url("localhost:7701") == "http://localhost:7701"
    assert node_url("raftq") == "http://raftq"
    assert node_url("https://raftq:") == "https://raftq"
    assert node_url("http://[::1]:7701") == "http://[::1]:7701"


def test_without_a_scheme_a_token_goes_by_https():
    assert node_urls(["n1:7701", "http://n2:7701"], secure=True) == ["https://n1:7701", "http://n2:7701"]


@pytest.mark.parametrize(
    "text",
    [
        "http:/a:1",
        "http//a:1",
        "HTTPS;//a:1",
        "7701",
        "",
        "ftp://a",
        "http://",
        "/v1",
        "http://a b:1",
        "http://a:x",
        "http://a:99999",
        "http://a:0",
        "::1",
        "ht!tp://a",
    ],
)
def test_what_is_not_the_url_of_a_node_is_refused_with_an_example(text):
    with pytest.raises(ValueError, match=r"is not the URL of a node: write it like http://127\.0\.0\.1:7701"):
        node_url(text)


@pytest.mark.parametrize(
    "given", [f"{A},{B}", f"{A}, {B}", f'"{A},{B}"', f"{A},,{B},", [A, B], [f"{A},{B}/"], (A, f" {B}\r")]
)
def test_several_urls_are_several_nodes(given):
    assert node_urls(given) == [A, B]


@pytest.mark.parametrize("given", ["", " ", ",", [], [""]])
def test_no_url_is_refused(given):
    with pytest.raises(ValueError, match="at least one node"):
        node_urls(given)


@pytest.mark.parametrize("given", [[7701], 7701, object()])
def test_what_is_not_text_is_refused(given):
    with pytest.raises(ValueError, match="a URL must be a string like"):
        node_urls(given)


@pytest.mark.parametrize("text", ["10.0.0.1:7701", f"{A}/queue", f"{A}?x=1"])
def test_a_url_that_is_given_to_others_is_not_guessed(text):
    assert node_urls(f'"{A}/"\r', exact=True) == [A]
    with pytest.raises(ValueError, match="is not the URL of a node"):
        node_url(text, exact=True)
