"""A node as a service: its address may be late, and its package may be replaced while it runs."""

import asyncio
import re
import subprocess
import sys
from pathlib import Path

import pytest

from raftq.node import listen_sockets
from raftq.node.settings import config_sources

#: A node with TLS imports this module at its start, and other nodes never do. Only clients use the exports.
NEVER_LATE = {"raftq.node.credentials.certificates", "raftq.exports"}
LIST_MODULES = """
import sys, raftq.node.main
for name, module in list(sys.modules.items()):
    print(name, getattr(module, "__file__", None))
"""
SERVE_WITHOUT_FILES = """
import asyncio, sys
from types import SimpleNamespace
from raftq.api.dashboard import dashboard_page
from raftq.api.openapi import docs_page

def refuse_files(event, arguments):
    assert event not in ("open", "os.listdir", "os.scandir"), arguments

docs_page.open_assets()
sys.addaudithook(refuse_files)
for page, name in [(dashboard_page, "main.js"), *((docs_page, name) for name in docs_page.ASSETS)]:
    assert asyncio.run(page.asset(SimpleNamespace(parameters=[name], request=SimpleNamespace(headers={})))).body
"""


@pytest.mark.slow
def test_a_running_node_imports_only_from_the_standard_library():
    output = subprocess.check_output([sys.executable, "-P", "-c", LIST_MODULES], text=True)
    files = dict(line.split(" ", 1) for line in output.splitlines())
    source = "".join(Path(file).read_text() for name, file in files.items() if name.startswith("raftq"))
    late = set(re.findall(r"(?m)^ +import ([\w.]+)(?:$|  #| as )", source))
    late |= set(re.findall(r'import_module\("([\w.]+)"\)', source))
    for module, names in re.findall(r"(?m)^ +from ([\w.]+) import ([\w, ]*)", source):
        is_package = module.startswith("raftq") and files.get(module, "").endswith("__init__.py")
        late |= {f"{module}.{name.strip()}" for name in names.split(",")} if is_package else {module}
    assert {name for name in late - files.keys() if name.split(".")[0] not in sys.stdlib_module_names} == NEVER_LATE


@pytest.mark.slow
def test_a_running_node_opens_no_file_to_serve_its_pages():
    subprocess.run([sys.executable, "-P", "-c", SERVE_WITHOUT_FILES], check=True)


@pytest.mark.parametrize("setting", listen_sockets.SETTINGS)
@pytest.mark.parametrize("appears", [True, False])
def test_a_node_waits_for_its_address_until_it_appears_or_the_node_is_stopped(setting, appears, monkeypatch, caplog):
    config = config_sources.load({"node_id": "n1", "cluster_id": "c", "data": "/d", setting: "192.0.2.1:7000"}, {})
    monkeypatch.setattr(listen_sockets, "_POLL_SECONDS", 0)

    async def scenario():
        stop = asyncio.get_running_loop().create_future()
        waiting = asyncio.ensure_future(listen_sockets.wait_for_addresses(config, stop))
        for _ in range(20):
            await asyncio.sleep(0)
        assert not waiting.done()
        if appears:
            monkeypatch.setattr(listen_sockets, "why_missing", lambda _: "")
        else:
            stop.set_result("SIGTERM")
        await waiting

    asyncio.run(scenario())
    [warning] = [line for line in caplog.messages if "192.0.2.1:7000" in line]
    assert setting in warning
