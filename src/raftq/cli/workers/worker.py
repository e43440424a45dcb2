"""The command `raftq worker`: imports an application's `Worker` and runs it until it is stopped."""

import asyncio
import os
import signal

import click

from raftq.cli.common.connection import namespace_option
from raftq.cli.common.name_arguments import queue_option
from raftq.cli.common.option_types import Duration, Number, Size
from raftq.cli.workers.cluster_environment import cluster_defaults, namespace_flag
from raftq.cli.workers.loading import check_namespace, load_worker, pass_flags_to_processes
from raftq.cli.workers.log_setup import LogFlags, adjust_logging, logging_defaults, setup_logging
from raftq.cli.workers.outbox_option import (
    OUTBOX_VARIABLE,
    attach_relay,
    has_outbox_variable,
    obey_late_variable,
    outbox_option,
)
from raftq.cli.workers.process_exit import exit_if_threads_hang, exit_now, replace_default_executor, wind_down
from raftq.cli.workers.reloader import Reloader, attach_to_reloader, require_reloading
from raftq.client.errors import Refused
from raftq.client.log import Log
from raftq.common.terminals import flush_each_line
from raftq.node.exit_codes import Exit, Fatal
from raftq.worker.os_signals import exit_cleanly
from raftq.worker.processes.messages import NotStarted
from raftq.worker.threads.thread_pool import cancel_other_tasks
from raftq.worker.worker import Worker


@click.command()
@click.argument("worker", metavar="MODULE[:NAME]")
@queue_option(
    "--queue",
    "queues",
    multiple=True,
    help="Process only this queue. May be repeated.  [all queues of its tasks and handlers]",
)
@click.option(
    "--concurrency",
    type=Number(1),
    metavar="N",
    help="Maximum number of jobs that run at a time for each queue, unless its tasks or handlers set their own.",
)
@click.option(
    "--total-concurrency",
    type=Number(1),
    metavar="N",
    help="Maximum number of jobs that run at a time for all queues together.  [no limit]",
)
@click.option(
    "--processes",
    type=Number(1),
    metavar="N",
    help="Run tasks and handlers that are not async in N processes, one job at a time in each.",
)
@click.option("--max-jobs-per-process", type=Number(1), metavar="N", help="Replace a process after N jobs.  [no limit]")
@click.option(
    "--max-process-memory",
    type=Size(1),
    help="Replace a process that uses more memory than this after a job, such as 2GiB.  [no limit]",
)
@click.option("--grace", type=Duration(0), help="How long running jobs get to finish after SIGTERM.")
@click.option(
    "--cleanup",
    type=Duration(0),
    help="After the grace period, interrupt the jobs in processes, and give them this long to clean up.  "
    "[default: kill them at once]",
)
@click.option(
    "--until-empty", is_flag=True, help="Exit when the worker's queues have no messages, not even delayed ones."
)
@click.option("--name", help="Show the worker as NAME@HOST:PID.  [RAFTQ_WORKER_NAME]")
@click.option("--app-version", help="Version of your application, for lists and charts.  [RAFTQ_APP_VERSION]")
@outbox_option
@click.option("--health-port", type=Number(0, 65535), help="Port for /healthz and /metrics.")
@click.option("--health-host", help="Address for /healthz and /metrics.  [127.0.0.1]")
@click.option(
    "--log-format", type=click.Choice(["text", "json"]), help="Format of the log.  [the application's, or text]"
)
@click.option(
    "--log-level",
    type=click.Choice(["debug", "info", "warning", "error"], case_sensitive=False),
    help="Lowest level in the log. With debug, each finished job gets a line, as in a terminal.  "
    "[the application's, or info]",
)
@click.option(
    "--reload",
    is_flag=True,
    help="For development: restart when a Python file in the current folder changes. Running jobs are released at "
    "once, unless you add --grace.",
)
@namespace_option
def worker(
    worker: str,
    queues: tuple[str, ...],
    concurrency: int | None,
    total_concurrency: int | None,
    processes: int | None,
    max_jobs_per_process: int | None,
    max_process_memory: int | None,
    grace: float | None,
    cleanup: float | None,
    until_empty: bool,
    name: str | None,
    app_version: str | None,
    outbox: str | None,
    health_port: int | None,
    health_host: str | None,
    log_format: str | None,
    log_level: str | None,
    reload: bool,
) -> None:
    """Run a worker that is defined in a Python module.

    MODULE:NAME names a raftq.Worker, such as `tasks:worker`. MODULE alone is enough if it has only one worker, or
    imports the tasks of only one. The module is searched in the current folder first.

    On SIGTERM or Ctrl-C, the worker lets running jobs finish. On a second signal, it releases their messages
    instead.

    The worker connects to the nodes that the program specifies. If the program specifies none, the worker uses
    RAFTQ_URL with RAFTQ_TOKEN and RAFTQ_CA. Without RAFTQ_URL, it uses the cluster in ./data.

    \b
    Example of a tasks.py:
      from raftq import Worker
      worker = Worker()
      @worker.task
      def greet(name: str) -> None:
          print("hello,", name)

    Any program can then import `greet`, and call `greet.enqueue("ada")`.
    """
    log_flags = LogFlags(log_format, log_level)
    if reload:
        grace = grace or 0.0
        if not attach_to_reloader():
            setup_logging(log_format or "text")
            adjust_logging(log_flags)
            require_reloading()
            Reloader(grace + (cleanup or 0.0)).run()
            return

    flush_each_line()
    # PID 1 of a container ignores SIGTERM without a handler, and importing the application may take long.
    signal.signal(signal.SIGTERM, exit_cleanly)
    outer_variables = dict(os.environ)
    if (namespace := namespace_flag()) is not None:
        outer_variables["RAFTQ_NAMESPACE"] = namespace
    with logging_defaults(log_flags), cluster_defaults() as imported:
        loaded = load_worker(worker)
        imported.workers.append(loaded)
    signal.signal(signal.SIGTERM, exit_cleanly)  # importing the application may have replaced the signal handlers
    signal.signal(signal.SIGINT, signal.default_int_handler)

    check_namespace(loaded)
    pass_flags_to_processes(loaded, log_flags, imported.exported)
    loaded.concurrency = concurrency or loaded.concurrency
    loaded.total_concurrency = total_concurrency or loaded.total_concurrency
    loaded.processes = processes or loaded.processes
    loaded.max_jobs_per_process = max_jobs_per_process or loaded.max_jobs_per_process
    loaded.max_process_memory_bytes = max_process_memory or loaded.max_process_memory_bytes
    loaded.grace_seconds = loaded.grace_seconds if grace is None else grace
    loaded.cleanup_seconds = loaded.cleanup_seconds if cleanup is None else cleanup
    loaded.health_port = loaded.health_port if health_port is None else health_port
    loaded.health_host = health_host or loaded.health_host
    loaded._name = name or loaded._name
    loaded._app_version = app_version or loaded._app_version
    if outbox:
        attach_relay(loaded, outbox)
    elif has_outbox_variable() and OUTBOX_VARIABLE not in outer_variables:
        obey_late_variable(loaded, outer_variables | imported.exported)
    loaded.counts.on_abandoned_calls = replace_default_executor
    try:
        run_worker(loaded, until_empty, queues)
    except Exception as error:
        if not wind_down(loaded.counts.leftovers):
            Log("raftq.worker").error("the worker has failed: %s", error, exc_info=not isinstance(error, Fatal))
            exit_now(error.code if isinstance(error, Fatal) else Exit.UNEXPECTED)
        raise
    exit_if_threads_hang(Exit.STOPPED)


