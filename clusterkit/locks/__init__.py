"""Distributed locks, semaphores, leader election and run-once functions (docs/guides/locks.md).

Read `clusterkit.locks.lock`, `clusterkit.locks.client` and `clusterkit.locks.record` first.
"""

from typing import TYPE_CHECKING

from clusterkit.importing.exports import lazy_exports

if TYPE_CHECKING:
    from clusterkit.locks.fence import Fence as Fence
    from clusterkit.locks.lock import Lock as Lock
else:
    __getattr__, __dir__ = lazy_exports(__name__)
