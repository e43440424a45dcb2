import subprocess
import sys

import pytest

#: Needed only by a web application of aiohttp, by HTTPS, and for coloured tracebacks.
UNNEEDED = {"aiohttp.web", "cryptography.fernet", "rich.console"}
#: Import what `raftq node` does. Its settings are missing, so it ends there.
PROGRAM = """
import os, sys
before = dict(os.environ)
from raftq.cli import main
from raftq.cli.cluster import node
node.load_config = lambda *_: None
try:
    node.node.callback(None, False)
except AttributeError:
    assert not sys.modules["aiohttp.connector"]._SSL_CONTEXT_VERIFIED.get_ca_certs()
    assert os.environ == before
    print(*sys.modules)
"""


@pytest.mark.quick
def test_a_node_imports_at_its_start_only_what_most_nodes_need() -> None:
    """Each node on a machine has its own copy of all modules in memory."""
    ended = subprocess.run([sys.executable, "-P", "-c", PROGRAM], capture_output=True, text=True, check=True)
    imported = set(ended.stdout.split())
    assert {"raftq.node.lifecycle", "structlog.dev", "pysyncobj.encryptor"} <= imported
    assert UNNEEDED.isdisjoint(imported)
