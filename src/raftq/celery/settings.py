"""Reads the broker URL and `broker_transport_options`, and refuses the options that would have no effect."""

from __future__ import annotations

from typing import Final, NamedTuple

from celery.exceptions import ImproperlyConfigured
from kombu import Connection
from kombu.utils.url import url_to_parts

from raftq.client.connection import environment

DEFAULT_PORT: Final = 7701
_OWN_OPTIONS: Final = ("ca_file", "lease_seconds", "reverse_priorities", "timeout_seconds")
#: kombu reads these options, or copies them here from a retry policy. `confirm_publish` is always in effect.
_KOMBU_OPTIONS: Final = (
    *("max_retries", "interval_start", "interval_step", "interval_max", "connect_retries_timeout"),
    *("callback", "errback", "retry_errors", "on_revive", "confirm_publish"),
)


class Settings(NamedTuple):
    urls: str
    namespace: str | None
    token: str | None
    ca_file: str | None
    lease_seconds: float = 30.0
    timeout_seconds: float = 10.0
    reverse_priorities: bool = False


def read_settings(connection: Connection) -> Settings:
    """Parts that the URL lacks come from the environment. Raises ImproperlyConfigured."""
    options = {name: value for name, value in connection.transport_options.items() if name not in _KOMBU_OPTIONS}
    for name, value in options.items():
        if name not in _OWN_OPTIONS:
            raise ImproperlyConfigured(
                f"raftq has no option {name}: remove it from broker_transport_options. "
                f"Its options are {', '.join(_OWN_OPTIONS)}"
            )
        if name.endswith("_seconds") and not (isinstance(value, int | float) and value > 0):
            raise ImproperlyConfigured(f"the transport option {name} must be a positive number, not {value!r}")
    if connection.ssl:
        raise ImproperlyConfigured("raftq does not read broker_use_ssl: remove it, and use raftqs:// with ca_file")
    if connection.userid and not connection.password:
        raise ImproperlyConfigured("raftq has no user names: write the token after a colon, as in raftq://:TOKEN@host")
    # kombu switches between alternative URLs after an error. The client gets all of them, and finds the leader itself.
    if nodes := [url_to_parts(url) for url in connection.alt]:
        urls = ",".join(_node_url(node.scheme, node.hostname, node.port) for node in nodes)
        token = next((node.password for node in nodes if node.password), connection.password)
        path = next((node.path for node in nodes if node.path), connection.virtual_host)
    else:
        urls = connection.hostname and _node_url(connection.transport_cls, connection.hostname, connection.port)
        token, path = connection.password, connection.virtual_host
    defaults = environment.access()
    namespace = (path or "").strip("/") or defaults.namespace
    options.setdefault("ca_file", defaults.ca_file)
    return Settings(urls or environment.urls(), namespace, token or defaults.token, **options)


def _node_url(scheme: str, host: str | None, port: int | None) -> str:
    if scheme not in ("raftq", "raftqs") or not host:
        raise ImproperlyConfigured("write each node of the broker URL as raftq://host:port or raftqs://host:port")
    address = f"[{host}]" if ":" in host else host
    return f"{'https' if scheme == 'raftqs' else 'http'}://{address}:{port or DEFAULT_PORT}"