def run_worker(loaded: Worker, until_empty: bool, queues: tuple[str, ...]) -> None:
    """Run the worker in a new event loop. Raises Fatal, or the exception of a hook."""
    try:
        loaded._run_lazy_imports(queues)
        runner = asyncio.Runner()
        runner.run(loaded.run(until_empty=until_empty, queues=queues))
        runner.run(cancel_other_tasks())
        runner.run(runner.get_loop().shutdown_asyncgens())  # while they can still use executors
        if not wind_down(loaded.counts.leftovers):  # before `close`, which waits for the default executor
            exit_now(Exit.STOPPED)
        runner.close()
    except Refused as error:
        raise Fatal(Exit.REFUSED, str(error)) from error
    except OSError as error:
        if loaded.health_port is None or isinstance(error, ConnectionError):  # not a failure to bind the health port
            raise
        line = f"cannot serve /healthz on port {loaded.health_port}: {error.strerror}"
        raise Fatal(Exit.PORT_TAKEN, line) from error
    except ValueError as error:
        raise Fatal(Exit.USAGE, str(error)) from error
    except NotStarted as error:
        raise Fatal(Exit.UNEXPECTED, str(error)) from error
    except SystemExit as error:
        Log("raftq.worker").error(
            "a task of the program called sys.exit(%r): its messages count as failed when their leases expire",
            error.code,
        )
        exit_now(error.code if isinstance(error.code, int) and error.code else Exit.UNEXPECTED)
