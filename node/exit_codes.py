"""The exit codes of `raftq`, and the exception that terminates the process with a code and a one-line message.

The message says what is wrong and what to do. A service manager should restart a node after UNEXPECTED, COMMIT_FAILED
and NO_MEMORY. After the other codes an operator must act first (`needs_operator`). exit-codes.md lists the codes,
and a test checks that list.
"""

import enum


class Exit(enum.IntEnum):
    #: Description of the exit code, shown in docs/reference/exit-codes.md and `raftq --help`.
    meaning: str

    def __new__(cls, code: int, meaning: str) -> Exit:
        member = int.__new__(cls, code)
        member._value_ = code
        member.meaning = meaning
        return member

    STOPPED = 0, "success, or a requested stop"
    UNEXPECTED = 1, "an unexpected error; the log has its traceback"
    USAGE = 2, "the command line is wrong"
    CONFIG = 10, "the configuration is wrong, or the data folder cannot be used"
    PORT_TAKEN = 11, "another program listens on the port"
    DISK_FULL = 12, "the disk of the data folder is full"
    DAMAGED = 13, "the data folder is damaged, or was written by a newer version"
    FOREIGN_DATA = 14, "the data folder belongs to another cluster or another node"
    PYTHON_TOO_OLD = 15, "reserved, and not used"
    UNSUPPORTED_SYSTEM = 16, "raftq does not run on this system"
    FOLDER_IN_USE = 17, "another process uses the data folder"
    COMMIT_FAILED = (
        18,
        "a commit to disk failed; the data on disk is complete, so start the node again when the disk works",
    )
    NOT_READY = 19, "the cluster had no leader in time, or one of its nodes did not start"
    TOUR_FAILED = 20, "a step of the demonstration `raftq up --tour` failed"
    FENCED = 21, "the cluster refuses the data folder: its node was removed, or the folder is emptied or outdated"
    DIVERGED = 22, "this folder contains acknowledged writes that the other nodes have lost"
    NO_MEMORY = 23, "the node ran out of memory"
    UNAVAILABLE = 30, "no node accepted the request in time; it had no effect"
    OUTCOME_UNKNOWN = 31, "the response was lost: the request may have taken effect"
    UNFINISHED = 32, "`raftq write` was stopped before the end of the file; run it again to resume"
    REFUSED = 33, "the cluster refused the request; the message says why"
    NOT_ALL = (
        34,
        (
            "there was nothing to lease, a receipt was gone, `raftq move` or `raftq stress` missed a message, "
            "or the file of `raftq backup --data` may lack one"
        ),
    )
    FILE_REFUSED = 35, "a file cannot be read or written, or its content is not acceptable"
    STUCK = 36, "`raftq why` found work that is stuck"
    NEEDED = 37, "the cluster needs the node now: do not restart it yet"
    VERIFY_FAILED = 38, "`raftq cluster verify` found damaged data, or nodes that differ"
    VERIFY_UNFINISHED = 39, "`raftq cluster verify` found nothing wrong, but could not compare all nodes"
    CHECK_FAILED = 40, "`raftq check` found errors, or findings that `--fail-on-reject` or `--strict` treat as errors"
    CHANGES_PLANNED = 41, "`raftq apply --dry-run` found changes to make"


class Fatal(Exception):
    """Raised to exit the process with `code` and a one-line message on stderr."""

    def __init__(self, code: Exit, line: str) -> None:
        super().__init__(line)
        self.code = code


def meaning(code: int) -> str:
    return next((known.meaning for known in Exit if known == code), "not one of raftq")


def needs_operator(code: int) -> bool:
    """Return True if a restart after this exit code would fail in the same way, so that an operator must act."""
    return (
        Exit.USAGE <= code < Exit.COMMIT_FAILED
        or code in (Exit.FENCED, Exit.DIVERGED, Exit.CHECK_FAILED)
        or Exit.REFUSED <= code <= Exit.STUCK
    )
