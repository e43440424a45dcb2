"""Run the swarm test for some minutes of CPU time, or repeat one seed: `make swarm`."""

import argparse
import multiprocessing
import os
import random
import signal
import sys
import time
import traceback
from concurrent.futures import ProcessPoolExecutor

from tests.queues.swarm import cold
from tests.queues.swarm.run import Run


def _check(run: Run, other_process: ProcessPoolExecutor) -> float:
    """Return the CPU seconds that the other process has used."""
    run.check()
    if not isinstance(run.replicas, cold.ColdReplicas):
        return 0.0
    return other_process.submit(cold.replay, run.seed, run.limits, run.replicas.entries).result()


def repeat(run: Run, other_process: ProcessPoolExecutor) -> None:
    """Print the limits and the commands of a run. Its failure is raised."""
    try:
        _check(run, other_process)
    finally:
        print("limits:", run.limits)
        for index, wall_ms, command in run.replicas.log:
            print(index, wall_ms, repr(command)[:500])
        sys.stdout.flush()


def search(first: int, minutes: float, other_process: ProcessPoolExecutor, *, is_cold: bool) -> int:
    """Run seeds from `first` on, and return how many have failed."""
    print(f"seeds from {first} on, for {minutes:g} minutes of CPU time", flush=True)
    seed, failed, commands, other_seconds = first, 0, 0, 0.0
    try:
        while time.process_time() + other_seconds < minutes * 60:
            run = Run(seed, is_cold=is_cold)
            try:
                other_seconds += _check(run, other_process)
            except Exception:
                failed += 1
                traceback.print_exc(limit=-6)
            seed, commands = seed + 1, commands + len(run.replicas.log)
    finally:
        used = f"{(time.process_time() + other_seconds) / 60:.1f} minutes"
        print(f"seeds {first} to {seed - 1} in {used}: {commands:,} commands, {failed} seeds failed")
    return failed


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--minutes", type=float, default=10)
    parser.add_argument("--first", type=int, default=random.randrange(10**9), help="first seed; default: random")
    parser.add_argument("--seed", type=int, help="repeat this seed, and print its commands")
    parser.add_argument("--cold", action="store_true", help="restart after every entry, and replay on LMDB")
    arguments = parser.parse_args()
    os.environ["PYTHONHASHSEED"] = "random"
    spawn = multiprocessing.get_context("spawn")
    with ProcessPoolExecutor(1, spawn, signal.signal, (signal.SIGINT, signal.SIG_IGN)) as other_process:
        if arguments.seed is not None:
            repeat(Run(arguments.seed, is_cold=arguments.cold), other_process)
        elif search(arguments.first, arguments.minutes, other_process, is_cold=arguments.cold):
            sys.exit(1)


if __name__ == "__main__":
    main()
