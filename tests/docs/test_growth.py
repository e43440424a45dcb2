"""The program and the proxy of docs/operating/growth.md divide messages and requests between two clusters."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from raftq import Client
from raftq.testing import Server
from tests.docs.blocks import ROOT, of

PROGRAM, MAP = (block.text for block in of(ROOT / "docs/operating/growth.md"))


@pytest.mark.slow
def test_each_customer_has_one_cluster(raftq_server: Server) -> None:
    with Server() as other:
        urls = [raftq_server.url, other.url]
        environment = os.environ | {"EAST_URL": urls[0], "WEST_URL": urls[1]}
        subprocess.run([sys.executable, "-P", "-c", PROGRAM], env=environment, check=True)
        found = []
        for url in urls:
            with Client(url) as client:
                found.append({message.body["to"] for message in client.lease("bills", max=10)})
    assert all(found)
    assert sorted(found[0] | found[1]) == ["ada", "bob", "eve", "joe"]
    assert found[0].isdisjoint(found[1])


def test_the_map_finds_the_cluster_by_namespace_and_by_host(tmp_path: Path) -> None:
    """nginx accepts the map, and its expressions match what the comments beside them say."""
    expressions = re.findall(r"^ +~(\S+) +mail;", MAP, re.MULTILINE)
    chosen = {
        text: any(re.search(one, text) for one in expressions) for text in ("mail:a.example", ":mail.queue.example")
    }
    assert chosen == dict.fromkeys(chosen, True)
    assert not any(re.search(one, text) for one in expressions for text in (":a.example", "mailing:mail.example"))
    nginx = shutil.which("nginx", path=f"{os.environ['PATH']}:/usr/sbin")
    if nginx is None:
        pytest.skip("nginx is not installed")
    settings = tmp_path / "nginx.conf"
    settings.write_text(f"pid {tmp_path}/pid; events {{}} http {{ access_log off; {MAP} }}")
    checked = subprocess.run([nginx, "-t", "-p", tmp_path, "-c", settings], capture_output=True, text=True, check=False)
    assert "syntax is ok" in checked.stderr, checked.stderr
