"""The command `raftq trial`: runs one node without any configuration, for tests and for trying raftq. It is the test
server of `raftq.testing`, run in the foreground.

`raftq node` deliberately has no such default: a node that lost its settings must not start an empty cluster.
"""

from pathlib import Path

import click

from raftq.cli.common.option_types import FOLDER, Number
from raftq.cli.common.output import echo
from raftq.cli.main import interrupt_on_signals
from raftq.common.node_process import NotStarted
from raftq.node.exit_codes import Exit, Fatal
from raftq.node.settings import addresses
from raftq.testing.server import Server

_PORT = 7701
_STOP_SECONDS = 5.0


@click.command()
@click.option("--port", type=Number(1, 65_535), default=_PORT, show_default=True, help="Port for all clients.")
@click.option("--host", default="127.0.0.1", show_default=True, help="Address to listen on. Use :: for all addresses.")
@click.option("--data", type=FOLDER, help="Store the data in this folder. Without it, the node starts empty each time.")
def trial(port: int, host: str, data: Path | None) -> None:
    """Run a single node, for tests and for trying raftq.

    The node requires no token, and accepts any AWS access keys. Press Ctrl-C to stop it. To run a cluster of several
    nodes on this machine, use `raftq up`.
    """
    interrupt_on_signals()
    listen = f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
    server = Server(f"--api-listen={listen}", "--insecure", *_data_flags(data))
    try:
        with server:
            _print_banner(listen, port, data)
            try:
                reason = server.wait()
            except KeyboardInterrupt:
                server.stop(_STOP_SECONDS)
                return
    except KeyboardInterrupt:
        return
    except FileNotFoundError as error:  # `tempfile` has found no writable folder
        raise Fatal(Exit.CONFIG, f"{error.strerror}: set TMPDIR to a writable folder") from error
    except RuntimeError as error:
        raise _startup_error(error, port) from error
    raise Fatal(Exit.UNEXPECTED, f"the node has ended. The last line of its log: {reason}")


def _data_flags(data: Path | None) -> list[str]:
    return [] if data is None else [f"--data={data}", "--cluster-id=trial"]


def _print_banner(listen: str, port: int, data: Path | None) -> None:
    url = f"http://127.0.0.1:{port}"
    where = f"port {port} of every address" if addresses.is_wildcard(listen) else url
    data_text = "is deleted on exit: --data FOLDER keeps it" if data is None else f"stays in {data}"
    echo(f"""\
raftq runs a single node for trials, at {where}.
It needs no token, and accepts any AWS keys. Its data {data_text}.

Try it:
  curl -d hello {url}/q/jobs
""")


def _startup_error(error: RuntimeError, port: int) -> Fatal:
    if not isinstance(error, NotStarted):
        return Fatal(Exit.NOT_READY, str(error))
    if error.code == Exit.PORT_TAKEN:
        return Fatal(Exit.PORT_TAKEN, f"another program listens on port {port}: stop that, or choose another --port")
    return Fatal(next((code for code in Exit if code == error.code), Exit.NOT_READY), error.reason)
