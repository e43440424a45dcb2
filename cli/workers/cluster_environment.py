"""Tells an application's clients which cluster to use: flags first, then the application's settings, then ./data."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager

import click
from click.core import ParameterSource

from raftq.cli.common.connection import resolve_credentials, resolve_urls
from raftq.cli.workers.environ_fallbacks import environ_fallbacks
from raftq.client.connection import environment
from raftq.common.urls import DEFAULT_URL
from raftq.node.exit_codes import Fatal


@contextmanager
def cluster_defaults() -> Iterator[None]:
    """Import the application in this block. Raises Fatal.

    RAFTQ_URL is set only afterwards, because `load_dotenv()` does not replace a variable.
    """
    unreadable = None
    try:
        _offer_local_cluster()
    except Fatal as error:  # matters only if the application names no cluster
        unreadable = error

    with forced_namespace(namespace_flag()), environ_fallbacks(_local_variables()):
        yield

    if os.environ.get("RAFTQ_URL"):
        return
    if unreadable is not None:
        raise unreadable
    os.environ.update({name: value for name, value in _local_variables().items() if not os.environ.get(name)})


def _local_variables() -> dict[str, str]:
    sources = {"RAFTQ_URL": environment.LOCAL_URL_VARIABLE, "RAFTQ_CA": environment.LOCAL_CA_VARIABLE}
    return {name: value for name, source in sources.items() if (value := os.environ.get(source))}


def export_cluster_environment() -> None:
    """Like `cluster_defaults`, for a command that imports no application. Raises Fatal."""
    if (namespace := namespace_flag()) is not None:
        os.environ["RAFTQ_NAMESPACE"] = namespace
    _offer_local_cluster()


def namespace_flag() -> str | None:
    context = click.get_current_context()
    is_explicit = context.get_parameter_source("namespace") is ParameterSource.COMMANDLINE
    return context.meta["raftq.namespace"] if is_explicit else None


@contextmanager
def forced_namespace(namespace: str | None) -> Iterator[None]:
    """Apply the namespace during and after the block, even if the block overwrites RAFTQ_NAMESPACE."""
    if namespace is None:
        yield
        return

    os.environ["RAFTQ_NAMESPACE"] = namespace
    environment.forced_namespace = namespace
    try:
        yield
    finally:
        environment.forced_namespace = None
        os.environ["RAFTQ_NAMESPACE"] = namespace


def _offer_local_cluster() -> None:
    """Unless RAFTQ_URL is set, make the cluster in ./data the fallback of clients. Raises Fatal."""
    if os.environ.get("RAFTQ_URL"):
        return

    urls = resolve_urls()
    if urls[0] is DEFAULT_URL:  # a client without a URL also tries the other nodes of `raftq up`
        return

    ca_file = None if os.environ.get("RAFTQ_CA") else resolve_credentials().ca_file
    os.environ[environment.LOCAL_CA_VARIABLE] = environment.absolute_path(ca_file) or ""
    os.environ[environment.LOCAL_URL_VARIABLE] = ",".join(urls)
