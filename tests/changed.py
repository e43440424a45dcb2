"""Run the tests of what was changed since origin/main, committed or not.

Changed tests, and a changed module's own test file, run even if they are slow. A changed module also runs the quick
tests of its folder, and those elsewhere that import it directly. A file that has neither runs all quick tests.

Repairs span several folders, so a change to any of their files also runs all their tests.
"""

import subprocess
import sys
from fnmatch import fnmatch
from functools import cache
from pathlib import Path

import grimp

from tests.mutation.areas import AREAS


def git(*arguments: str) -> list[str]:
    return subprocess.run(["git", *arguments], stdout=subprocess.PIPE, text=True).stdout.splitlines()


def changed_files() -> set[str]:
    base = git("merge-base", "origin/main", "HEAD") or ["HEAD"]
    return {*git("diff", "--name-only", "--no-renames", *base), *git("ls-files", "--others", "--exclude-standard")}


def is_test(name: str) -> bool:
    return name.startswith("tests/") and Path(name).match("test_*.py")


def own_tests(files: set[str]) -> set[str]:
    """Return the test files that are named after these modules."""
    mirrored = [Path("tests", name.removeprefix("src/raftq/")) for name in files]
    return {test.as_posix() for path in mirrored if (test := path.with_name(f"test_{path.name}")).exists()}


@cache
def import_graph() -> grimp.ImportGraph:
    return grimp.build_graph("raftq", "tests", cache_dir=None)


def repair_tests(file: Path) -> set[str]:
    """Return the tests of repairs if this file belongs to their code."""
    repairs = AREAS["repairs"]
    name = file.as_posix().removeprefix("src/raftq/")
    is_repair = any(fnmatch(name, pattern) for pattern in repairs.sources)
    return {f"tests/{test}" for test in repairs.tests} if is_repair else set()


def related(files: set[str]) -> set[str]:
    """Return the folders and files with the tests of these files."""
    graph = import_graph()
    found: set[str] = set()
    for file in map(Path, files):
        # tests/ mirrors the source folders. Use the innermost folder that exists there, such as tests/api/sqs.
        mirrored = Path("tests", file.as_posix().removeprefix("src/raftq/").removeprefix("tests/"))
        folders = [folder.as_posix() for folder in reversed(mirrored.parents[:-2]) if folder.is_dir()]
        tests = {"tests/docs"} if file.suffix == ".md" else set(folders[-1:])
        module = ".".join(file.with_suffix("").parts).removeprefix("src.raftq.").removesuffix(".__init__")
        module = module if module.startswith("tests.") else f"raftq.{module}"
        if module in graph.modules:
            importers = [name.replace(".", "/") + ".py" for name in graph.find_modules_that_directly_import(module)]
            tests |= set(filter(is_test, importers))
        found |= tests or {"tests"}
        found |= repair_tests(file)
    return {name for name in found if name == "tests" or not found & set(map(str, Path(name).parents))}


def pytest(*arguments: str) -> int:
    code = subprocess.run([sys.executable, "-m", "pytest", "-n", "2", "--dist", "loadgroup", *arguments]).returncode
    return 0 if code == 5 else code  # 5: no test is quick


def main() -> int:
    files = changed_files()
    changed = {name for name in files if is_test(name)}
    others = related(files - changed)
    changed = {name for name in changed if Path(name).exists()} | own_tests(files)
    elsewhere = {name for name in others if is_test(name)} - changed
    named = [f"changed tests ({len(changed)} files)", *sorted(others - elsewhere - changed)]
    named.append(f"tests that import a change ({len(elsewhere)} files)")
    print(f"Running {', '.join(named)}. Left out: slow tests, and tests that import a change indirectly.", flush=True)
    failed = pytest(*sorted(changed)) if changed else 0
    if others - changed and not failed:
        ignored = [f"--ignore={name}" for name in changed]
        failed = pytest("--tier=quick,sweep,generated", *ignored, *sorted(others - changed))
    return failed


if __name__ == "__main__":
    sys.exit(main())
