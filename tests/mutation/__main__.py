"""`make mutants`: measures how many of a random sample of mutants the quick tests catch. See CONTRIBUTING.md."""

import random
import re
import sys
import tempfile
from collections import Counter
from pathlib import Path

import click
import pytest
from coverage import Coverage, CoverageData

from tests.mutation.areas import AREAS
from tests.mutation.mutants import PACKAGE, Mutant, mutants_of
from tests.mutation.runs import notices, run

COVERAGE_FILE = "build/mutants.coverage"


class LineRecorder:
    """A plugin that records which test executes which line."""

    def __init__(self, mutants: list[Mutant]) -> None:
        files = {str(mutant.path.resolve()) for mutant in mutants}
        self._coverage = Coverage(COVERAGE_FILE, include=files)
        self._coverage.start()

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_protocol(self, item, nextitem):
        self._coverage.switch_context(item.nodeid)
        result = yield
        if nextitem is None:
            self._coverage.stop()
            self._coverage.save()
        return result


class Campaign:
    """A plugin that replaces pytest's loop over the tests."""

    def __init__(self, mutants: list[Mutant]) -> None:
        self._mutants = mutants
        self._seconds: dict[pytest.Item, float] = {}
        self._executed = CoverageData(COVERAGE_FILE)

    def pytest_runtestloop(self, session: pytest.Session) -> bool:
        if session.testsfailed:
            pytest.exit("the tests cannot be collected", 1)
        print(f"running {len(session.items)} tests without a mutant", flush=True)
        register = session.config.pluginmanager.register
        clean = run(session.items, lambda: register(LineRecorder(self._mutants)), lambda _: 600)
        if clean.failed:
            pytest.exit(f"without a mutant, {clean.failed.nodeid} {clean.reason}", 1)
        self._seconds = clean.seconds
        self._executed.read()
        caught = Counter(mutant.area for mutant in self._mutants if self._is_caught(mutant))
        for area, count in sorted(Counter(mutant.area for mutant in self._mutants).items()):
            print(f"{area}: {caught[area]} of {count}")
        print(f"caught {caught.total()} of {len(self._mutants)} mutants")
        session.config.pluginmanager.getplugin("capturemanager").read_global_capture()  # drop what killed tests wrote
        return True

    def _is_caught(self, mutant: Mutant) -> bool:
        covering = self._tests_of(mutant)
        tests = covering
        while tests:
            _, test, reason = run(tests, mutant.plant, lambda each: 2 + 3 * self._seconds[each])
            if test is None:
                break
            if notices(test, mutant.plant, mutant.plant_original):
                print(f"caught {mutant.name}: {test.originalname} {reason.partition(':')[0]}", flush=True)
                return True
            tests = tests[tests.index(test) + 1 :]
        print(f"SURVIVED {mutant.name}, in {len(covering)} tests\n{mutant.diff()}", flush=True)
        return False

    def _tests_of(self, mutant: Mutant) -> list[pytest.Item]:
        """Return the tests that execute the mutated statement, the cheapest first."""
        by_line = self._executed.contexts_by_lineno(str(mutant.path.resolve()))
        names = {name for line in mutant.lines for name in by_line.get(line, ())}
        paths = tuple(f"tests/{path}" for path in AREAS[mutant.area].tests)
        tests = [test for test in self._seconds if test.nodeid in names and test.nodeid.startswith(paths)]
        return sorted(tests, key=self._seconds.get)


@click.command()
@click.option("--seed", default=1)
@click.option("--size", default=200, help="The number of mutants in the sample.")
@click.option("--only", default="", help="Run only the mutants of the sample whose FILE:LINE matches this pattern.")
@click.option("--areas", default=",".join(AREAS), help="The areas from which the sample is drawn.")
def main(seed: int, size: int, only: str, areas: str) -> None:
    if not set(areas.split(",")) <= set(AREAS):
        raise click.UsageError(f"choose areas from {','.join(AREAS)}")
    mutants = []
    for name in areas.split(","):
        for path in sorted(path for pattern in AREAS[name].sources for path in PACKAGE.glob(pattern)):
            mutants += mutants_of(name, path)
    random.Random(seed).shuffle(mutants)
    sample = [mutant for mutant in mutants[:size] if re.search(only, mutant.name)]
    if not sample:
        raise click.UsageError("no mutant of the sample matches")
    print(f"{len(sample)} of {len(mutants)} mutants, with seed {seed}")
    tests = sorted({f"tests/{path}" for mutant in sample for path in AREAS[mutant.area].tests})
    Path(COVERAGE_FILE).unlink(missing_ok=True)
    with tempfile.TemporaryDirectory() as tempfile.tempdir:  # a killed test leaves its files behind
        options = ["-qq", "--tb=line", "--assert=plain", "-p", "no:cacheprovider", "--tier=quick,sweep"]
        sys.exit(pytest.main([*options, *tests], plugins=[Campaign(sample)]))


if __name__ == "__main__":
    main()
