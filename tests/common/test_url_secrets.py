"""Which parts of a text count as the secrets of URLs."""

import json
import string
import traceback
from http.client import InvalidURL
from urllib.parse import quote, urlsplit
from urllib.request import urlopen

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftq.common.url_secrets import printable_urls, without_secrets
from raftq.common.urls import node_urls


@pytest.mark.parametrize(
    ("template", "secret"),
    [
        ("401 for url: https://shop:{}@example.org/orders", "hunter2"),
        ("repository 'https://{}@example.org/shop.git/' not found", "ghp_" + "a1" * 18),
        ("404 for url: https://api.example.org/bot123456:{}/sendMessage", "AA-b_" * 7),
        ("cannot reach redis://:{}@cache:6379/0", "12345"),
        ("postgresql://shop:{}@db/shop is down", "p@ss#w?rd"),
        ("amqp://shop:{}@broker//", "ab/cd+ef=="),
        ("smtp://ada@example.org:{}@mail.example.org:587", "hunter2"),
        ("http://a:7701,http://shop:{}@[::1]:7702", "x" * 5000),
        ("Max retries exceeded with url: /me?access_token={} (Caused by a timeout)", "a.b-c_d"),
        ("501, url='http://h/a.png?X-Amz-Signature={0}&page=2&api_key={0}'", "abc%2F"),
        ("GET https://h/?city=Bern&amp;KEY={}.", "abc"),
        ("(https://h/?sv=1&sig={0}&accessKey={0}), retrying", "a)b"),
        ("postgresql://db/shop?sslpassword={0}&password={0}: refused", "hunter2"),
        ("https://h/callback#id_token={}", "abc"),
        ("Redirect location: '/login?next=%2Fr%3Ftoken%3D{}&page=2'", "abc"),
        ("https://h/?next=%2Fr%3Fa%3D1%26key%3D{}", "abc"),
        ("https://h/?authkey={0}&appkey={0}&jwt={0}&auth[token]={0}&auth%5Btoken%5D={0}", "abc"),
        ("https://h/?user[login][password]={0}&a%5B0%5D%5Bapi_key%5D={0}", "abc=="),
        ("[url=https://h/?key={}]", "abc"),
        ("{{'url':'http://shop:{}@db:5432'}}", "a,b|c'd"),
        ("http://shop:{}@db", "1,a"),
        ("docker://shop:{}@registry/nginx:1.25@sha256:ab12", "hunter2"),
        ("Invalid port: '{0}'\nCaused by ValueError: invalid literal for int() with base 10: '{0}'", "hunter2"),
        ("Failed to parse: 'shop:{}' is not a valid host or port", "hunter2"),
        ("No connection adapters were found for 'shop:{}@example.org:80/'", "hunter2"),
        ("NonHttpUrlClientError: shop:{}@example.org:80/", "hunter2"),
        ('invalid percent-encoded token: "{}"', "hunter%z"),
        ("failed to resolve host '{}@db'", "hunter2"),
    ],
    ids=lambda text: text[:30],
)
def test_only_the_secret_is_hidden(template: str, secret: str) -> None:
    assert without_secrets(template.format(secret)) == template.format("***")


@pytest.mark.parametrize(
    "text",
    [
        "404 for url: https://example.org/items/7?page=2&keyword=red&author=ada&monkey=1&tokens=5&key=",
        "no row with key=7, token=abc for ada@example.org at 12:30",
        "cannot fetch ssh://git@example.org:22/shop.git or https://example.org:8443/@ada",
        "https://ada@example.org/bot7:status",
        "git+ssh://git@example.org:shop/site.git@v1",
        "http://example.org:8080?email=ada@example.org",
        "docker://nginx:1.25@sha256:ab12",
        "ValueError: invalid literal for int() with base 10: 'seven'",
        "failed to resolve host 'db', and No connection adapters were found for 'example.org:80/'",
        "KeyError in row[name]=7, for mailto:ada@example.org",
        "http://[::1]:8080/@ada, file:///C:/ada@home",
        '{"url":"http://example.org:80","email":"ada@example.org"}',
        "{'url':'http://db:5432','by':'ada@example.org'}",
        "https://example.org,200,12:30:05,ada@example.org",
        "https://example.org|status:500|owner=ada@example.org",
        "https://example.org:8443|ada@example.org",
        "cache miss [key=user:42] [routing_key=orders.eu,status=500]",
        "cache[key]=rows[key==wanted]; rows[(a>1)&key==3]",
    ],
)
def test_a_text_without_a_secret_stays_as_it_is(text: str) -> None:
    assert without_secrets(text) == text


@given(
    before=st.text(string.printable),
    after=st.text(string.printable),
    secret=st.text(string.printable + "é", min_size=1),
    template=st.sampled_from(["https://ada:{}@example.org/a", "https://example.org/?a=1&api_key={}&b=2"]),
)
def test_an_escaped_secret_is_hidden_in_any_text(before: str, after: str, secret: str, template: str) -> None:
    url = template.format(quote(f"{secret}0", safe=""))
    assert f" {template.format('***')} " in without_secrets(f"{before} {url} {after}")


@given(st.lists(st.sampled_from([*'a1:/@?&=#"\\ \n,.', "://", "?key=", "http://a:", "Invalid port: '"])).map("".join))
def test_a_line_of_json_stays_valid(text: str) -> None:
    assert json.loads(without_secrets(json.dumps({"event": text, "to": "ada@example.org"}))).keys() == {"event", "to"}


@pytest.mark.parametrize(
    ("start", "repeated"),
    [
        ("", "://a:"),
        ("", "://"),
        ("://", "a"),
        ("://a:", "a:"),
        ("://a:", "1"),
        ("", "?a"),
        ("?", "a_"),
        ("?key=", "."),
        ("", "%3Fa"),
        ("", "failed to resolve host 'a"),
        ("Failed to parse: '", "a"),
        ("NonHttpUrlClientError: a:", "a:"),
    ],
)
def test_a_large_text_takes_linear_time(start: str, repeated: str) -> None:
    """A quadratic search would need hours for these, and so run into the timeout of every test."""
    text = start + repeated * (1_000_000 // len(repeated))
    assert without_secrets(text) == printable_urls(text) == text


@pytest.mark.parametrize("password", ["SECRET", "SECRET,SECRET", "SECRET/SECRET", 'SECRET "SECRET', "SECRET@SECRET"])
@pytest.mark.parametrize("template", ["raftq://shop:{}@a", "shop:{}@a:port", "http://a, http://shop:{}@b:port"])
def test_the_refusal_of_a_url_does_not_show_its_password(template: str, password: str) -> None:
    with pytest.raises(ValueError, match="is not the URL of a node") as caught:
        node_urls(template.format(password))
    assert "SECRET" not in str(caught.value)
    assert "shop:***@" in str(caught.value)


@pytest.mark.parametrize("rest", ["", "#a", "/a", "?a"])
def test_a_password_that_urllib_takes_for_a_port_is_hidden(rest: str) -> None:
    password = "secret".upper()
    with pytest.raises(InvalidURL) as opening:
        urlopen(f"http://shop:{password}{rest}@127.0.0.1/")
    with pytest.raises(ValueError, match="Port") as splitting:
        _ = urlsplit(f"http://shop:{password}#{rest}@127.0.0.1/").port

    for error in opening.value, splitting.value:
        assert password not in without_secrets("".join(traceback.format_exception(error)))
