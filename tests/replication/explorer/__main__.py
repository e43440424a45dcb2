"""`make explore`: search the states of small clusters, and print the shortest run that breaks an invariant."""

import argparse
import sys
import time

from tests.replication.explorer.search import search
from tests.replication.explorer.worlds import WORLDS


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", action="append", choices=WORLDS, help="search only this world")
    parser.add_argument("--minutes", type=float, default=10, help="CPU time for all worlds together")
    parser.add_argument("--heal-every", type=int, default=10, metavar="STATES")
    options = parser.parse_args()
    names, has_failed = options.only or list(WORLDS), False
    for done, name in enumerate(names):
        began = time.process_time()
        until = began + (60 * options.minutes - began) / (len(names) - done)
        result = search(WORLDS[name], lambda _, until=until: time.process_time() < until, options.heal_every)
        print(f"{name}, in {time.process_time() - began:.0f} s: {result}", flush=True)
        has_failed |= result.violation is not None
    sys.exit(has_failed)


if __name__ == "__main__":
    main()
