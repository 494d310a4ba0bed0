"""Labels that identify a node's process in a database, so that others on its machine can see when it has exited.

A label is ``<name>/<number>``. From its lowest bit, the number has the node's incarnation (64 bits), the process id (32),
the `clusterkit.store.sql.records.Record.system` to which that id belongs (64), and one bit that is always set.

Earlier releases read the number in a worker's label as an incarnation, and declare the worker dead if they know a higher
one under that name. The top bit makes the number higher than any incarnation.
"""

from clusterkit.core.identity import NodeId
from clusterkit.store.sql.records import Record

_PID, _SYSTEM, _TOP = 64, 96, 160  # the positions of the bits
_MAX_DIGITS = 64


def label_of(node: NodeId, process: Record) -> str:
    """Return the label of a node that runs in a process."""
    number = 1 << _TOP | int(process.system or "0", 16) << _SYSTEM | process.pid << _PID | node.incarnation
    return f"{node.name}/{number}"


def _number_in(label: str) -> int:
    digits = label.partition("/")[2].partition("/")[0]
    return int(digits) if digits.isdecimal() and len(digits) <= _MAX_DIGITS else 0


def incarnation_in(label: str) -> int:
    """Return the incarnation in a label, or in ``<name>/<incarnation>``.

    >>> incarnation_in(label_of(NodeId("a", "", 0, 7), Record("", "a", pid=9))), incarnation_in("a/7")
    (7, 7)
    """
    return _number_in(label) % (1 << _PID)


def process_in(label: str) -> Record:
    """Return the process in a label, which more text may follow after a slash. Other ids give an unknown process.

    >>> process = process_in(label_of(NodeId("a", "", 0, 7), Record("", "a", system="0f" * 8, pid=9)) + "/5f3a")
    >>> process.system, process.pid, process_in("a/5f3a").pid
    ('0f0f0f0f0f0f0f0f', 9, 0)
    """
    top, rest = divmod(_number_in(label), 1 << _TOP)
    system, pid = divmod(rest >> _PID, 1 << _SYSTEM - _PID) if top == 1 else (0, 0)
    return Record("", "", system=f"{system:016x}", pid=pid)
