"""A forked child does not damage the state directory that its parent holds."""

import subprocess
import sys
from pathlib import Path

from clusterkit.core.disk.state_file import StateFile

PROGRAM = """
import os, sys
from pathlib import Path
from clusterkit.errors import UsageError
from clusterkit.core.disk.state_file import StateFile

folder = Path(sys.argv[1])
file = StateFile.open(folder, "a")
file.save("ring", 1, b"first")
before = sorted(folder.iterdir())
if not (child := os.fork()):
    try:
        file.save("ring", 1, b"the child's")
    except UsageError:
        file.close()
        sys.exit(7)  # the interpreter ends, and lets go of all that it has
assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 7
assert sorted(folder.iterdir()) == before  # the journal is there, for a crash of this process
file.save("ring", 2, b"second")
os._exit(0)  # as a kill would
"""


def test_a_child_neither_writes_nor_removes_anything(tmp_path: Path) -> None:
    subprocess.run([sys.executable, "-W", "error", "-c", PROGRAM, str(tmp_path / "a")], check=True, timeout=60)
    with StateFile.open(tmp_path / "a", "a") as file:
        assert file.saved is not None
        assert file.saved.state == b"second"
