"""Runs simulator seeds, in this process or in a process pool.

A deliberate bug (mutation) and coverage counters are put into the replication engine's source when it is imported. A
process imports it only once, so all runs in one process have the same mutation and counters.
"""

import multiprocessing
import signal
from collections.abc import Callable, Iterable, Iterator

from raftq.chaos.simulation import coverage, import_hook, mutations
from raftq.chaos.simulation.run_results import Options, Result

Run = Callable[[int, Options], Result]


def prepare(options: Options) -> None:
    """Install the mutation and coverage counters of `options`.

    Call this once per process, before any of the cluster's code is imported.
    """
    sources = {} if options.mutation is None else mutations.transformers(options.mutation)
    trees = dict.fromkeys(coverage.modules(), coverage.add_counters) if options.coverage else {}
    if sources or trees:
        import_hook.install(sources, trees)
    if options.mutation is not None:
        mutations.apply_swaps(options.mutation)


def run(seed: int, options: Options, write: Callable[[str], None] | None = None) -> Result:
    """Run one seed. Call `prepare` first."""
    from raftq.chaos.simulation import simulation

    coverage.reset()
    result = simulation.run(seed, options, write)
    if options.coverage:
        result.branches = coverage.hit_counts()
    return result


def run_many(seeds: Iterable[int], options: Options, jobs: int) -> Iterator[Result]:
    """Run the seeds in `jobs` processes, and yield each result as its run finishes."""
    context = multiprocessing.get_context("spawn")
    interrupts: list[int] = []
    # Defer SIGINT while the pool is created. An interrupt would leave a half-built pool behind, whose processes print
    # tracebacks.
    handler = signal.signal(signal.SIGINT, lambda number, _frame: interrupts.append(number))
    try:
        pool = context.Pool(jobs, _prepare_child, (options,), maxtasksperchild=200)
    finally:
        signal.signal(signal.SIGINT, handler)
    with pool:
        if interrupts:
            raise KeyboardInterrupt
        yield from pool.imap_unordered(_Task(options), seeds)


def _prepare_child(options: Options) -> None:
    """Initialize a pool process. It ignores SIGINT, which the parent handles."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    prepare(options)


class _Task:
    def __init__(self, options: Options) -> None:
        self._options = options

    def __call__(self, seed: int) -> Result:
        return run(seed, self._options)
