"""Which parts of a text count as the secrets of URLs."""

import json
import string
import traceback
from http.client import HTTPConnection, InvalidURL
from unittest.mock import Mock
from urllib.parse import quote, urlsplit
from urllib.request import urlopen

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftq.common import url_secrets
from raftq.common.url_secrets import START_CHARACTERS, printable_urls, start_without_secrets, without_secrets
from raftq.common.urls import node_urls


@pytest.mark.sweep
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
        (r'{{"url":"https://h/x?a=1\u0026token={}"}}', "abc"),
        (r'{{"url":"postgresql:\/\/shop:{}@db\/shop"}}', "hunter2"),
        (r"b'postgresql:\\/\\/shop:{}@db'", "hunter2"),
        ("jdbc:sqlserver://h;user=shop;password={}", "hunter2"),
        ("DRIVER=SQL;UID=shop;PWD={};", "hunter2"),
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
        ("404 for url: https://example.org/services/T01AB2CD3EF/B04GH5IJ6KL/qZxT{}", "bWnRkLpVmYcHdGsJfAeU"),
        ("https://example.org/api/webhooks/112233445566778899/Kp3_{}?wait=true", "vR8mZq1LtY6wNc4-Hb9X"),
        ("https://example.org/IncomingWebhook/0f1e{0}/0f1e{0}, retrying", "2d3c4b5a69788796"),
        ("Max retries exceeded with url: /hooks/x7k2{} (Caused by a timeout)", "m9q4w1e8r5t3y6u0i2o4p8"),
        ("after connection broken by 'NewConnectionError()': /hooks/x7k2{}", "m9q4w1e8r5t3y6u0i2o4p8"),
        ('http://example.org:80 "POST /hooks/x7k2{} HTTP/1.1" 501', "m9q4w1e8r5t3y6u0i2o4p8"),
    ],
    ids=lambda text: text[:30],
)
def test_only_the_secret_is_hidden(template: str, secret: str) -> None:
    assert without_secrets(template.format(secret)) == template.format("***")


@pytest.mark.sweep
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
        "404 for url: https://example.org/v2/orders/3f2b8c1e-7a4d-4e9b-8c2f-1d5e6a7b8c9d/items/12345678901234567890123",
        "404 for url: https://example.org/commits/9c1f4e7a2b8d3056c7e9f1a4b6d8e0c2a5b7d9f1/hooks/7/deliveries",
        "Max retries exceeded with url: /notebooks/QuarterlyVATReport2026Q4.xlsx (Caused by a proxy)",
        "https://example.org/hooks/7?order=01JH8Z5Q3KXW7N2M9R4T6V8YBC s3://media/3f2b8c1e7a4d4e9b8c2f1d5e6a7b8c9d.pdf",
        'File "/srv/shop/webhooks/customer_subscription_updated.py", line 7',
    ],
)
def test_a_text_without_a_secret_stays_as_it_is(text: str) -> None:
    assert without_secrets(text) == text


@pytest.mark.sweep
@given(
    before=st.text(string.printable),
    after=st.text(string.printable),
    secret=st.text(string.printable + "é", min_size=1),
    template=st.sampled_from(["https://ada:{}@example.org/a", "https://example.org/?a=1&api_key={}&b=2"]),
)
def test_an_escaped_secret_is_hidden_in_any_text(before: str, after: str, secret: str, template: str) -> None:
    url = template.format(quote(f"{secret}0", safe=""))
    assert f" {template.format('***')} " in without_secrets(f"{before} {url} {after}")


NAMES = st.text(string.ascii_letters + string.digits + "-_", min_size=20, max_size=70)


@pytest.mark.sweep
@given(
    before=st.text(string.printable),
    after=st.text(string.printable),
    host=st.sampled_from(["https://example.org", "url: ", '"POST ']),
    webhook=st.sampled_from(["/hook/", "/api/Webhooks/1/", "/services/T01/B01/", "/triggers/T01/7/"]),
    secret=NAMES,
)
def test_the_secret_of_a_webhook_is_hidden_in_any_text(
    before: str, after: str, host: str, webhook: str, secret: str
) -> None:
    hidden = without_secrets(f"{before} {host}{webhook}{secret} {after}")
    assert f" {host}{webhook}{secret[:4]}*** " in hidden


@pytest.mark.sweep
@given(st.lists(NAMES.filter(lambda name: "hook" not in name.lower()), max_size=4).map("/".join))
def test_other_paths_stay_readable_beside_a_webhook(path: str) -> None:
    text = f"https://example.org/hooks/7 https://example.org/{path}"
    assert without_secrets(text) == text


def test_the_webhook_that_urllib_refuses_for_its_line_break_is_hidden() -> None:
    with pytest.raises(InvalidURL) as opening:
        HTTPConnection("127.0.0.1").putrequest("POST", f"/hooks/{'SECRET' * 4}\n")
    assert "'/hooks/SECR***\\n'" in without_secrets(str(opening.value))


