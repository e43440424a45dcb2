"""Entry point of the `raftq` console script: checks the OS, runs the command, and turns every error into one line."""

import errno
import os
import signal
import sys
from typing import TYPE_CHECKING, NoReturn

from raftq.common.terminals import escape_lines
from raftq.node.exit_codes import Exit, Fatal

if TYPE_CHECKING:
    from types import FrameType

    import click

#: Errno values of a failed write to stdout: the disk is full, or the terminal was closed.
_STDOUT_ERRORS = (errno.ENOSPC, errno.EDQUOT, errno.EIO)
#: Options that deliberately do not exist, each with a hint about what to use instead.
_ALTERNATIVES = {"--token": "Set RAFTQ_TOKEN or add --token-file: every user of this machine can read a command line"}


def main() -> NoReturn:
    """Run the command in `sys.argv`, and exit with a code from `raftq.node.exit_codes`."""
    try:
        check_system()
        enable_ctrl_c()
        enable_sigterm()
        configure_streams()
        sys.exit(run(sys.argv[1:]))
    except Fatal as error:
        exit_with_error(error.code, str(error))
    except KeyboardInterrupt:
        sys.exit(130)


def check_system() -> None:
    """Raise Fatal if this operating system or this build of Python cannot run raftq."""
    if sys.platform not in ("linux", "darwin"):
        raise Fatal(Exit.UNSUPPORTED_SYSTEM, f"raftq runs on Linux and macOS, not {sys.platform}: use a container")
    if sys.maxsize < 2**32:
        raise Fatal(Exit.UNSUPPORTED_SYSTEM, "raftq needs a 64-bit Python, since it maps its data into memory")


def enable_ctrl_c() -> None:
    """Handle SIGINT even if a shell script started this process in the background, which makes Python ignore it."""
    if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
        signal.signal(signal.SIGINT, signal.default_int_handler)


def enable_sigterm() -> None:
    """Exit on SIGTERM until the command installs its own handler. PID 1 of a container ignores SIGTERM by default."""
    if os.getpid() != 1:
        return
    import threading

    signal.signal(signal.SIGTERM, _exit_at_once)
    # Python runs a handler between bytecodes. A signal that arrives just before a blocking call, such as a read of
    # stdin, would be handled only after that call. So a thread also learns of signals, through the wakeup descriptor.
    reader, writer = os.pipe()
    os.set_blocking(writer, False)
    signal.set_wakeup_fd(writer)
    os.register_at_fork(after_in_child=lambda: signal.set_wakeup_fd(-1))  # a child's signals must not stop its parent
    # The thread inherits this mask, so it never receives a signal that should interrupt the main thread.
    blocked = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
    try:
        threading.Thread(target=_watch_for_sigterm, args=(reader,), name="raftq-sigterm", daemon=True).start()
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, blocked)


def _watch_for_sigterm(reader: int) -> None:
    while numbers := os.read(reader, 64):
        if signal.SIGTERM in numbers and signal.getsignal(signal.SIGTERM) is _exit_at_once:
            _exit_at_once(signal.SIGTERM, None)


def _exit_at_once(number: int, _frame: FrameType | None) -> NoReturn:
    os._exit(128 + number)


def interrupt_on_signals() -> None:
    """Make SIGTERM and SIGHUP raise KeyboardInterrupt, as Ctrl-C does."""
    signal.signal(signal.SIGTERM, _interrupt)
    if signal.getsignal(signal.SIGHUP) is not signal.SIG_IGN:  # respect nohup, which ignores SIGHUP
        signal.signal(signal.SIGHUP, _interrupt)


def _interrupt(_number: int, _frame: FrameType | None) -> NoReturn:
    raise KeyboardInterrupt


def configure_streams() -> None:
    """Make the standard streams usable in any locale, even if the parent process closed them.

    A pipe or a file is written in UTF-8. A terminal keeps its own encoding, and characters that it lacks are escaped.
    """
    if sys.stdin is None:
        sys.stdin = open(os.devnull, encoding="utf-8")  # noqa: SIM115, PTH123 - open until the end
    for name in ("stdout", "stderr"):
        stream = getattr(sys, name)
        if stream is None:
            setattr(sys, name, open(os.devnull, "w", encoding="utf-8"))  # noqa: SIM115, PTH123
        elif stream.isatty():
            stream.reconfigure(errors="backslashreplace")
        else:
            stream.reconfigure(encoding="utf-8", errors="backslashreplace")


def run(arguments: list[str]) -> int:
    """Run a command and return its exit code. Raises Fatal."""
    import click

    from raftq.cli.commands import raftq

    stdout = sys.stdout
    try:
        return raftq.main(arguments, prog_name="raftq", standalone_mode=False) or 0
    # a command group without a subcommand: the error message is the group's help
    except click.exceptions.NoArgsIsHelpError as error:
        sys.stderr.write(f"{error.format_message()}\n")
        return Exit.USAGE
    except click.UsageError as error:
        command_path = error.ctx.command_path if error.ctx else "raftq"
        raise Fatal(
            Exit.USAGE, f"{collapse_whitespace(error.format_message())}{_usage_hint(error)} ({command_path} --help)"
        ) from error
    except click.ClickException as error:
        raise Fatal(Exit.UNEXPECTED, collapse_whitespace(error.format_message())) from error
    except ModuleNotFoundError as error:
        if (error.name or "raftq").startswith("raftq"):
            raise
        from raftq.cli.server_extra import INSTALL_ADVICE

        raise Fatal(Exit.CONFIG, f"{error.name} is not installed: {INSTALL_ADVICE}") from error
    except (click.Abort, KeyboardInterrupt) as error:
        raise SystemExit(130) from error
    except SystemExit as error:
        if sys.stdout is not stdout:  # click replaces sys.stdout after a broken pipe, as in `raftq stats | head -1`
            raise SystemExit(141) from error
        raise
    except OSError as error:
        if error.filename is not None or error.errno not in _STDOUT_ERRORS:
            raise
        # otherwise Python's flush of stdout at exit would fail again
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        line = f"cannot write the result to stdout: {error.strerror}. The command itself succeeded"
        raise Fatal(Exit.FILE_REFUSED, line) from error


def _usage_hint(error: click.UsageError) -> str:
    """Return a hint to append to a usage error about an unknown option or a missing BODY, or ""."""
    option = getattr(error, "option_name", None)
    if option in _ALTERNATIVES:
        return f" {_ALTERNATIVES[option]}"
    if getattr(getattr(error, "param", None), "name", None) == "body":
        return " To read it from standard input, write -"
    if option is None or error.ctx is None:
        return ""

    parameters = error.ctx.command.params
    if any(parameter.name == "body" for parameter in parameters):
        return " Put -- before a text that begins with -"

    is_short = not option.startswith("--")
    takes_names = any(parameter.param_type_name == "argument" for parameter in parameters)
    if is_short and takes_names:
        return " Put -- after the options, and before a name that begins with -"
    return ""


def collapse_whitespace(text: str) -> str:
    return " ".join(text.split())


def exit_with_error(code: Exit, line: str) -> NoReturn:
    from raftq.common import systemd_journal
    from raftq.common.url_secrets import without_secrets

    sys.stderr.write(systemd_journal.as_error(f"raftq: {escape_lines(without_secrets(line))}") + "\n")
    sys.exit(int(code))
