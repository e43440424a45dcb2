"""Parses the URL of an outbox's database, in the forms of libpq and SQLAlchemy. Errors never show a password."""

import re
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import unquote, unquote_plus

_SCHEME = re.compile(r"(postgres|postgresql|postgis|sqlite)(\+\w+)?://", re.IGNORECASE)
#: Matches libpq's keyword form of a connection string: `host=db dbname=shop`.
_KEYWORDS = re.compile(r"\s*[a-z_]+\s*=")
#: Parameters of other drivers -> their names in libpq.
_ALIASES = {"ssl": "sslmode", "database": "dbname", "timeout": "connect_timeout"}
#: URL parameters that are ignored, because they configure only the application's own driver or pool.
_IGNORED = {
    "async_fallback",
    "command_timeout",
    "pgbouncer",
    "prepare_threshold",
    "prepared_statement_cache_size",
    "statement_cache_size",
}
_PADDING = " \t\r\n\ufeff"
_INVALID = "the URL of the outbox is invalid: write postgresql://user:password@host:5432/name"


class PostgresUrl(NamedTuple):
    #: Connection parameters of libpq.
    parameters: dict[str, Any]
    #: Schemas whose tables are served, or `*` for all. Empty: the tables that `search_path` finds.
    schemas: tuple[str, ...] = ()


def parse(url: Any) -> PostgresUrl | Path:
    """Return the PostgreSQL database, or the file of the SQLite database. Raises ValueError, and ImportError if the
    driver is missing.

    url: a string, or a `URL` of SQLAlchemy."""
    text = _from_sqlalchemy(url) if hasattr(url, "render_as_string") else unwrap(str(url))
    if found := _SCHEME.match(text):
        rest = text[found.end() :]
        return _sqlite(rest) if found[1].lower() == "sqlite" else _postgres(rest)
    if _KEYWORDS.match(text):
        return PostgresUrl(_libpq(text))
    scheme = text.partition("://")[0] if "://" in text else ""
    raise ValueError(
        f"the outbox needs the URL of a database, such as postgresql://user@host/name or sqlite:///file.db"
        f"{f', not {scheme}://' if re.fullmatch('[a-z0-9+]+', scheme) else ''}"
    )


def _from_sqlalchemy(url: Any) -> str:
    """Return the text of SQLAlchemy's `URL`. It writes a space in the query as +, and a plus as %2B."""
    location, mark, query = url.render_as_string(hide_password=False).partition("?")
    return unwrap(f"{location}{mark}{query.replace('+', '%20')}")


def unwrap(text: str) -> str:
    """Return a URL without the quotes, spaces and line end that an env file may leave around it.

    Only a pair of quotes is removed, since libpq's keyword form may end with a quote of its own: `password='a b'`.
    """
    text = text.strip(_PADDING)
    return text[1:-1].strip(_PADDING) if len(text) > 1 and text[0] == text[-1] and text[0] in "'\"" else text


def _sqlite(rest: str) -> Path:
    """Return the file of an SQLite database. Raises ValueError if the URL names no file.

    rest: the URL without its scheme, such as `/shop.db`, or `//var/shop.db` for an absolute path.
    """
    path, _, query = rest.partition("?")
    if not path.startswith("/") or path == "/":
        raise ValueError("name the file of the database: sqlite:///shop.db, or sqlite:////var/shop.db")
    name = unquote(path[1:])
    parameters = query.lower().split("&")
    if "uri=true" in parameters:
        name = name.removeprefix("file:")
    if name == ":memory:" or "mode=memory" in parameters:
        raise ValueError("a relay cannot open a database in memory: use a file, such as sqlite:///shop.db")
    return Path(name)


def _postgres(rest: str) -> PostgresUrl:
    """Parse a PostgreSQL URL into libpq parameters and the schemas to serve. `rest` is the URL without its scheme."""
    location, _, query = rest.partition("?")
    # Refuse a password with an unescaped special character. Part of it would be parsed as a host or port, and so leak
    # into the driver's error messages.
    if "@" in location.partition("/")[2] or location.count("@") > 1 or "@" in query or "#" in location:
        raise ValueError("the URL of the outbox has a character that must be escaped: write %40 for @, %2F for /")
    if ":***@" in location:
        raise ValueError("the URL of the outbox has *** instead of its password: pass engine.url, not str(engine.url)")
    # SQLAlchemy does not escape a space in a password or a name, and newer versions of libpq refuse it.
    parameters = _libpq("postgresql://" + location.replace(" ", "%20"))
    hosts: list[str] = []
    schemas: list[str] = []
    for pair in filter(None, query.split("&")):
        name, has_value, encoded = pair.partition("=")
        if not has_value:
            raise ValueError(_INVALID)
        # SQLAlchemy encodes a space as +, but for libpq + is a literal plus, which a password or a path may contain. So
        # + is decoded as a space only in `options`.
        name, value = _ALIASES.get(name, name), unquote_plus(encoded) if name == "options" else unquote(encoded)
        if name == "host":
            hosts.append(value)
        elif name == "schema":
            schemas += filter(None, value.split(","))
        elif name == "unix_sock":  # pg8000's parameter, such as /run/postgresql/.s.PGSQL.5432
            parameters["host"], _, parameters["port"] = value.rpartition("/.s.PGSQL.")
        elif name == "sslmode":
            parameters[name] = {"true": "require", "false": "disable"}.get(value.lower(), value)
        elif name == "requiressl":
            parameters["sslmode"] = "require" if value == "1" else "prefer"
        elif name not in _IGNORED:
            _check_parameter(name)
            parameters[name] = value
    return PostgresUrl(parameters | _hosts(hosts, parameters.get("port", "")), tuple(schemas))


def _hosts(hosts: list[str], default_port: str) -> dict[str, str]:
    """Convert SQLAlchemy's `host=a:5432&host=b:5433` to the lists of libpq."""
    matches = [re.fullmatch(r"([\w.-]+):(\d+)", host) for host in hosts]
    if not any(matches):
        return {"host": ",".join(hosts)} if hosts else {}
    return {
        "host": ",".join(match[1] if match else host for match, host in zip(matches, hosts, strict=True)),
        "port": ",".join(match[2] if match else default_port for match in matches),
    }


def _check_parameter(name: str) -> None:
    from psycopg import pq

    if name not in {option.keyword.decode() for option in pq.Conninfo.get_defaults()}:
        raise ValueError(
            f"the URL of the outbox has the parameter {name!r}, which libpq does not know: remove it, or write a "
            "setting of the server as options=-cNAME%3DVALUE"
        )


def _libpq(text: str) -> dict[str, Any]:
    try:
        import psycopg
        from psycopg.conninfo import conninfo_to_dict
    except ImportError as error:
        raise ImportError("to send from PostgreSQL, install psycopg: pip install 'psycopg[binary]'") from error
    try:
        return conninfo_to_dict(text)
    except psycopg.Error:  # the error's text may contain the password
        raise ValueError(_INVALID) from None
