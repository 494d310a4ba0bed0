"""The description of payloads in docs/contributing/wire.md matches the code."""

import re
from dataclasses import dataclass
from datetime import datetime
from typing import Any, Literal

import pytest

from clusterkit.core.values import message_types
from clusterkit.core.values.annotations import compile_annotation
from clusterkit.core.values.message_types import message
from clusterkit.core.values.payload import MAX_DEPTH, MAX_WIDTH, MESSAGE_EXT, TYPED_EXT, decode, encode
from tests.unit.wire_page import PAGE, rows


@pytest.fixture(autouse=True)
def names(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(message_types, "_types", dict(message_types._types))


def section() -> str:
    [text] = re.findall(r"^### 6.1 Payloads\n(.*?)^### ", PAGE, re.MULTILINE | re.DOTALL)
    return str(text)


def test_documented_example_bytes_match_the_encoder() -> None:
    @message(name="item")
    @dataclass
    class Item:
        sku: str
        cost: int

    lines = re.findall(r"^    ((?:[0-9a-f]{2,10} ?)+) {2,}\S", section(), re.MULTILINE)
    told = bytes.fromhex("".join(lines))
    assert encode(Item("pear", 120)) == told
    assert decode(told) == Item("pear", 120)
    assert f"extension of {len(told) - 3} bytes, type {MESSAGE_EXT}" in section()


def test_documented_limits_and_extension_types_match_the_code() -> None:
    text = " ".join(section().split())
    assert f"the message extension (type {MESSAGE_EXT}, below)" in text
    assert f"the typed extension (type {TYPED_EXT}, below)" in text
    assert f"At most {MAX_DEPTH} arrays, maps and messages" in text
    assert f"and {MAX_WIDTH:,} elements" in text
    assert f"The name is 1 to {message_types._MAX_NAME} bytes" in text


def test_every_documented_annotation_can_be_checked() -> None:
    meaning = {
        "K": int,
        "T": int,
        "U": str,
        "A": bytes,
        "B": bool,
        "Any": Any,
        "datetime": datetime,
        "Literal": Literal,
    }
    told = [each for row in rows("6.1 Payloads") for each in re.findall("`([^`@]+)`", row[0].replace("\\", ""))]
    assert len(told) == 18
    for annotation in told:
        compile_annotation(eval(annotation.replace("Literal[...]", "Literal['x']"), meaning)).check(lambda cls: False)
