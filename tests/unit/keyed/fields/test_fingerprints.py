"""Equal values have one fingerprint, and any change gives another."""

from dataclasses import dataclass
from decimal import Decimal
from typing import Any

import numpy as np
import pytest

from clusterkit import VectorClock
from clusterkit.services.keyed.fields.fingerprints import Fingerprinter


@dataclass(slots=True)
class Slotted:
    count: int = 0


@dataclass(slots=True)
class Empty:
    pass


@pytest.mark.parametrize(
    ("make", "change"),
    [
        (lambda: [np.zeros(2) for _ in range(9)], lambda arrays: arrays[5].fill(1)),
        (lambda: [{1} for _ in range(9)], lambda sets: sets[5].add(2)),
        (lambda: [Decimal(1)] * 9, lambda prices: prices.__setitem__(5, Decimal("1.0"))),
        (lambda: [Slotted() for _ in range(9)], lambda lines: setattr(lines[5], "count", 1)),
        (lambda: [Empty() for _ in range(9)], list.pop),
        (lambda: type("Buffer", (bytearray,), {})(b"a"), lambda buffer: buffer.append(1)),
        (lambda: [VectorClock({"a": 1})], lambda clocks: clocks.__setitem__(0, VectorClock({"a": 2}))),
    ],
)
def test_only_a_change_gives_another_fingerprint(make: Any, change: Any) -> None:
    take, values = Fingerprinter().take, {"thing": make()}
    first, second = take(values), take(values)
    change(values["thing"])
    assert first[0] == second[0] != take(values)[0]
