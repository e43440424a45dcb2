"""Tells an application's clients which cluster to use: flags first, then the application's settings, then ./data."""

from __future__ import annotations

import importlib
import os
from collections.abc import Iterator
from contextlib import contextmanager
from types import ModuleType

import click
from click.core import ParameterSource

from raftq.cli.common.connection import resolve_credentials, resolve_urls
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

    with forced_namespace(namespace_flag()):
        yield

    if os.environ.get("RAFTQ_URL"):
        return
    if unreadable is not None:
        raise unreadable
    _export_local_cluster()


def import_application(name: str) -> ModuleType:
    """Import a module. If it fails for lack of the cluster's variables, import it again with those of ./data."""
    try:
        return importlib.import_module(name)
    except Exception as error:
        lacks_variable = any(variable in str(error).upper() for variable in ("RAFTQ_URL", "RAFTQ_CA"))
        if not (lacks_variable and _export_local_cluster()):
            raise
    return importlib.import_module(name)


def _export_local_cluster() -> bool:
    """Return False if there is none, or if the application has named a cluster."""
    urls = os.environ.get(environment.LOCAL_URL_VARIABLE)
    if not urls or os.environ.get("RAFTQ_URL"):
        return False

    os.environ["RAFTQ_URL"] = urls
    if (ca_file := os.environ.get(environment.LOCAL_CA_VARIABLE)) and not os.environ.get("RAFTQ_CA"):
        os.environ["RAFTQ_CA"] = ca_file
    return True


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
