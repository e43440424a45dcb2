"""`make fuzz`: fuzz each decoder for a limited time, guided by coverage. Exit code 1 if one failed.

atheris does not exist for every system and Python. Without it, the exit code is 1 only with MISSING_PROGRAMS=fail.
"""

import argparse
import importlib.util
import io
import os
import re
import sys
import tempfile
import time
import traceback
from collections.abc import Callable
from contextlib import redirect_stderr
from pathlib import Path
from typing import NoReturn

ROOT = Path(__file__).parents[2]
CORPUS = Path(__file__).with_name("corpus")
#: Maximum CPU time of one input.
SECONDS_MAX = 1.0
MEMORY_MIB_MAX = 1024
INPUT_BYTES_MAX = 20_000
#: Wall time after which libFuzzer ends an input that hangs.
_HANG_SECONDS = 30
_COUNT = re.compile(r"stat::number_of_executed_units: (\d+)")
_COVERED = re.compile(r"\bcov: (\d+) ft: (\d+)")


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.fuzz", description=__doc__)
    parser.add_argument("--seconds", type=int, default=30, help="for each harness")
    parser.add_argument("--jobs", type=int, default=os.cpu_count() or 1)
    parser.add_argument("harness", nargs="*", help="by default, all")
    given = parser.parse_args()
    if importlib.util.find_spec("atheris") is None:
        here = f"{sys.platform}, Python {sys.version.split()[0]}"
        print(f"nothing was fuzzed: atheris is not installed. It may not exist for {here}")
        return int(os.environ.get("MISSING_PROGRAMS") == "fail")
    import atheris

    # Instrumenting takes longer than a short run, so it is done once, and each harness runs in a forked process.
    with redirect_stderr(io.StringIO()), atheris.instrument_imports(include=["raftq", "cronsim"]):
        from tests.fuzz.harnesses import HARNESSES

    names = given.harness or list(HARNESSES)
    print(f"{given.seconds} s for each of {', '.join(names)}", flush=True)
    waiting, running, passed = [(name, HARNESSES[name]) for name in names], dict[int, str](), True
    with tempfile.TemporaryDirectory() as folder:
        while waiting or running:
            if waiting and len(running) < given.jobs:
                name, harness = waiting.pop(0)
                if not (child := os.fork()):
                    _fuzz(name, harness, given.seconds, Path(folder))
                running[child] = name
            else:
                child, status = os.wait()
                name = running.pop(child)
                passed &= _report(name, status, Path(folder, f"{name}.log").read_text(errors="replace"))
    return int(not passed)


def _fuzz(name: str, harness: Callable[[bytes], object], seconds: int, folder: Path) -> NoReturn:
    """Run libFuzzer, which ends this process. Its output goes to a file in `folder`."""
    import atheris

    def once(data: bytes) -> None:
        began = time.process_time()
        harness(data)
        took = time.process_time() - began
        assert took < SECONDS_MAX, f"{len(data)} bytes took {took:.1f} s"

    try:
        with (folder / f"{name}.log").open("wb") as log:
            for stream in (1, 2):
                os.dup2(log.fileno(), stream)
        for needed in (_kept(name), folder / name):
            needed.mkdir(parents=True, exist_ok=True)
        flags = [
            f"-max_total_time={seconds}",
            f"-timeout={_HANG_SECONDS}",
            f"-rss_limit_mb={MEMORY_MIB_MAX}",
            f"-max_len={INPUT_BYTES_MAX}",
            f"-artifact_prefix={_kept(name)}/",
            "-print_final_stats=1",
        ]
        atheris.Setup([name, *flags, str(folder / name), str(CORPUS / name)], once)
        atheris.Fuzz()
    except SystemExit as ended:
        os._exit(int(bool(ended.code)))
    except BaseException:
        traceback.print_exc()
    os._exit(1)


def _kept(name: str) -> Path:
    return ROOT / "build" / "fuzz" / name


def _report(name: str, status: int, said: str) -> bool:
    if status != 0:
        print(f"{name} failed. Move the input from {_kept(name)} to {CORPUS / name}:\n{said[-6000:]}", flush=True)
        return False
    count, covered = _COUNT.search(said), _COVERED.findall(said)
    edges, features = covered[-1] if covered else ("?", "?")
    print(
        f"{name}: {int(count[1]) if count else 0:,} inputs, {edges} edges, {features} features, nothing found",
        flush=True,
    )
    return True


if __name__ == "__main__":
    sys.exit(main())
