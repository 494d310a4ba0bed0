"""Convert the saved state of an actor by key, or any other packed value, to JSON types without its classes."""

import json
import math
from collections.abc import Callable, Mapping
from datetime import datetime, timedelta
from typing import Any

from clusterkit.core.values.codecs.base import SECRET, SavedMessage, Tagged, map_parts
from clusterkit.core.values.codecs.singles import is_array, marked_array
from clusterkit.core.values.payload import encode
from clusterkit.errors import UnsupportedPayload
from clusterkit.node.admin.replies.actors import AlarmRow, SavedState
from clusterkit.services.keyed.fields.saved_values import parse
from clusterkit.services.keyed.model.snapshot import DELETED, ActorSnapshot


def describe_snapshot(snapshot: ActorSnapshot | None, room: float = math.inf) -> SavedState:
    """Describe the fields and the alarms of an actor. Raises `ValueError` if they cannot be read.

    Alarms and fields are added while they fit into ``room`` bytes. ``omitted`` names the fields that do not fit.
    """
    if snapshot is None or DELETED in snapshot.types:
        return {"exists": False, "saves": 0, "bytes": 0, "state": {}, "omitted": [], "alarms": [], "more_alarms": 0}
    alarms, state, omitted = [], {}, []
    for tag, alarm in sorted(snapshot.alarms.items(), key=lambda item: item[1].at):
        described: AlarmRow = {"tag": tag, "at": alarm.at, "period": alarm.period, "failures": alarm.failures}
        if (size := size_in_reply(described)) > room:
            break
        room -= size
        alarms.append(described)
    for name, value in readable(parse(snapshot.fields)).items():
        if (size := size_in_reply(value) if room < math.inf else 0) <= room:
            room -= size
            state[name] = value
        else:
            omitted.append(name)
    saves, length, more = snapshot.saves, len(snapshot.fields), len(snapshot.alarms) - len(alarms)
    return SavedState(
        exists=True, saves=saves, bytes=length, state=state, omitted=omitted, alarms=alarms, more_alarms=more
    )


def size_in_reply(value: Any) -> float:
    """Return the packed size of a value in bytes, or infinity if a reply cannot contain it."""
    try:
        return len(encode([[value]]))  # nested as deeply as in the reply
    except UnsupportedPayload:
        return math.inf


def readable(tree: Any) -> Any:
    r"""Convert a tree of saved values (`services.keyed.fields.saved_values`) to JSON types. Secrets are hidden.

    >>> readable({"tags": Tagged("set", ["b", "a"]), "raw": b"\x00a", "ttl": Tagged("timedelta", 90)})
    {'tags': ['a', 'b'], 'raw': "b'\\x00a'", 'ttl': '0:01:30'}
    """
    match tree:
        case list():
            return [readable(part) for part in tree]
        case dict():
            return {key: readable(part) for key, part in tree.items()}
        case Tagged():
            convert = None if isinstance(tree, SavedMessage) else _BY_TAG.get(tree.tag)
            return convert(tree) if convert else readable(tree.value)
        case datetime():
            return tree.isoformat()
        case _ if is_array(tree):
            return readable(marked_array(tree))
    is_json = not isinstance(tree, bytes) and (not isinstance(tree, float) or math.isfinite(tree))
    return tree if is_json else repr(tree)


def _set(node: Tagged) -> list[Any]:
    items = readable(node.value)
    is_ordered = all(isinstance(item, (int, float)) for item in items) or all(isinstance(item, str) for item in items)
    return sorted(items) if is_ordered else sorted(items, key=json.dumps)


def _map(node: Tagged) -> Any:
    """Convert a map to a JSON object, with JSON text for keys that are not strings. If keys collide, return pairs."""
    pairs = [[readable(key), readable(value)] for key, value in zip(*map_parts(node.value), strict=True)]
    named = {key if isinstance(key, str) else json.dumps(key, ensure_ascii=False): value for key, value in pairs}
    return named if len(named) == len(pairs) else pairs


def _timedelta(node: Tagged) -> str:
    return str(timedelta(*node.value) if isinstance(node.value, list) else timedelta(seconds=node.value))


_BY_TAG: Mapping[str, Callable[[Tagged], Any]] = {
    "set": _set,
    "frozenset": _set,
    "map": _map,
    "timedelta": _timedelta,
    "array": lambda node: readable(node.plain),
    SECRET: lambda node: node.plain,
}
