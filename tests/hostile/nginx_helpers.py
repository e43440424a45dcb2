import os
import shutil
import socket
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.support.missing import skip_or_fail

#: The part of nginx's configuration that the documents leave to the distribution.
MAIN = """
{user}
daemon off;
pid {folder}/nginx.pid;
error_log stderr;
events {{}}
http {{
    access_log off;
    client_body_temp_path {folder}/body;
    proxy_temp_path {folder}/proxy;
    fastcgi_temp_path {folder}/fastcgi;
    uwsgi_temp_path {folder}/uwsgi;
    scgi_temp_path {folder}/scgi;
    {site}
}}
"""


@contextmanager
def nginx(site: str, port: int, folder: Path) -> Iterator[None]:
    """Run nginx with this site, which listens at `port`."""
    program = shutil.which("nginx", path=f"{os.environ['PATH']}:/usr/sbin")
    if program is None:
        missing = "nginx is not installed (Debian: apt-get install nginx-light)"
        skip_or_fail(missing)
    user = "user root;" if os.geteuid() == 0 else ""  # its workers must reach the folder of this test
    configuration = folder / "nginx.conf"
    configuration.write_text(MAIN.format(user=user, folder=folder, site=site))
    command = [program, "-p", str(folder), "-c", str(configuration)]
    checked = subprocess.run([*command, "-t"], capture_output=True, text=True)
    assert checked.returncode == 0, checked.stderr
    with subprocess.Popen(command) as running:
        while running.poll() is None:
            try:
                socket.create_connection(("127.0.0.1", port)).close()
                break
            except ConnectionRefusedError:
                continue
        assert running.poll() is None
        try:
            yield
        finally:
            running.terminate()
