import platform
import subprocess
import sys

import pytest

pytestmark = pytest.mark.slow

#: Prints the page faults for 100 messages of 250 KiB that are copied ten times, and the bytes that remain resident
#: after a burst of 200 MiB.
PROGRAM = """
import resource
from raftq.node import main

def faults(): return resource.getrusage(resource.RUSAGE_SELF).ru_minflt
def resident(): return int(open("/proc/self/statm").read().split()[1]) * resource.getpagesize()
def copy(times): return [b"x" * (250 * 1024 + number) for number in range(times)]

main._tune_memory()
copy(10)
faults_before, resident_before = faults(), resident()
for _ in range(100):
    copy(10)
print(faults() - faults_before)
copy(800)
print(resident() - resident_before)
"""


@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="other allocators have their own rules")
def test_the_memory_of_large_messages_is_reused_and_that_of_a_burst_is_returned() -> None:
    ended = subprocess.run([sys.executable, "-P", "-c", PROGRAM], capture_output=True, text=True, check=True)
    faults, kept_bytes = map(int, ended.stdout.split())
    assert faults < 5000
    assert kept_bytes < 32 << 20
