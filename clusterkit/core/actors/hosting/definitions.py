"""Notices a node that a notebook has left open, and that would run its share of the keys and jobs with old code.

Only definitions at the top of ``__main__`` count, which is where cells run. Tests may define a class for each node, or
reload a module, to run two versions side by side.
"""

from typing import Any
from weakref import WeakKeyDictionary

from clusterkit.core.actors.running.host import Host
from clusterkit.core.kernel.kernel import Kernel
from clusterkit.core.values.loaded_classes import defined_as
from clusterkit.errors import ConfigError
from clusterkit.runtime import is_simulated

_running: WeakKeyDictionary[Kernel, dict[str, object]] = WeakKeyDictionary()  # each node's definitions, by name


def note_definition(node: Host, definition: Any) -> None:
    """Note that ``node`` is about to run a class of actors by key, or a job.

    Raises `ConfigError` if the name is new to ``node``, and another member in this process runs an earlier definition.
    Nodes that all have the earlier one may change over in any order.
    """
    name = getattr(definition, "__qualname__", "")  # a job may be any callable
    if defined_as("__main__", name) is not definition or definition.__module__ != "__main__" or is_simulated():
        return
    own = _running.setdefault(node.kernel, {})
    for other, theirs in () if name in own else list(_running.items()):
        if theirs.get(name, definition) is not definition and not other.closed and other.id in node.ring.alive:
            raise ConfigError(
                f"{name} was defined again, but the node {other.id.name} in this process is still open, and would run"
                " its share with the earlier code: give that node the new definition first, or close it. If no variable"
                " refers to it any more, restart the notebook"
            )
    own[name] = definition
