"""Checks that the packages of the extra `server` are installed, before a command starts nodes that need them."""

from importlib.util import find_spec

from raftq.node.exit_codes import Exit, Fatal

#: The modules without which a node does not start.
_MODULES = ("cramjam", "cronsim", "cryptography", "lmdb", "prometheus_client", "pysyncobj", "structlog", "xxhash")
#: A command with raftq's name could install someone else's package from an index.
INSTALL_ADVICE = "reinstall raftq from the same source, with the extra [server] (docs/getting-started/install.md)"


def require_server_extra() -> None:
    """Raises Fatal."""
    if missing := [name for name in _MODULES if find_spec(name) is None]:
        raise Fatal(Exit.CONFIG, f"a node needs {', '.join(missing)}: {INSTALL_ADVICE}")
