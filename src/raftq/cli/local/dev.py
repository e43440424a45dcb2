"""The command `raftq dev`: runs a local node and a reloading worker in one terminal.

Like `raftq worker --reload`, it starts the worker by running its own command line again.
"""

import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any

import click

from raftq.cli.common.connection import LOCAL_CLUSTER
from raftq.cli.common.output import echo
from raftq.cli.local.dev_cluster import DevCluster, dev_cluster
from raftq.cli.local.dev_reloader import DevReloader
from raftq.cli.main import interrupt_on_signals
from raftq.cli.server_extra import require_server_extra
from raftq.cli.workers.cluster_environment import check_development_settings
from raftq.cli.workers.log_setup import LogFlags, adjust_logging, setup_logging
from raftq.cli.workers.reloader import attach_to_reloader
from raftq.cli.workers.worker import worker
from raftq.client.connection import development
from raftq.node.exit_codes import Exit, Fatal

_WORKER_PARAMETERS = [each for each in worker.params if each.name not in ("reload", "until_empty")]


@click.command(params=_WORKER_PARAMETERS)
@click.option("--reset", is_flag=True, help="Begin without the jobs, queues and schedules of earlier runs.")
def dev(reset: bool, **options: Any) -> None:
    """Run a node and a reloading worker, for development.

    MODULE[:NAME] names the worker, as for `raftq worker`. The node keeps its data in ./data. If `raftq up` runs a
    cluster there, only the worker is started. When a Python file changes, and on Ctrl-C, running jobs return to their
    queues without a failure.

    The command refuses any other cluster, a cluster with tokens, and an outbox whose database has another host than
    localhost. It takes no rows from a database in which a relay outside `raftq dev` is running, even through a tunnel.
    """
    options["grace"] = options["grace"] or 0.0
    with _refusals_as_fatal():
        if attach_to_reloader():
            assert worker.callback is not None
            worker.callback(reload=False, until_empty=False, **options)
        else:
            with suppress(KeyboardInterrupt):
                _run_cluster_and_workers(reset, options)


def _run_cluster_and_workers(reset: bool, options: dict[str, Any]) -> None:
    require_server_extra()
    interrupt_on_signals()
    setup_logging(options["log_format"] or "text")
    adjust_logging(LogFlags(options["log_format"], options["log_level"]), is_development=True)

    with dev_cluster(_restrict_to, reset=reset) as cluster:
        reloader = DevReloader(options["grace"] + (options["cleanup"] or 0.0), cluster.supervise)
        _print_banner(cluster, can_reload=reloader.can_reload)
        reloader.run()

    if reloader.exit_code:
        raise SystemExit(reloader.exit_code)  # the worker has printed the reason


def _restrict_to(urls: list[str]) -> None:
    os.environ[development.NODES_VARIABLE] = ",".join(urls)
    check_development_settings([])


def _print_banner(cluster: DevCluster, *, can_reload: bool) -> None:
    data = "kept until --reset" if cluster.is_own else "of the cluster that another command runs"
    echo("raftq dev is for development only: it has no tokens, and only this machine can reach it.")
    echo(f"  dashboard  {cluster.urls[0]}")
    echo(f"  data       ./{LOCAL_CLUSTER}, {data}")
    if not can_reload:
        echo("To restart the worker whenever you save a file: pip install watchfiles")


@contextmanager
def _refusals_as_fatal() -> Iterator[None]:
    """Give a refusal its own message and exit code, whichever error it has caused on its way here."""
    try:
        yield
    except Exception as error:
        cause: BaseException | None = error
        while cause is not None and not isinstance(cause, development.Refusal):
            cause = cause.__context__
        if cause is None:
            raise
        raise Fatal(Exit.CONFIG, str(cause)) from error
