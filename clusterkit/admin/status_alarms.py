"""The lines of ``clusterkit status`` about alarms that keep failing. They are part of the row for actors."""

from collections.abc import Iterator
from typing import Any

from clusterkit.admin.problems import Problem, positional
from clusterkit.core.text import span
from clusterkit.keyed.classes import ActorClasses
from clusterkit.keyed.holder import shown_key
from clusterkit.runtime import wall_time


def failing_alarms(node: Any) -> Iterator[Problem]:
    """List the alarms of a node's keys that have been reported as failing and have not succeeded since."""
    classes: ActorClasses = node.actors
    for name, (key, tag, alarm) in classes.failing_alarms():
        what = f"the alarm {tag[:64]!r} of {shown_key(name, key)} keeps failing"
        why = f"{alarm.failures} attempts so far, the next in {span(max(0.0, alarm.at - wall_time()))}; see the log"
        yield Problem(what, why, command=("actors", *positional(name)))
