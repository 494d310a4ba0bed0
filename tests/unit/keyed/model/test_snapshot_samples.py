"""Snapshots as releases have stored them, when the classes below were in a module named ``shop``."""

from base64 import b64decode
from collections import defaultdict
from dataclasses import dataclass
from decimal import Decimal
from enum import IntEnum
from typing import Any, TypedDict

import pytest

from clusterkit.services.keyed.fields.schema import Schema
from clusterkit.services.keyed.model.snapshot import unpack_snapshot


class Level(IntEnum):
    HIGH = 2


class Note(TypedDict):
    text: str


@dataclass
class Line:
    price: Decimal
    extra: Any = None


class Cart:
    lines: list[Line]
    notes: list[Note]

    def __init__(self) -> None:
        self.loose: Any = None
        self.scores = defaultdict(lambda: 5)

    def migrate(self, old: dict[str, Any]) -> dict[str, Any]:
        raise AssertionError("the classes have only moved")


OF_0_3_0 = """
lQEBxGCEpWxpbmVzkscsApKpc2hvcC5MaW5lgqVwcmljZccOApKnRGVjaW1hbKQxLjEwpWV4dHJhkgECwKVub3Rlc5GBpHRleHSiaGmlbG9vc2WSkgEC
AqZzY29yZXOBo2FkYQaFpWxpbmVzzj+KLTWlbm90ZXPOcZAHL6Vsb29zZc7foq/xpnNjb3Jlc87foq/xp19zaGFwZXOBqXNob3AuTGluZYKlcHJpY2XO
WP2DjaVleHRyYc4IqNWAgA==
"""
WITH_FORMS = """
lQEBxJSEpWxpbmVzkscsApKpc2hvcC5MaW5lgqVwcmljZccOApKnRGVjaW1hbKQxLjEwpWV4dHJhkgECwKVub3Rlc5GBpHRleHSiaGmlbG9vc2WUkgEC
AtcCkqNzZXSSAgfHJwKSqXNob3AuTGluZYKlcHJpY2XHCwKSp0RlY2ltYWyhMqVleHRyYcCmc2NvcmVzgaNhZGEGiKVsaW5lc84/ii01pW5vdGVzznGQ
By+lbG9vc2XO36Kv8aZzY29yZXPO36Kv8axfbW9kdWxlOnNob3AArl9kZWZpbmVkOm5vdGVzzkSNrL+nX3NoYXBlc4Gpc2hvcC5MaW5lgqVwcmljZc5Y
/YONpWV4dHJhzgio1YCmX2Zvcm1zg6VsaW5lc5KgkZMAAZKggaVleHRyYZKldHVwbGWQpWxvb3NlkqCTkwABkqV0dXBsZZCTAQKSqnNob3AuTGV2ZWyQ
kwIDkqCRkwABkqpzaG9wLkxldmVskKZzY29yZXOTq2RlZmF1bHRkaWN0kKdpbml0aWFsgA==
"""  # as release 0.4.0 stores it


def loaded(sample: str) -> Cart:
    schema, snapshot = Schema(Cart, Cart), unpack_snapshot(b64decode(sample))
    schema.load(cart := schema.new(), snapshot.fields, snapshot.types)
    assert schema.take_warnings() == []
    return cart


@pytest.mark.stored
def test_a_snapshot_of_0_3_0_is_loaded_as_that_release_loaded_it() -> None:
    lines, notes = [Line(Decimal("1.10"), [1, 2]), None], [{"text": "hi"}]
    assert vars(loaded(OF_0_3_0)) == {"lines": lines, "notes": notes, "loose": [[1, 2], 2], "scores": {"ada": 6}}


@pytest.mark.stored
def test_a_snapshot_with_forms_is_loaded_with_its_types() -> None:
    cart = loaded(WITH_FORMS)
    assert (cart.lines, cart.notes) == ([Line(Decimal("1.10"), (1, 2)), None], [{"text": "hi"}])
    assert cart.loose == [(1, 2), Level.HIGH, {Level.HIGH, 7}, Line(Decimal(2))]
    assert (type(cart.loose[1]), [*map(type, sorted(cart.loose[2]))]) == (Level, [Level, int])
    assert (cart.scores["ada"], cart.scores["bob"]) == (6, 5)
