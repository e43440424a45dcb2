"""A seeded simulation of real workers against the real routes and state machine, in memory and on a virtual clock.

    python -m tests.worker.simulation 0 500                      # seeds 0 to 499
    python -m tests.worker.simulation 0 40 --features bulk,kill  # only these features
    python -m tests.worker.simulation 17 --trace                 # one seed, with its requests, calls and log
    python -m tests.worker.simulation 17 --minimise              # find the features that a violation needs

Start reading at `plan.py`. Handler processes are a model under the real pool, and a thread that outlives its job is a
task. The lease guard and Raft are not simulated.
"""

import argparse
import gc
import logging
import os
import sys
import time
import warnings

import structlog

from tests.worker.simulation.plan import FEATURES, features_of
from tests.worker.simulation.world import World


def feature_names(text):
    if unknown := set(text.split(",")) - FEATURES:
        raise argparse.ArgumentTypeError(f"{sorted(unknown)} are not among {sorted(FEATURES)}")
    return set(text.split(","))


def simulate(seed, features, is_traced=False):
    gc.collect()  # only between seeds, since a collection ends leases and closes consumers
    return World(seed, features, is_traced).run()


def minimise(seed, features, rule):
    for name in sorted(features):
        if len(features) > 1 and rule in simulate(seed, features - {name}).violations:
            features = features - {name}
    return features


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("first", type=int)
    parser.add_argument("end", type=int, nargs="?")
    parser.add_argument("--features", type=feature_names)
    parser.add_argument("--trace", action="store_true")
    parser.add_argument("--minimise", action="store_true")
    parser.add_argument("--twice", action="store_true", help="check that each seed repeats exactly")
    arguments = parser.parse_args()
    logging.basicConfig(stream=sys.stdout, level=logging.INFO, format="          log: %(message).200s")
    logging.disable(logging.NOTSET if arguments.trace else logging.CRITICAL)
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.ERROR))
    warnings.simplefilter("ignore", RuntimeWarning)  # about the coroutines of killed processes
    sys.unraisablehook = lambda _: None
    gc.freeze()
    gc.disable()
    seeds, failed, began = range(arguments.first, arguments.end or arguments.first + 1), 0, time.process_time()
    for seed in seeds:
        features = arguments.features or features_of(seed)
        world = simulate(seed, features, arguments.trace)
        if arguments.twice and simulate(seed, features).scheduler.trace.digest() != world.scheduler.trace.digest():
            world.violations["not-repeatable"] = ""
        failed += bool(world.violations)
        for rule, detail in world.violations.items():
            needed = minimise(seed, features, rule) if arguments.minimise else features
            option = f" --features {','.join(sorted(needed))}" if needed else ""
            print(f"{rule} {detail[:600]}\n    python -m {__package__} {seed}{option} --trace", flush=True)
    print(f"{failed} of {len(seeds)} seeds failed, in {time.process_time() - began:.1f} s of CPU time")
    return bool(failed)


if __name__ == "__main__":
    if os.environ.get("PYTHONHASHSEED") != "0":
        os.execve(sys.executable, sys.orig_argv, os.environ | {"PYTHONHASHSEED": "0"})
    sys.exit(main())
