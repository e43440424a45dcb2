"""Keeps the worker of `raftq dev`, and each process that it starts, away from production.

Clients and outboxes call these checks when they are created. In any other program, the checks do nothing.
"""

import ipaddress
import os
import socket
from collections.abc import Iterable, Mapping
from typing import Any

from raftq.common.urls import local_address

#: Set by `raftq dev`: the URLs of its cluster, separated by commas.
NODES_VARIABLE = "_RAFTQ_DEV_NODES"


class Refusal(ValueError):
    """`raftq dev` was pointed at a cluster or a database that may be in production."""


def is_active() -> bool:
    return bool(os.environ.get(NODES_VARIABLE))


def check_urls(urls: Iterable[str], source: str) -> None:
    """Raise Refusal if one of these results of `node_url` is not a node of `raftq dev`. `source` has named them."""
    if not is_active():
        return

    own = [local_address(url) for url in os.environ[NODES_VARIABLE].split(",")]
    for address in map(local_address, urls):
        if address not in own:
            raise Refusal(
                f"raftq dev serves only its own cluster, at {own[0]}, but {source} names {address}: "
                "remove that address, or use raftq worker"
            )


def check_database(name: str, parameters: Mapping[str, Any], *, is_postgres: bool) -> None:
    """Raise Refusal unless the outbox's database has an address of this machine, which may still be a tunnel.

    `parameters` have the names of libpq.
    """
    if not is_active():
        return

    for key in ("service", "hostaddr", "host"):
        values = _parameter(parameters, key, is_postgres=is_postgres).split(",")
        others = [value for value in values if value and (key == "service" or not _is_this_machine(value))]
        if others:
            raise Refusal(
                f"raftq dev would move the outbox rows of {name}, with the {key} {others[0]}, into its own cluster: "
                "use a database on localhost, or use raftq worker"
            )


def describe_database(name: str, parameters: Mapping[str, Any], *, is_postgres: bool) -> str:
    """Return the name and the address of a database, without its credentials."""
    values = {key: _parameter(parameters, key, is_postgres=is_postgres) for key in ("hostaddr", "host", "port")}
    address = ", ".join(f"{key} {value}" for key, value in values.items() if value)
    return f"{name} ({address})" if address else name


def _parameter(parameters: Mapping[str, Any], key: str, *, is_postgres: bool) -> str:
    variable = os.environ.get(f"PG{key.upper()}") if is_postgres else None
    return str(parameters.get(key) or variable or "")


def _is_this_machine(host: str) -> bool:
    is_unix_socket = host.startswith(("/", "@"))
    is_localhost = host.lower().rpartition(".")[2] == "localhost"
    if is_unix_socket or is_localhost or host.lower() == socket.gethostname().lower():
        return True

    try:
        address = ipaddress.ip_address(host)
    except ValueError:
        return False
    return address.is_loopback or address.is_unspecified
