"""Run seeds in this process or in others.

A process chooses its source code before it imports the engine. All of its runs use the mutation and counters of the
first one.
"""

from __future__ import annotations

import multiprocessing
import signal
from collections.abc import Callable, Iterable, Iterator

from raftq.chaos.simulation import coverage, import_hook, mutations
from raftq.chaos.simulation.run_results import Options, Result

Run = Callable[[int, Options], Result]


def prepare(options: Options) -> None:
    """Choose the source code. Call it once in a process, before anything of the cluster is imported."""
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
    """Run the seeds in `jobs` processes, and yield results as they end."""
    context = multiprocessing.get_context("spawn")
    interrupts: list[int] = []
    # An interrupt would leave a half-made pool behind, whose processes print tracebacks.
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
    """Ignore interrupts: the parent handles them."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    prepare(options)


class _Task:
    def __init__(self, options: Options) -> None:
        self._options = options

    def __call__(self, seed: int) -> Result:
        return run(seed, self._options)
