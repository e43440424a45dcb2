"""Lets a handler's child process find the `Worker` object, by importing the user's program again."""

import importlib
import sys
from collections.abc import Callable, Iterable, Mapping, Sequence
from types import ModuleType
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol

from raftq.client.consuming.delivery import Delivery
from raftq.client.integrations import imported
from raftq.worker.arguments.kind_routing import HandlerList, KindHandler
from raftq.worker.delivery import HandlerDelivery
from raftq.worker.processes.messages import HandlerKey, JobResult

if TYPE_CHECKING:  # slow to import, and few workers use processes
    from raftq.worker.processes.shared_state import SharedState

#: The `multiprocessing` name of all handler processes.
NAME = "raftq-handlers"
#: In a handler process, what it shares with the running worker. None in all other processes.
child_state: SharedState | None = None


class ChildHandler(KindHandler, Protocol):
    name: str
    keeps_log: bool
    lazy_error: type[TypeError]

    def call(self, delivery: HandlerDelivery) -> Any: ...

    def check_return(self, delivery: HandlerDelivery, result: Any, /) -> None: ...

    def wants_result(self, delivery: HandlerDelivery) -> bool: ...

    def failure_result(self, delivery: HandlerDelivery, error: BaseException) -> JobResult: ...

    def traceback(self, delivery: Delivery, error: BaseException) -> str | None: ...


class ChildBulkHandler(ChildHandler, Protocol):
    """The handler of a job that has a list of deliveries."""

    def call_in_process(
        self, deliveries: Sequence[HandlerDelivery], finish: Callable[[Any], Any]
    ) -> list[JobResult] | None: ...


class ChildProgram(NamedTuple):
    """The parts of a worker that its child processes need."""

    #: (queue, group keys) -> the handlers of those messages, one for each value of the `kind` attribute.
    handlers: Mapping[HandlerKey, HandlerList[Any]]
    on_start: list[Callable[[], Any]]
    on_stop: list[Callable[[], Any]]


class ProgramWorker(Protocol):
    #: The module and variable by which the command line named the worker. Child processes import that same module,
    #: since it may set up what other modules need. None: use the first global variable that refers to the worker.
    place: WorkerLocation | None

    def child_program(self, keys: Iterable[HandlerKey], /) -> ChildProgram: ...


class WorkerLocation(NamedTuple):
    """Where a child process finds the worker: a global variable of a module."""

    module: str
    variable: str

    @classmethod
    def of(cls, worker: ProgramWorker) -> WorkerLocation:
        """Locate the worker among the loaded modules.

        Raises ValueError if it is not a global variable, since a child process could not find it.
        """
        if worker.place is not None:
            return worker.place
        modules = [(name, module) for name, module in sys.modules.copy().items() if isinstance(module, ModuleType)]
        for name, module in sorted(modules, key=lambda item: item[0] in ("__main__", "__mp_main__")):
            for variable, value in list(vars(module).items()):
                if value is worker:
                    return cls(name, variable)
        raise ValueError(
            "handlers run in processes only if the worker is a global variable of a module: write `worker = Worker()` "
            "at its top level"
        )

    def import_worker(self) -> ProgramWorker | None:
        worker: ProgramWorker | None = getattr(importlib.import_module(self.module), self.variable, None)
        return worker

    def program(self, keys: Iterable[HandlerKey]) -> ChildProgram:
        """Import the program, and return its handlers and hooks.

        Raises the program's exceptions, and ValueError if the worker or a handler in `keys` is missing.
        """
        worker = self.import_worker()
        if worker is None:
            raise ValueError(
                f"a process that imports {self.module} finds no {self.variable}: write the program into a file, with "
                "the worker at its top level"
            )
        program = worker.child_program(keys)
        if missing := set(keys).difference(program.handlers):
            queues = ", ".join(sorted(queue for queue, _ in missing))
            raise ValueError(
                f"a process that imports {self.module} finds no handler for {queues}: register handlers at the top "
                "level of a module, not in a function or below `if __name__`"
            )
        return program


def refuse_in_child() -> None:
    """Raises RuntimeError in a handler's child process, where importing the program must not start another worker."""
    process = imported("multiprocessing.process")
    if process is not None and process.current_process().name == NAME:
        raise RuntimeError(
            "the processes of handlers import this program, and it starts a worker then: write "
            '`if __name__ == "__main__":` above `asyncio.run(worker.run())`'
        )
