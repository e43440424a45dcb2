"""Values that the system has no memory for."""

import subprocess
import sys

import pytest

CODE = """
import re, resource, sys
from raftq.common import encoding

encode, value, kept = getattr(encoding, sys.argv[1]), {"body": "x" * 8_000_000}, []
used = int(re.search(r"VmSize:\\s+(\\d+)", open("/proc/self/status").read())[1]) * 1024
resource.setrlimit(resource.RLIMIT_AS, (used + (50 << 20),) * 2)
try:
    while True:
        kept.append(encode(value))
except MemoryError:
    kept.clear()
    print("no memory")
"""


@pytest.mark.sweep
@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
@pytest.mark.parametrize("encode", ["as_msgpack", "as_json"])
def test_a_value_that_does_not_fit_into_memory_ends_no_process(encode: str) -> None:
    ended = subprocess.run([sys.executable, "-c", CODE, encode], capture_output=True, text=True, check=False)
    assert (ended.returncode, ended.stdout) == (0, "no memory\n"), ended.stderr
