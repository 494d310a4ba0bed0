"""Pack the ring's frames into plain lists for msgpack, and unpack them from untrusted input.

A frame begins with its *table*: the names that occur in it, in order, each with its
incarnations. The rest of the frame refers to names and writers by number, so that a full state
takes about 90 bytes per member. As in docs/contributing/wire.md, a field that holds an incarnation is called ``boot``.

::

    table    [names, boots]           boots: per name 0 for none, one, or a list of them
    clock    [counts, floors]         counts: per writer of the table, 0 for none
    pairs    [key, n, key, n ...]     numbers of names or writers, with their values
    sibling  [writer, n, boot, time, writer, host, port, meta, time, writer, weight]
    claim    nil or [boot, inc, rank, ready]

    Clock    [table, clock]
    Change   [table, writer, n, name, siblings, context, fence, floor, claim]
    Delta    [table, base, clock, [[name, siblings, log, fence, claim] ...]]
    Full     [table, clock, [[name, siblings] ...], fences, [pairs per writer], forgotten, [[name, claim] ...]]

Unpacking accepts any object. It raises `ValueError` or `TypeError` for malformed input, does work
linear in its size, and limits every list.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping
from itertools import chain
from typing import Any

from clusterkit.base.identity import check_name, format_host_port, parse_host_port
from clusterkit.core.gossip.replication.entry import Claim, Dot, MemberEntry, Rank, Writer, WriteStamp
from clusterkit.core.gossip.replication.frames import Clock, Delta, DeltaItem, EntryChange, Full
from clusterkit.core.values.payload import encode
from clusterkit.errors import MessageTooLarge, UsageError

MAX_META = 4_096
MAX_WEIGHT = 1_000
_MAX_ITEMS = 65_536
_U64 = (1 << 64) - 1
_MAX_TIME = (1 << 64) - (1 << 32)  # leaves room above, since a write is stamped above what it replaces
_Siblings = Mapping[Dot, MemberEntry]

# -- packing


def encode_meta(meta: dict[str, Any]) -> bytes:
    """Pack metadata. Raises `UsageError` early if it is far above `MAX_META`; the caller checks the exact size."""
    try:
        return encode(meta, "meta", maximum=MAX_META)
    except MessageTooLarge as error:
        raise UsageError(str(error)) from None


class _FrameTable:
    """The numbers of the names and writers in a frame to pack."""

    def __init__(self, names: Iterable[str], writers: Iterable[Writer]) -> None:
        incarnations: dict[str, list[int]] = {name: [] for name in names}
        for name, incarnation in sorted(set(writers)):
            incarnations.setdefault(name, []).append(incarnation)
        self._incarnations = dict(sorted(incarnations.items()))
        self.name = {name: number for number, name in enumerate(self._incarnations)}
        self.writers = [Writer(name, incarnation) for name, its in self._incarnations.items() for incarnation in its]
        self.writer = {writer: number for number, writer in enumerate(self.writers)}

    def pack(self) -> list[Any]:
        return [
            list(self._incarnations),
            [(its[0] if its else 0) if len(its) < 2 else its for its in self._incarnations.values()],
        ]

    def clock(self, clock: Clock) -> list[Any]:
        return [[clock.counts.get(writer, 0) for writer in self.writers], self.by_name(clock.floors)]

    def by_name(self, pairs: Mapping[str, int]) -> list[int]:
        return [value for name, n in pairs.items() for value in (self.name[name], n)]

    def by_writer(self, pairs: Mapping[Writer, int]) -> list[int]:
        return [value for writer, n in pairs.items() for value in (self.writer[writer], n)]

    def siblings(self, siblings: _Siblings) -> list[list[Any]]:
        return [self._sibling(dot, entry) for dot, entry in siblings.items()]

    def _sibling(self, dot: Dot, entry: MemberEntry) -> list[Any]:
        announced, weighed = self._stamp(entry.announced), self._stamp(entry.weighed)
        own = (entry.incarnation, *announced, entry.host, entry.port, entry.meta)
        return [self.writer[dot.writer], dot.n, *own, *weighed, entry.weight]

    def _stamp(self, stamp: WriteStamp) -> tuple[int, int]:
        return stamp.time, self.writer[Writer(stamp.name, stamp.incarnation)]


def _writers_of(siblings: _Siblings) -> Iterator[Writer]:
    for dot, entry in siblings.items():
        yield dot.writer
        yield Writer(entry.announced.name, entry.announced.incarnation)
        yield Writer(entry.weighed.name, entry.weighed.incarnation)


def pack_claim(claim: Claim | None) -> list[Any] | None:
    """Pack a claim, or None.

    >>> pack_claim(Claim(7, 1, Rank.DOWN, False))
    [7, 1, 2, False]
    """
    return None if claim is None else [claim.incarnation, claim.inc, int(claim.rank), claim.ready]


def pack_clock(clock: Clock) -> list[Any]:
    """Pack a clock.

    >>> pack_clock(Clock({Writer("a", 7): 3}, {"a": 7}))
    [[['a'], [7]], [[3], [0, 7]]]
    """
    table = _FrameTable(clock.floors, clock.counts)
    return [table.pack(), table.clock(clock)]


def pack_change(change: EntryChange) -> list[Any]:
    """Pack a change: about 110 bytes with names and hosts of common length."""
    table = _FrameTable([change.name], [change.dot.writer, *change.context, *_writers_of(change.siblings)])
    return [
        table.pack(),
        table.writer[change.dot.writer],
        change.dot.n,
        table.name[change.name],
        table.siblings(change.siblings),
        table.by_writer(change.context),
        change.fence,
        change.floor,
        pack_claim(change.claim),
    ]


def pack_delta(delta: Delta) -> list[Any]:
    """Pack a delta."""
    items = delta.items
    names = [*delta.base.floors, *delta.clock.floors, *(item.name for item in items)]
    used = [*delta.base.counts, *delta.clock.counts, *chain.from_iterable(item.log for item in items)]
    table = _FrameTable(names, [*used, *chain.from_iterable(_writers_of(item.siblings) for item in items)])
    return [
        table.pack(),
        table.clock(delta.base),
        table.clock(delta.clock),
        [_pack_item(item, table) for item in items],
    ]


def _pack_item(item: DeltaItem, table: _FrameTable) -> list[Any]:
    siblings, log = table.siblings(item.siblings), table.by_writer(item.log)
    return [table.name[item.name], siblings, log, item.fence, pack_claim(item.claim)]


def pack_full(full: Full) -> list[Any]:
    """Pack a full state."""
    names = [*full.clock.floors, *full.entries, *full.fences, *full.claims, *chain.from_iterable(full.log.values())]
    used = [*full.clock.counts, *full.log, *full.forgotten]
    table = _FrameTable(names, [*used, *chain.from_iterable(map(_writers_of, full.entries.values()))])
    return [
        table.pack(),
        table.clock(full.clock),
        [[table.name[name], table.siblings(siblings)] for name, siblings in full.entries.items()],
        table.by_name(full.fences),
        [table.by_name(full.log.get(writer, {})) for writer in table.writers],
        table.by_writer(full.forgotten),
        [[table.name[name], pack_claim(claim)] for name, claim in full.claims.items()],
    ]


# -- unpacking


def _list(value: Any, limit: int = _MAX_ITEMS) -> list[Any]:
    if type(value) is not list or len(value) > limit:
        raise TypeError(f"expected a list of at most {limit} items, not {type(value).__name__}")
    return value


def _fields(value: Any, count: int) -> list[Any]:
    fields = _list(value)
    if len(fields) != count:
        raise ValueError(f"expected {count} fields, not {len(fields)}")
    return fields


def _int(value: Any, minimum: int = 0, maximum: int = _U64) -> int:
    if type(value) is not int or not minimum <= value <= maximum:
        raise ValueError(f"expected a number from {minimum} to {maximum}, not {value!r:.80}")
    return value


class _Tables:
    """The names and writers of a frame to unpack, by their numbers."""

    def __init__(self, body: Any) -> None:
        names, incarnations = _fields(body, 2)
        self.names = [check_name(name) for name in _list(names)]
        self.writers = [
            Writer(name, _int(incarnation, 1))
            for name, its in zip(self.names, _list(incarnations), strict=True)
            for incarnation in (_list(its) if type(its) is list else [its] if its else [])
        ]
        if len(self.writers) > _MAX_ITEMS or len(set(self.names)) < len(names):
            raise ValueError("the table has too many writers, or a name twice")

    def name(self, number: Any) -> str:
        return self.names[_int(number, 0, len(self.names) - 1)]

    def writer(self, number: Any) -> Writer:
        return self.writers[_int(number, 0, len(self.writers) - 1)]

    def clock(self, body: Any) -> Clock:
        counts, floors = _fields(body, 2)
        pairs = zip(self.writers, _list(counts), strict=True)
        return Clock({writer: n for writer, n in pairs if _int(n)}, self.by_name(floors))

    def by_name(self, body: Any) -> dict[str, int]:
        return _pairs(body, self.name)

    def by_writer(self, body: Any) -> dict[Writer, int]:
        return _pairs(body, self.writer)

    def siblings(self, body: Any) -> dict[Dot, MemberEntry]:
        return dict(self._sibling(*_fields(sibling, 11)) for sibling in _list(body))

    def _sibling(self, writer: Any, n: Any, incarnation: Any, *parts: Any) -> tuple[Dot, MemberEntry]:
        time, announcer, host, port, meta, weighed, weigher, weight = parts
        if type(host) is not str or type(meta) is not bytes or len(meta) > MAX_META:
            raise TypeError("invalid host or metadata of an entry")
        parse_host_port(format_host_port(host, _int(port, 1, 65_535)))
        own = (_int(incarnation, 1), self._stamp(time, announcer), host, port, meta)
        entry = MemberEntry(*own, self._stamp(weighed, weigher), _int(weight, 1, MAX_WEIGHT))
        return Dot(self.writer(writer), _int(n, 1)), entry

    def _stamp(self, time: Any, writer: Any) -> WriteStamp:
        return WriteStamp(_int(time, 0, _MAX_TIME), *self.writer(writer))

    def item(self, name: Any, siblings: Any, log: Any, fence: Any, claim: Any) -> DeltaItem:
        entries, known = self.siblings(siblings), self.by_writer(log)
        return DeltaItem(self.name(name), entries, known, _int(fence), unpack_claim(claim))


def _pairs[Key](body: Any, key: Callable[[Any], Key]) -> dict[Key, int]:
    flat = _list(body, 2 * _MAX_ITEMS)
    return {key(number): _int(n, 1) for number, n in zip(flat[::2], flat[1::2], strict=True)}


def unpack_claim(body: Any) -> Claim | None:
    """Unpack a claim."""
    if body is None:
        return None
    incarnation, inc, rank, ready = _fields(body, 4)
    if type(ready) is not bool:
        raise TypeError("ready must be true or false")
    return Claim(_int(incarnation, 1), _int(inc), Rank(_int(rank)), ready)


def unpack_clock(body: Any) -> Clock:
    """Unpack a clock."""
    table, clock = _fields(body, 2)
    return _Tables(table).clock(clock)


def unpack_change(body: Any) -> EntryChange:
    """Unpack a change."""
    table, writer, n, name, siblings, context, fence, floor, claim = _fields(body, 9)
    read = _Tables(table)
    return EntryChange(
        Dot(read.writer(writer), _int(n, 1)),
        read.name(name),
        read.siblings(siblings),
        read.by_writer(context),
        _int(fence),
        _int(floor),
        unpack_claim(claim),
    )


def unpack_delta(body: Any) -> Delta:
    """Unpack a delta."""
    table, base, clock, items = _fields(body, 4)
    read = _Tables(table)
    return Delta(read.clock(base), read.clock(clock), tuple(read.item(*_fields(item, 5)) for item in _list(items)))


def unpack_full(body: Any) -> Full:
    """Unpack a full state."""
    table, clock, entries, fences, log, forgotten, claims = _fields(body, 7)
    read = _Tables(table)
    entry_pairs = (_fields(pair, 2) for pair in _list(entries))
    claim_pairs = (_fields(pair, 2) for pair in _list(claims))
    logs = zip(read.writers, _list(log), strict=True)
    return Full(
        read.clock(clock),
        {read.name(name): read.siblings(siblings) for name, siblings in entry_pairs},
        read.by_name(fences),
        {writer: read.by_name(pairs) for writer, pairs in logs if pairs},
        read.by_writer(forgotten),
        {read.name(name): claim for name, body in claim_pairs if (claim := unpack_claim(body)) is not None},
    )
