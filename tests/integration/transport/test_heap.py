"""After long messages, glibc reuses a bounded amount of freed memory, unless the user has set a limit."""

import os
import platform
import subprocess
import sys

import pytest

pytestmark = pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="other allocators are not affected")
PROGRAM = """
import resource, sys
from clusterkit.base.system.heap import keep_freed_memory

def faults():
    before = resource.getrusage(resource.RUSAGE_SELF).ru_minflt
    blocks = [b"x" * (512 << 10) for _ in range(int(sys.argv[1]) * 2)]
    del blocks
    return resource.getrusage(resource.RUSAGE_SELF).ru_minflt - before

keep_freed_memory()
first = faults()
print(faults() / first)
"""


@pytest.mark.parametrize(
    ("mib", "variables", "is_kept"), [(6, {}, True), (10, {}, False), (6, {"MALLOC_TRIM_THRESHOLD_": "131072"}, False)]
)
def test_up_to_8_mib_of_freed_memory_are_used_again(mib: int, variables: dict[str, str], is_kept: bool) -> None:
    command = [sys.executable, "-c", PROGRAM, str(mib)]
    share_of_faults = float(subprocess.check_output(command, env=os.environ | variables, timeout=60))
    assert (share_of_faults < 0.2) is is_kept
