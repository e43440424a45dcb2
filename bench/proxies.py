"""Runs nginx or HAProxy in front of three nodes, with the configuration of docs/operating/proxies.md.

Only addresses and file names differ from the manual.
"""

import os
import re
import shutil
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from raftq.bench.connection import BenchmarkError
from raftq.common.node_process import RAFTQ

_MANUAL: Final = Path(__file__).resolve().parents[1] / "docs/operating/proxies.md"
_BLOCK_STARTS: Final = {"nginx": "```nginx\n(?=limit_req)", "haproxy": "```text\n(?=listen raftq)"}
_NGINX_FOLDERS: Final = ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")


def issue_certificate(folder: Path) -> dict[str, str]:
    """Create a CA and one certificate for the proxy and all nodes in `folder`. Return the nodes' settings for it."""
    subprocess.run([*RAFTQ, "tls", "dev", folder, "--node", "queue=127.0.0.1"], check=True, capture_output=True)
    shutil.copy(folder / "ca.crt", folder / "raftq-ca.crt")
    (folder / "queue.pem").write_text((folder / "queue.crt").read_text() + (folder / "queue.key").read_text())
    return {"api-tls-cert": str(folder / "queue.crt"), "api-tls-key": str(folder / "queue.key")}


@contextmanager
def running(name: str, folder: Path, port: int, nodes: Sequence[str]) -> Iterator[None]:
    """Run the proxy `name` at `port`. `folder` has the files from `issue_certificate`. Each node is `host:port`."""
    program = shutil.which(name, path=f"{os.environ['PATH']}:/usr/sbin")
    if program is None:
        raise BenchmarkError(f"{name} is not installed (Debian: apt-get install nginx-light haproxy)")
    [text] = re.findall(f"{_BLOCK_STARTS[name]}(.*?)```", _MANUAL.read_text(), re.DOTALL)
    text = re.sub(r"10\.0\.0\.(\d):7701", lambda address: nodes[int(address[1]) - 1], text)
    text = re.sub(":?443 ssl", f"127.0.0.1:{port} ssl", text.replace(f"/etc/{name}", str(folder)))
    file = folder / f"{name}.conf"
    command = [program, "-db", "-f", str(file)]
    if name == "nginx":
        folders = "".join(f"{kind}_temp_path {folder}/{kind};" for kind in _NGINX_FOLDERS)
        main = f"daemon off; master_process off; pid {folder}/pid; events {{}}"
        text = f"{main}\nhttp {{ access_log off; {folders}\n{text} }}"
        command = [program, "-e", "stderr", "-c", str(file)]
    file.write_text(text)
    with (folder / "proxy.log").open("wb") as log, subprocess.Popen(command, stdout=log, stderr=log) as process:
        try:
            yield
        finally:
            has_exited = process.poll() is not None
            process.kill()
            if has_exited:
                raise BenchmarkError(f"{name} has exited: {(folder / 'proxy.log').read_text()[-500:]}")
