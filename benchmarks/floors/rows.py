"""Which feature is timed through which interface, and with which value."""

from collections.abc import Sequence
from itertools import product
from typing import NamedTuple

from benchmarks.floors.values import VALUES

INTERFACES = ("member", "client", "blocking", "child")
IN_NODES = ("member", "child")
CLIENTS = ("client", "blocking")
OVER_MEMBER = "over-member"

SOME = ("small", "dataclasses1k", "bytes512KiB")
WITH_ARRAY = (*SOME, "array512KiB")
FOR_MANY_KEYS = ("small", "dataclass", "bytes64KiB")


class Feature(NamedTuple):
    """The module that times a feature, the interfaces that offer it, and the values that go through each of them."""

    module: str
    interfaces: Sequence[str]
    values: Sequence[str]


FEATURES = {
    "call": Feature("messages", INTERFACES, WITH_ARRAY),
    "cast": Feature("messages", INTERFACES, SOME),
    "stream": Feature("messages", INTERFACES, WITH_ARRAY),
    "multicall": Feature("messages", IN_NODES, SOME),
    "abcast": Feature("messages", IN_NODES, SOME),
    "pool": Feature("messages", IN_NODES, SOME),
    "keyed_call": Feature("messages", INTERFACES, SOME),
    "publish": Feature("messages", INTERFACES, SOME),
    "cache_hit": Feature("stored", IN_NODES, SOME),
    "keyed_append": Feature("stored", INTERFACES, ("floats10", "dataclasses10k", "list512x1KiB")),
    "shard_write": Feature("stored", INTERFACES, SOME),
    "shard_read": Feature("stored", INTERFACES, SOME),
    "put": Feature("stored", INTERFACES, SOME),
    "get": Feature("stored", INTERFACES, SOME),
    "put_many": Feature("stored", INTERFACES, FOR_MANY_KEYS),
    "get_many": Feature("stored", INTERFACES, FOR_MANY_KEYS),
    "delete_many": Feature("stored", INTERFACES, ("small", "bytes64KiB")),
    "watch": Feature("stored", INTERFACES, FOR_MANY_KEYS),
    "job": Feature("stored", INTERFACES, SOME),
    "lock": Feature("stored", INTERFACES, ("small",)),
    "ring_diff": Feature("structures", ("local",), ("nodes1k",)),
    "ring_merge": Feature("structures", ("local",), ("nodes1k",)),
    "load_release": Feature("structures", ("local",), ("nodes1k",)),
    "clock_merge": Feature("structures", ("local",), ("nodes1k",)),
}
WITH_GRPC = (
    "call/member/bytes64KiB/x64",
    "call/member/bytes1MiB/x4",
    "call/member/list64x64KiB",
    "call/member/bytes10MB",
)
FURTHER_ROWS = (
    *(f"call/member/{value}" for value in VALUES),
    *WITH_GRPC,
    "call/member/small/x64",
    "call/client/small/x64",
    "abcast/member/models1k",
    "abcast/member/messages1k",
    "publish/member/floats50k",
    "cache_hit/member/floats50k",
    "cache_hit/member/pairs10k",
    "cache_hit/member/models1k",
    "put/member/dicts10k",
    "get/member/dicts10k",
    f"put_many/client/small/{OVER_MEMBER}",
    f"get_many/client/small/{OVER_MEMBER}",
)


class Row(NamedTuple):
    """``feature/interface/value``, and then ``/x64`` for 64 callers, or ``/over-member`` for a member as the floor."""

    feature: str
    interface: str
    value: str
    option: str = ""

    @classmethod
    def named(cls, name: str) -> "Row":
        """Parse the name of a row."""
        return cls(*name.split("/"))

    def __str__(self) -> str:
        return "/".join(filter(None, self))

    @property
    def callers(self) -> int:
        """The number of concurrent callers."""
        return int(self.option[1:]) if self.option.startswith("x") else 1

    @property
    def scene(self) -> tuple[str, bool]:
        """The module, and whether there are children. The rows of one scene share their processes."""
        return FEATURES[self.feature].module, self.interface == "child"


def all_rows() -> list[Row]:
    rows = [
        Row(name, interface, value)
        for name, feature in FEATURES.items()
        for interface, value in product(feature.interfaces, feature.values)
    ]
    return list(dict.fromkeys([*rows, *map(Row.named, FURTHER_ROWS)]))


def matching(text: str) -> list[Row]:
    """Return the row with this name, even if it is not among the usual ones, or else those whose names contain it."""
    match text.split("/"):
        case [name, interface, value] if (
            name in FEATURES and interface in FEATURES[name].interfaces and value in VALUES
        ):
            return [Row(name, interface, value)]
    return [row for row in all_rows() if text in str(row)]


def by_scene(rows: Sequence[Row]) -> list[list[Row]]:
    """Group the rows, and put each group into the order of `VALUES`."""
    ranks = {name: rank for rank, name in enumerate(VALUES)}
    scenes: dict[tuple[str, bool], list[Row]] = {}
    for row in sorted(dict.fromkeys(rows), key=lambda row: ranks.get(row.value, 0)):
        scenes.setdefault(row.scene, []).append(row)
    return list(scenes.values())
