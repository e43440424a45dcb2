"""`make pairs`: runs the scenarios of any seed, for pairs or triples, or repeats one scenario."""

import argparse
import os
import sys
import time

from raftq.common import defects
from tests.pairs import plan, runner
from tests.pairs.tables import PLAIN


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.pairs", description=__doc__)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--size", type=int, default=2, choices=(1, 2, 3), help="2 covers pairs, and 3 triples")
    parser.add_argument("--jobs", type=int, default=runner.PROCESSES, help="number of processes")
    parser.add_argument("--only", action="append", help="such as 'send=topic|schedule, codec=both'; may be repeated")
    parser.add_argument("--reduce", action="store_true", help="reduce each failed scenario to the rows that matter")
    options = parser.parse_args()
    began, failed = time.monotonic(), 0
    if options.only:
        try:
            scenarios = [PLAIN | dict(each) for each in plan.matching(*options.only)]
        except ValueError as error:
            parser.error(str(error))
        scenarios = [rows for rows in scenarios if plan.is_unsupported(rows) or not plan.is_excluded(rows.items())]
        if not scenarios:
            parser.error("tests/pairs/exclusions.py excludes these rows")
    else:
        scenarios, unreachable = plan.cover(options.size, options.seed)
        refusals = plan.refusals()
        covered = len(plan.wanted(options.size)) - len(unreachable)
        print(f"{len(scenarios)} scenarios cover {covered:,} combinations, and {len(refusals)} must be refused")
        scenarios += refusals
    for report in runner.failures(scenarios, processes=options.jobs, reduces=options.reduce):
        print(report, flush=True)
        failed += 1
    seconds, cpu_seconds = time.monotonic() - began, sum(os.times()[:4])
    print(f"{failed} of {len(scenarios)} scenarios failed, in {seconds:.0f} s and {cpu_seconds:.0f} s of CPU time")
    return int(failed > 0)


if __name__ == "__main__":
    with defects.forbid():
        sys.exit(main())
