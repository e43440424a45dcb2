"""Tells an application's clients which cluster to use: flags first, then the application's settings, then ./data."""

import os
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field

import click
from click.core import ParameterSource

from raftq.cli.common.connection import resolve_credentials, resolve_urls
from raftq.cli.workers.env_file import url_in_env_file
from raftq.cli.workers.environ_fallbacks import environ_fallbacks
from raftq.client.connection import development, environment
from raftq.client.log import Log
from raftq.common.urls import DEFAULT_URL, local_address, node_urls
from raftq.node.exit_codes import Fatal
from raftq.worker.worker import Worker, all_workers

_log = Log("raftq.worker")


@dataclass
class ApplicationImport:
    #: The workers that the import has found. The importing code adds them.
    workers: list[Worker] = field(default_factory=list)
    #: After the import: the variables that have been set for the cluster in ./data.
    exported: dict[str, str] = field(default_factory=dict)


@contextmanager
def cluster_defaults() -> Iterator[ApplicationImport]:
    """Import the application in this block. Raises Fatal.

    RAFTQ_URL is set only afterwards, because `load_dotenv()` does not replace a variable. It is not set for a worker of
    another cluster, since settings that the application reads later would prefer it to `.env`.
    """
    imported = ApplicationImport()
    had_url = bool(os.environ.get("RAFTQ_URL"))
    unreadable = None
    try:
        _offer_local_cluster()
    except Fatal as error:  # matters only if the application names no cluster
        unreadable = error

    local = _local_variables()
    unset = {name: value for name, value in local.items() if not os.environ.get(name)}
    with forced_namespace(namespace_flag()), environ_fallbacks(local):
        yield imported

    if development.is_active():
        check_development_settings([*imported.workers, *all_workers()])

    clusters = _clusters_of(imported.workers)
    if not os.environ.get("RAFTQ_URL"):
        if unreadable is not None:
            raise unreadable
        if all(_nodes(local.get("RAFTQ_URL", "")) & nodes for nodes in clusters):
            _export(local)

    imported.exported = {name: value for name, value in unset.items() if os.environ.get(name) == value}
    if not had_url:  # otherwise the user has overridden the file
        _warn_of_unused_env_file(clusters)


def check_development_settings(workers: Sequence[Worker]) -> None:
    """Raise `development.Refusal` if a setting or a worker names a node outside the development cluster."""
    named = {
        ".env": _nodes(url_in_env_file() or ""),
        "RAFTQ_URL": _nodes(os.environ.get("RAFTQ_URL", "")),
        "your code": set[str]().union(*_clusters_of(workers)),
    }
    for source, nodes in named.items():
        development.check_urls([f"http://{node}" for node in sorted(nodes)], source)


@contextmanager
def repeated_import(exported: Mapping[str, str]) -> Iterator[None]:
    """In a handler process, show the import the environment that the worker's import has seen."""
    for name in exported:
        os.environ.pop(name, None)
    with environ_fallbacks(exported):
        yield
    _export(exported)


def _export(variables: Mapping[str, str]) -> None:
    os.environ.update({name: value for name, value in variables.items() if not os.environ.get(name)})


def _clusters_of(workers: Sequence[Worker]) -> list[set[str]]:
    """Return the nodes of each client of these workers."""
    try:
        return [_nodes(urls) for worker in workers for urls in worker._cluster_urls()]
    except ValueError:  # the worker reports an invalid variable when it starts
        return []


def _nodes(urls: str | Sequence[str]) -> set[str]:
    """Return the host and port of each URL, or nothing if a URL is invalid."""
    try:
        return set(map(local_address, node_urls(urls)))
    except ValueError:
        return set()


def _warn_of_unused_env_file(clusters: Sequence[set[str]]) -> None:
    named = _nodes(url_in_env_file() or "")
    used = set[str]().union(*clusters)
    if named and used and named.isdisjoint(used):
        _log.warning(
            ".env has another RAFTQ_URL than the worker, which uses %s: to use the file, call load_dotenv() before "
            "you read any setting, or export the variable",
            ", ".join(sorted(used)),
        )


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
