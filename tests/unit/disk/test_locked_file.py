"""The descriptor number of a closed lock file can be reused, also in a forked child."""

import os

from clusterkit.base.system.forks import keep_from_children
from clusterkit.core.disk.local_group import LockedFile


def test_forked_child_keeps_a_file_that_reuses_a_closed_locks_descriptor(tmp_path):
    (tmp_path / "data").write_bytes(b"kept")
    locked = LockedFile(tmp_path / "lock")
    keep_from_children(locked)
    number = locked.fileno()
    with (tmp_path / "data").open("rb") as data:
        locked.close()
        os.dup2(data.fileno(), number)
    try:
        if (child := os.fork()) == 0:
            try:
                os._exit(0 if os.read(number, 4) == b"kept" else 1)
            finally:
                os._exit(2)
        assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 0
    finally:
        os.close(number)