@pytest.mark.sweep
@given(st.lists(st.sampled_from([*'a1:/@?&=#"\\ \n,.', "://", "?key=", "http://a:", "Invalid port: '"])).map("".join))
def test_a_line_of_json_stays_valid(text: str) -> None:
    assert json.loads(without_secrets(json.dumps({"event": text, "to": "ada@example.org"}))).keys() == {"event", "to"}


@pytest.mark.sweep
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
        ("hook/ ", "://a:"),
        ("hook/ ://", "a"),
        ("://", "/hook"),
        ("/services/T", "A"),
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


def searched_as_a_whole(text: str) -> str:
    """Apply each pattern to the whole text, without hints and blocks."""
    patterns = [url_secrets._TOKEN, url_secrets._PASSWORD, url_secrets._PIECE]
    patterns += [url_secrets._BAD_NUMBER] * bool(url_secrets._BAD_PORT.search(text))
    for pattern in patterns:
        text = pattern.sub(url_secrets._masked, text)
    text = url_secrets._PATH.sub(url_secrets._without_webhook_secret, text)
    return url_secrets._PARAMETER.sub(url_secrets._masked, text)


SECRET_TEXTS = [
    "postgres://shop:Q7Q7Q7@db/shop",
    "postgres://shop:Q7/Q7Q7@db/shop",
    f"https://{'Q7' * 10}@github.com/",
    f"https://api.telegram.org/bot1:{'Q7' * 10}/send",
    f"with url: /hooks/abcd{'Q7' * 10}",
    "/a?api_key=Q7Q7Q7&amp;auth[Token]=Q7Q7",
    "/a%3Fauth%5Bpasswd%5d%3dQ7Q7",
    "nonnumeric port: 'Q7Q7'",
    "Invalid port: 'Q7Q7'",
    "Port could not be cast to integer value as 'Q7Q7'",
    "Failed to parse: 'shop:Q7Q7'",
    'invalid percent-encoded token: "Q7%Q7"',
    "adapters were found for 'shop:Q7Q7@db'",
    "NonHttpUrlClientError: shop:Q7Q7@db",
    "failed to resolve host 'Q7Q7@db'",
    f"for int() with base 10: 'Q7Q7' {'and ' * 30} port can't be converted",
]


@pytest.mark.sweep
@pytest.mark.parametrize("secret", SECRET_TEXTS)
def test_neither_the_end_of_a_block_nor_the_cut_of_a_long_text_leaves_a_piece_of_a_secret(secret: str) -> None:
    for limit, hide in (1024, without_secrets), (START_CHARACTERS, start_without_secrets):
        for padding in range(limit - len(secret) - 2, limit + 2):
            hidden = hide(f"{'x' * padding} {secret} and more")
            assert not {"Q", "7"} & set(hidden), padding


@pytest.mark.sweep
@given(
    st.lists(
        st.sampled_from([*SECRET_TEXTS, *'@:/=" \n\\', "x" * 500, "x " * 250]) | st.text(string.printable, max_size=5),
        max_size=12,
    ).map("".join)
)
def test_the_fast_search_hides_what_the_patterns_find_in_the_whole_text(text: str) -> None:
    assert without_secrets(text) == searched_as_a_whole(text)


HINTED = url_secrets._TOKEN, url_secrets._PASSWORD, url_secrets._PIECE, url_secrets._PARAMETER


@pytest.mark.sweep
@given(st.one_of(st.from_regex(pattern, alphabet=string.printable) for pattern in HINTED))
def test_each_match_of_a_pattern_has_its_hint(text: str) -> None:
    assert without_secrets(text) == searched_as_a_whole(text)


def test_the_slow_patterns_search_only_the_blocks_that_may_have_a_secret(monkeypatch: pytest.MonkeyPatch) -> None:
    spies = {name: Mock(wraps=getattr(url_secrets, name)) for name in ("_TOKEN", "_PASSWORD", "_PIECE", "_PARAMETER")}
    for name, spy in spies.items():
        monkeypatch.setattr(url_secrets, name, spy)

    page = '<a href="https://shop.example/list?page=1&amp;size=20">the keywords</a> ' * 5000
    assert without_secrets(f"{page}https://a:b@c/?key=d {page}") == f"{page}https://a:***@c/?key=*** {page}"
    assert sum(len(call.args[1]) for spy in spies.values() for call in spy.sub.call_args_list) < 4000


def test_only_a_long_text_is_shortened() -> None:
    start = "x" * (START_CHARACTERS + 5)
    assert [start_without_secrets(text) for text in ("", "a b", start)] == ["", "a b", start]
    assert start_without_secrets(f"{start} rest") == f"{start} ..."
