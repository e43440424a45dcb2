"""Reads the client's default connection settings from the environment: RAFTQ_URL, RAFTQ_NAMESPACE, RAFTQ_TOKEN and
RAFTQ_CA.

Empty variables count as unset, since Docker Compose sets a variable without a value to the empty string.
"""

import json
import os
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple, Protocol
from weakref import WeakSet

from raftq.client.connection.event_loop_binding import delaying_forks
from raftq.client.log import Log
from raftq.client.validation import hidden
from raftq.common import units
from raftq.common.urls import DEFAULT_URL, local_address, node_urls

#: In these variables, `raftq worker` offers the cluster in ./data to the application and to its child processes.
LOCAL_URL_VARIABLE = "_RAFTQ_LOCAL_URL"
LOCAL_CA_VARIABLE = "_RAFTQ_LOCAL_CA"

#: The --namespace of `raftq worker`, while it imports an application that may overwrite RAFTQ_NAMESPACE.
forced_namespace: str | None = None

#: The file of `raftq up` and `raftq dev`. A larger file with that name is the project's own.
_CLUSTER_FILE = Path("data/cluster.json")
_CLUSTER_FILE_BYTES_MAX = 1 << 16

_log = Log("raftq.client")


class Access(NamedTuple):
    """The arguments of `AsyncClient` that come from the environment, other than the URLs."""

    namespace: str | None
    token: str | None
    ca_file: str | None


class _Reader(Protocol):
    def _forget_environment(self) -> None: ...


#: The clients that have taken their cluster from the environment.
readers: WeakSet[_Reader] = WeakSet()


def reload() -> None:
    """Make these clients read the environment again. An application's client outlives the test that first used it."""
    for reader in list(readers):
        reader._forget_environment()


def urls() -> str:
    """Return one or more URLs, separated by commas. The default is the first node of `raftq up`."""
    return os.environ.get("RAFTQ_URL") or os.environ.get(LOCAL_URL_VARIABLE) or DEFAULT_URL


def access(own_urls: str | Sequence[str] | None = None) -> Access:
    """`own_urls` are the URLs that the program has named, if any. Raises ValueError."""
    return Access(default_namespace(), hidden(variable("RAFTQ_TOKEN")), _ca_file(own_urls))


def default_namespace() -> str | None:
    """Unlike `access`, this never reads RAFTQ_URL, so a later `.env` file can still choose the cluster."""
    return forced_namespace or variable("RAFTQ_NAMESPACE")


def _ca_file(own_urls: str | Sequence[str] | None) -> str | None:
    """The CA file of the cluster in ./data applies only to a client of that cluster."""
    local_file = os.environ.get(LOCAL_CA_VARIABLE) or None
    ca_file = variable("RAFTQ_CA") or local_file
    if ca_file is None or ca_file != local_file:
        return ca_file

    local_urls = os.environ.get(LOCAL_URL_VARIABLE, "").split(",")
    used_urls = node_urls(own_urls or urls(), secure=True)
    is_local = any(url.replace("//localhost:", "//127.0.0.1:") in local_urls for url in used_urls)
    return ca_file if is_local else None


def absolute_path(file: str | Path | None) -> str | None:
    """Return the path by which a client still finds the file after the program has changed its working directory."""
    return None if file is None else str(Path(file).absolute())


def variable(name: str) -> str | None:
    """Return the value of an environment variable, or None if it is empty. Raises ValueError."""
    value = os.environ.get(name)
    if not value:
        return None
    return units.check_one_line(name, units.strip_quotes(value)) or None


def proxy_variable(url: str) -> str | None:
    """Return the name of a variable that makes other programs reach this URL through a proxy."""
    names = [name for stem in ("https", "http", "all") for name in (f"{stem}_proxy", f"{stem.upper()}_PROXY")]
    if not (found := [name for name in names if os.environ.get(name)]):
        return None
    with delaying_forks():
        from urllib.request import proxy_bypass_environment  # type: ignore[attr-defined] # slow to import

    scheme, _, rest = url.partition("://")
    if proxy_bypass_environment(rest.partition("/")[0]):  # NO_PROXY has this host
        return None
    return next((name for name in found if name.lower() == f"{scheme}_proxy"), found[0])


def warn_of_unused_local_cluster(seeds: Sequence[str]) -> None:
    """Commands prefer the cluster in ./data, and programs do not. The default port may be another project's."""
    if seeds[0] is not DEFAULT_URL:
        return

    local_urls = _urls_in_cluster_file()
    default_port = DEFAULT_URL.rpartition(":")[2]
    if local_urls and not any(url.endswith(f":{default_port}") for url in local_urls):
        _log.warning_once(
            f"this program uses {DEFAULT_URL}, but raftq's commands in this folder use the cluster in ./data: to use "
            f"that one, export RAFTQ_URL={','.join(local_urls)}"
        )


def _urls_in_cluster_file() -> list[str]:
    with suppress(OSError, ValueError, LookupError, TypeError, RecursionError):
        if _CLUSTER_FILE.is_file() and _CLUSTER_FILE.stat().st_size <= _CLUSTER_FILE_BYTES_MAX:
            nodes = json.loads(_CLUSTER_FILE.read_bytes())["nodes"]
            return node_urls([node["api_url"] for node in nodes])
    return []


def check_ignored_namespace(own_urls: str | Sequence[str], *, has_token: bool) -> None:
    """Call this for a client that was given URLs, but no namespace. Raises ValueError if it would miss the workers."""
    if (namespace := default_namespace()) in (None, "default"):
        return

    problem = (
        f"a client with a URL ignores RAFTQ_NAMESPACE={namespace}, unlike a Worker with a URL: pass "
        f"namespace={namespace!r} or namespace='default', or leave out the URL and set RAFTQ_URL"
    )
    # A token may name the same namespace, and another URL may belong to another cluster.
    if not has_token and not _names_other_nodes(own_urls):
        raise ValueError(problem)
    _log.warning_once(problem)


def _names_other_nodes(own_urls: str | Sequence[str]) -> bool:
    """Return whether the environment names a cluster, and none of these nodes."""
    # While `raftq worker` imports a program, reading a missing RAFTQ_URL would choose the cluster in ./data.
    text = urls() if "RAFTQ_URL" in os.environ else os.environ.get(LOCAL_URL_VARIABLE)
    if not text or text is DEFAULT_URL:
        return False

    try:
        named = node_urls(text)
    except ValueError:
        return True
    return set(map(local_address, named)).isdisjoint(map(local_address, node_urls(own_urls)))
