"""The URLs that the manuals of libpq, psycopg and SQLAlchemy show."""

from pathlib import Path

import pytest
from sqlalchemy import URL

from raftq.outbox import urls


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("url", "error"),
    [
        ("shop.db", "such as postgresql://user@host/name or sqlite:///file.db$"),
        ("mysql+pymysql://ada:secret@host/name", r"not mysql\+pymysql://$"),
        ("ada:secret://x", r"file.db$"),
        ("sqlite://", "name the file"),
        ("sqlite://shop.db", "name the file"),
        ("postgresql://ada:sec/ret@host/name", "write %40 for @, %2F for /"),
        ("postgresql://ada:sec@ret@host/name", "write %40 for @, %2F for /"),
        ("postgresql://ada:sec?ret@host/name", "write %40 for @, %2F for /"),
        ("postgresql://ada:sec#ret@host/name", "write %40 for @, %2F for /"),
        ("postgresql://ada:sec%ret@host/name", "is invalid: write postgresql://"),
        ("postgresql://ada:secret@host/name?pool_size=1", "'pool_size', which libpq does not know: remove it"),
        ("postgresql://ada:***@host/name", r"pass engine\.url"),
        ("password=secret nonsense", "is invalid: write postgresql://"),
        ("sqlite:///:memory:", "use a file"),
        ("sqlite:///file:shop?mode=memory&uri=true", "use a file"),
    ],
)
def test_a_wrong_url_is_refused_without_showing_its_password(url: str, error: str) -> None:
    with pytest.raises(ValueError, match=error) as raised:
        urls.parse(url)
    assert "sec" not in str(raised.value)


@pytest.mark.parametrize("scheme", ["postgresql", "postgres", "postgresql+asyncpg", "postgresql+psycopg"])
def test_urls_of_all_drivers_are_understood(scheme: str) -> None:
    parsed = urls.parse(f"{scheme}://ada:p%40ss@host:5433/shop?ssl=require")
    assert isinstance(parsed, urls.PostgresUrl)
    assert parsed.parameters == {
        "user": "ada",
        "password": "p@ss",
        "host": "host",
        "port": "5433",
        "dbname": "shop",
        "sslmode": "require",
    }


@pytest.mark.parametrize(
    ("url", "parameters"),
    [
        ("host=db dbname='my shop'", {"host": "db", "dbname": "my shop"}),
        ("postgresql+psycopg2:///?host=a:5433&host=b&host=c:1", {"host": "a,b,c", "port": "5433,,1"}),
        ("postgresql+psycopg2:///?host=a&host=b", {"host": "a,b"}),
        ("postgresql:///?host=a,b&port=1,2", {"host": "a,b", "port": "1,2"}),
        ("postgresql:///?host=/cloudsql/project:region:1", {"host": "/cloudsql/project:region:1"}),
        ("postgresql+asyncpg://a?prepared_statement_cache_size=0&ssl=true", {"host": "a", "sslmode": "require"}),
        ("postgresql+pg8000:///?unix_sock=/run/pg/.s.PGSQL.5433", {"host": "/run/pg", "port": "5433"}),
        ("postgis://a?password=b+c", {"host": "a", "password": "b+c"}),
        (
            URL.create("postgresql+psycopg", "ada", "p@ss/", query={"options": "-c search_path=a"}),
            {"user": "ada", "password": "p@ss/", "options": "-c search_path=a"},
        ),
    ],
)
def test_a_url_is_translated_for_libpq(url: str | URL, parameters: dict[str, str]) -> None:
    assert urls.parse(url) == urls.PostgresUrl(parameters)


def test_a_url_may_name_schemas() -> None:
    assert urls.parse("postgresql://a?schema=acme,sales") == urls.PostgresUrl({"host": "a"}, ("acme", "sales"))


@pytest.mark.parametrize("url", ["sqlite+aiosqlite:////var/a.db?timeout=3", "sqlite:///file:/var/a.db?uri=true"])
def test_a_url_of_sqlite_names_its_file(url: str) -> None:
    assert urls.parse(url) == Path("/var/a.db")


@pytest.mark.parametrize("form", ["{}\r", '"{}"', '"{}"\r\n', "\ufeff {} "])
@pytest.mark.parametrize("url", ["sqlite:///shop.db", "postgresql://db/shop?schema=a", "host=db password='a b'"])
def test_quotes_and_line_ends_of_an_env_file_are_not_part_of_the_url(form: str, url: str) -> None:
    assert urls.parse(form.format(url)) == urls.parse(url)


def test_the_values_of_an_engine_url_keep_their_spaces_and_plus_signs():
    url = URL.create("postgresql+psycopg", "a d+a", "p w+d", database="my shop", query={"host": "/my c++ sockets"})
    expected = {"user": "a d+a", "password": "p w+d", "dbname": "my shop", "host": "/my c++ sockets"}
    assert urls.parse(url).parameters == expected
