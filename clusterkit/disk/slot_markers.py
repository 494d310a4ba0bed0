"""Marks the slots of a group outside the file system, so that a new node notices when the group's folder was removed.

A marker is a socket in Linux's abstract namespace, which ends with its process. It carries no data. Any local user could
forge one, so a marker only ever causes a short wait and a warning. Other systems have no markers.
"""

import hashlib
import os
import socket
import sys
from contextlib import suppress
from pathlib import Path

from clusterkit.forks import keep_from_children

_SLOTS = 64  # that a new node looks at


def mark(folder: Path, number: int) -> socket.socket | None:
    """Mark a slot until the returned socket is closed. Return None if that is not possible."""
    if sys.platform != "linux":
        return None
    with suppress(OSError):
        marker = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        try:
            marker.bind(f"{_prefix(folder)}{number}")
        except OSError:
            marker.close()
            return None
        keep_from_children(marker)
        return marker
    return None


def marked(folder: Path) -> list[int]:
    """Return the numbers of the slots that running processes have marked in a folder of this path."""
    if sys.platform != "linux":
        return []
    prefix = _prefix(folder)
    with suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as probe:
        return [number for number in range(1, _SLOTS + 1) if not probe.connect_ex(f"{prefix}{number}")]
    return []


def _prefix(folder: Path) -> str:
    return f"\0clusterkit-{os.getuid()}-{hashlib.sha256(os.fsencode(folder.absolute())).hexdigest()[:32]}-"
